#!/bin/sh
# Runs a command with the Debian package of the current commit: with_package.sh COMMAND...
#
# All steps of the release check thereby test the package that is shipped, and build it only once.
set -eu
files=$(git ls-tree -r HEAD | grep -v tests/release/results.jsonl | git hash-object --stdin)
# ./do package empties this directory, so the file cannot describe another package.
if ! grep -qsx "$files" build/package/files; then
    ./do package
    echo "$files" >build/package/files
fi
./do build
MK_PACKAGE=$(realpath build/package/moonkeeper_*.deb)
# Unlike CI, a release must not skip these tests.
export MK_PACKAGE MK_ALLOWED_SKIPS=
exec "$@"
