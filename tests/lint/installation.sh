#!/bin/sh
# Checks that the luacheck configuration in `moonkeeper help lint` is installed: installation.sh BUILD
set -eu
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
DESTDIR=$root cmake --install "$1" --prefix /usr >/dev/null
path=$("$root/usr/bin/moonkeeper" help lint | grep -o '[^ ]*\.luacheckrc')
cmp "$root/$path" "$(dirname "$0")/../../lua/moonkeeper.luacheckrc"
