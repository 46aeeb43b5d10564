#!/bin/sh
# Checks the installed files: installation.sh BUILD | PACKAGE.deb
#
# The luacheck configuration in `moonkeeper help lint` and the source of the bundled scripts must be
# present, and every link of the manual must resolve.
set -eu
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
case $1 in
*.deb) dpkg-deb --extract "$1" "$root" ;;
*) DESTDIR=$root cmake --install "$1" --prefix /usr >/dev/null ;;
esac
cd "$(dirname "$0")/../.."
path=$("$root/usr/bin/moonkeeper" help lint | grep -o '[^ ]*\.luacheckrc')
cmp "$root/$path" lua/moonkeeper.luacheckrc
diff --recursive --brief scripts "$root/usr/share/doc/moonkeeper/scripts"
MK_MANUAL=$root/usr/share/doc/moonkeeper tests/docs/manual.py
