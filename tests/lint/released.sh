#!/bin/sh
# Checks the source against each release in tests/releases.txt, as COMPATIBILITY.md requires.
set -eu
cd "$(dirname "$0")/../.."

bad=0
fail() {
    echo "$*"
    bad=1
}

machine_version() {
    sed -n 's/^  version = \([0-9]*\),$/\1/p'
}

# Clusters store the source of a state machine and reject different source with the same version,
# even if only a comment differs. A version that has not been released may change freely.
check_machines() {
    for path in $(git ls-tree -r --name-only "$commit" -- lua/moonkeeper/machines); do
        [ -f "$path" ] || continue
        released=$(git show "$commit:$path" | machine_version)
        if ! git show "$commit:$path" | cmp -s - "$path" &&
            [ "$(machine_version <"$path")" -le "$released" ]; then
            fail "$path has changed since $release: increase its version above $released"
        fi
    done
}

cluster_version() {
    sed -n 's/^#define MACHINES_CLUSTER_VERSION  *//p'
}

# Downgrades within a series require a constant cluster version. The series of the coming release
# is not known until the version in CMakeLists.txt has been raised.
check_cluster_version() {
    next=$(sed -n 's/^project(.* VERSION \([0-9.]*\).*/\1/p' CMakeLists.txt)
    released=$(git show "$commit:src/machine/machine.h" | cluster_version)
    if [ "${next%.*}" = "${release%.*}" ] && ! grep -q "^$next " tests/releases.txt &&
        [ "$(cluster_version <src/machine/machine.h)" != "$released" ]; then
        fail "the cluster version has changed since $release: $next must start a new series"
    fi
}

while read -r release commit; do
    if [ "$release" = "#" ]; then
        continue
    elif git cat-file -e "$commit" 2>/dev/null; then
        check_machines
        check_cluster_version
    else
        fail "cannot find commit $commit of release $release; run git fetch --unshallow"
    fi
done <tests/releases.txt
exit "$bad"
