#!/bin/sh
# Unpacks the arm64 builds of Debian packages and of their dependencies into a directory:
#
#   sysroot.sh [--platform RELEASE/ARCHITECTURE] DIRECTORY PACKAGE...
#
# The packages come from the host's apt sources. apt uses a private state directory, so the host's
# packages and architectures do not change. --platform selects other builds from the host's mirror.
set -eu
release='' architecture=arm64
if [ "$1" = --platform ]; then
    release=${2%/*} architecture=${2#*/}
    shift 2
fi
sysroot=$(realpath -m "$1")
shift
[ "$(cat "$sysroot/packages" 2>/dev/null)" != "$*" ] || exit 0

state=$sysroot/apt
private_apt() {
    [ -z "$release" ] || set -- -o Dir::Etc::SourceList="$state/sources.list" -o Dir::Etc::SourceParts=- "$@"
    apt-get -qq -o APT::Architecture="$architecture" -o APT::Architectures="$architecture" \
        -o APT::Sandbox::User="$(id -un)" \
        -o Dir::State="$state" -o Dir::State::status=/dev/null -o Dir::Cache="$state" "$@" >&2
}

echo "unpacking $architecture libraries into $sysroot" >&2
rm -rf "$sysroot"
mkdir -p "$state/lists/partial" "$state/archives/partial" "$sysroot/usr/lib" "$sysroot/usr/lib64"
ln -s usr/lib "$sysroot/lib"
ln -s usr/lib64 "$sysroot/lib64"
if [ -n "$release" ]; then
    # shellcheck source=tests/lib/fresh_root.sh
    . "$(dirname "$0")/../lib/fresh_root.sh"
    echo "deb $(host_mirror) $release main" >"$state/sources.list"
fi
private_apt update
private_apt satisfy --download-only --no-install-recommends "$@"
for package in "$state"/archives/*.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink -C "$sysroot"
done
rm -r "$state"

# Absolute links would lead to the host's libraries.
find "$sysroot/usr/lib" "$sysroot/usr/lib64" -lname '/*' | while read -r link; do
    ln -sfn "$sysroot$(readlink "$link")" "$link"
done
echo "$*" >"$sysroot/packages"
