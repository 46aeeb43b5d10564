#!/bin/sh
# Checks that any change to a released state machine, even to a comment, increases its version.
# Clusters store the source and reject different source with the same version.
set -eu
cd "$(dirname "$0")/../.."

version() {
    sed -n 's/^  version = \([0-9]*\),$/\1/p'
}

bad=0
for tag in $(git tag --list 'v*'); do
    for path in $(git ls-tree -r --name-only "$tag" -- lua/moonkeeper/machines); do
        [ -f "$path" ] || continue
        released=$(git show "$tag:$path" | version)
        if ! git show "$tag:$path" | cmp -s - "$path" && [ "$(version <"$path")" -le "$released" ]; then
            echo "$path has changed since $tag: increase its version above $released"
            bad=1
        fi
    done
done
exit "$bad"
