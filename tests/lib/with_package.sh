#!/bin/sh
# Runs a command with the Debian package of the current commit: with_package.sh COMMAND...
#
# All steps of the release check thereby test the package that is shipped, and build it only once.
set -eu
commit=$(git rev-parse HEAD)
# ./do package empties this directory, so the file cannot describe another package.
if ! grep -qsx "$commit" build/package/commit; then
    ./do package
    echo "$commit" >build/package/commit
fi
./do build
MK_PACKAGE=$(realpath build/package/moonkeeper_*.deb)
# Unlike CI, a release must not skip these tests.
export MK_PACKAGE MK_ALLOWED_SKIPS=
exec "$@"
