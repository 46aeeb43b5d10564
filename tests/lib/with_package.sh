#!/bin/sh
# Runs a command with the Debian package of the current files: with_package.sh COMMAND...
#
# The steps of .ci/run --full thereby test the package that is shipped, and build it only once.
set -eu
files=$({
    git ls-tree HEAD
    git diff --binary HEAD
    git ls-files -z --others --exclude-standard | xargs -0 -r sha256sum
} | git hash-object --stdin)
# ./do package empties this directory, so the file cannot describe another package.
if ! grep -qsx "$files" build/package/files; then
    ./do package
    echo "$files" >build/package/files
fi
./do build
MK_PACKAGE=$(realpath build/package/moonkeeper_*.deb)
# A release must not skip these tests.
export MK_PACKAGE MK_ALLOWED_SKIPS=
exec "$@"
