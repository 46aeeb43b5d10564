#!/bin/sh
# Runs static checks: all.sh BUILD_DIRECTORY [--fast | CHECK...]. The default is all checks, and
# --fast omits clang-tidy for the old files. The directory must contain compile_commands.json. A
# failed check does not stop the remaining ones.
set -eu
cd "$(dirname "$0")/../.."
build=$1
shift
is_fast=false
if [ "$*" = --fast ]; then
    is_fast=true
    shift
fi
wanted=" $* "
known=
failed=

# Without the history, several checks would fail, each with its own error from Git.
case $wanted in
"  " | *" new-"*) tests/lint/new_files.py >/dev/null ;;
esac

check() {
    name=$1
    shift
    known="$known $name"
    case $wanted in
    "  " | *" $name "*) ;;
    *) return ;;
    esac
    if "$@"; then
        echo "ok    $name"
    else
        echo "FAIL  $name"
        failed="$failed $name"
    fi
}

# Reads the files from standard input. Limiting the analyzer to 50,000 states per function (default:
# 225,000) gave the same findings in a third of the time.
tidy() {
    output=$(xargs -d '\n' -r -P "$(nproc)" -n 4 clang-tidy-22 --quiet -p "$build" "$@" --extra-arg=-Xclang \
        --extra-arg=-analyzer-config --extra-arg=-Xclang --extra-arg=max-nodes=50000 2>&1) && return
    echo "$output" | grep -vE ' generated\.$|^\[[0-9/]+\] Processing file '
    false
}

# The omitted checks apply only to new files. In the others, they report the intended uses of vfork()
# and MAP_FAILED, a shift that a table keeps in range, and failures of calls such as dirfd().
tidy_all() {
    omitted=-bugprone-unsafe-functions,-clang-analyzer-core.FixedAddressDereference
    omitted=$omitted,-clang-analyzer-core.BitwiseShift,-clang-analyzer-unix.StdCLibraryFunctions
    find src tests/history tests/swarm -name '*.c' | tidy --checks="$omitted"
}

new_c() {
    files=$(tests/lint/new_files.py '*.[ch]') && printf %s "$files" | tidy
}

new_lua() {
    files=$(tests/lint/new_files.py 'lua/*.lua' 'scripts/*.lua' ':!*_test.lua') &&
        printf %s "$files" | xargs -d '\n' -r tests/lint/lua_types.py
}

new_js() {
    files=$(tests/lint/new_files.py '*.js' '*.[cm]js') &&
        printf %s "$files" | NODE_PATH=build/npm/node_modules xargs -d '\n' -r \
            build/npm/node_modules/.bin/eslint --config tests/lint/eslint.config.cjs --max-warnings 0
}

# Prints the output of the tests only if they fail.
test_new_checks() {
    output=$(python3 -B tests/lint/test_new_code.py "$build" 2>&1) || { echo "$output" && false; }
}

# Checks that each header is self-contained.
headers() {
    flags=$(pkg-config --cflags lua5.4)
    # shellcheck disable=SC2086 # Word splitting is intended.
    find src tests/history tests/swarm -name '*.h' -print0 |
        xargs -0 -P "$(nproc)" -I{} "${CC:-cc}" -std=c23 -D_GNU_SOURCE -fsyntax-only -Isrc -Itests $flags -x c {}
}

lua() {
    # .luacheckrc defines the globals of state machines and built-in modules.
    find lua scripts conf tests -name '*.lua' -not -path '*/meta/*' -print0 |
        xargs -0 -r -P "$(nproc)" -n 150 luacheck --quiet
}

# Checks node scripts with the luacheck configuration that is shipped to users.
lua_in_nodes() {
    luacheck --quiet --config lua/moonkeeper.luacheckrc scripts tests/scenarios/scripts
}

python() {
    { find tests -name '*.py' -print0 && git grep -lz '^#!.*python3' -- tests; } | sort -zu |
        xargs -0 pyflakes3
}

shell() {
    git grep -lzE '^#!/bin/(ba)?sh' -- ./do .ci conf tests | xargs -0 shellcheck --external-sources
}

check format tests/lint/format.sh --check
check headers headers
check layers tests/lint/layers.sh
check lua-layers tests/lint/lua_layers.py
check lua-comments tests/lint/lua_comments.py
check forbidden tests/lint/forbidden.sh
check public-api tests/lint/public_api.py
check results tests/lint/results.py
check hints tests/lint/hints.py
check released tests/lint/released.sh
check links tests/docs/manual.py
check luacheck lua
check luacheck-node lua_in_nodes
check python python
check shellcheck shell
check new-c new_c
check new-lua new_lua
check new-js new_js
check new-self-test test_new_checks
$is_fast || check clang-tidy tidy_all

for name in $wanted; do
    case "$known " in
    *" $name "*) ;;
    *) echo "unknown check \"$name\"; available checks:$known" && exit 2 ;;
    esac
done
if [ -n "$failed" ]; then
    echo "failed:$failed"
    exit 1
fi
