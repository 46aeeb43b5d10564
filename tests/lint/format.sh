#!/bin/sh
# Formats the C, Lua and Python files: format.sh [--check] [FILE...]. The default is all files. With
# --check, it changes nothing, and fails if a file is not formatted.
#
# ./do format and ./do lint install the formatters and run this script.
set -eu
cd "$(dirname "$0")/../.."

check=
clang_options=-i
if [ "${1:-}" = --check ]; then
    check=--check
    clang_options="--dry-run -Werror"
    shift
fi

# Files that have not been added to Git are included, and those that have been deleted are not.
files=$(git ls-files --cached --others --exclude-standard --error-unmatch -- "${@:-.}")
exempt=$(git ls-files --deleted && git ls-files --cached --ignored --exclude-from=.styluaignore)

# for_files EXTENSION COMMAND...: runs the command on the selected files that have this extension.
for_files() {
    extension=$1
    shift
    echo "$files" | grep "\\.$extension\$" | grep -vxF "$exempt" | xargs -r -P "$(nproc)" -n 60 "$@"
}

status=0
# shellcheck disable=SC2086 # a list of words
for_files '[ch]' clang-format-22 $clang_options || status=1
for_files lua env NODE_PATH=build/npm/node_modules node tests/lint/stylua.cjs $check || status=1
# Black changes its style every year, so another release would reformat files that nobody has edited.
if black --version | grep -q '^black, 23\.'; then
    for_files py black --line-length 100 $check || status=1
else
    echo "skipped: formatting the Python files requires Black 23, as in Debian 12"
fi

if [ $status -ne 0 ] && [ -n "$check" ]; then
    echo "run ./do format to correct the formatting"
fi
exit $status
