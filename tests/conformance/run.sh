#!/bin/sh
# Checks that state machines behave identically on several platforms. See ../README.md.
#
#   run.sh [SEEDS [RELEASE/ARCHITECTURE...]]
#
# Unpacks the Lua and C libraries of each platform into build-conformance/, builds
# test_conformance against them, and compares the effects of corpus.lua and of 2 * SEEDS random
# programs (default: 500 seeds). Requires an x86-64 Debian host with CMake 4.4, clang-22,
# gcc-aarch64-linux-gnu and qemu-user.
set -eu
cd "$(dirname "$0")/../.."
seeds=${1:-500}
[ $# -eq 0 ] || shift
[ $# -gt 0 ] || set -- bookworm/amd64 trixie/amd64 bookworm/arm64 trixie/arm64
top=$PWD/build-conformance
mkdir -p "$top"
cmake -DROOT="$PWD/lua" -DOUT="$top/embedded.c" -DSYMBOL=embedded_files \
    -DFILES=moonkeeper/machines/kv.sm.lua -P src/lua/embed.cmake

# Builds $root/test with the headers and libraries of $root. CMake would need all dependencies.
build() {
    clang-22 --target="$cpu-linux-gnu" --gcc-toolchain=/usr -std=c23 -O2 -ffp-contract=off \
        -D_GNU_SOURCE -DMK_VERSION='""' -Isrc -ffunction-sections -Wl,--gc-sections \
        --sysroot="$root" -isystem "$root/usr/include/$cpu-linux-gnu" -isystem "$root/usr/include" \
        -isystem "$root/usr/include/lua5.4" -B"$libraries" -L"$libraries" -o "$root/test" \
        tests/unit/machine/test_conformance.c "$top/embedded.c" src/base/*.c src/wire/*.c src/auth/*.c \
        src/state/*.c src/lua/*.c src/machine/*.c src/machine/*/*.c -llua5.4 -lcmocka -lxxhash -lmd -lm
}

run() {
    # shellcheck disable=SC2086 # $emulator may be empty.
    $emulator "$libraries"/ld-linux-*.so.? --library-path "$libraries" "$root/test" "$@"
}

reference=
for platform; do
    case ${platform#*/} in
    amd64) cpu=x86_64 emulator= ;;
    arm64) cpu=aarch64 emulator="qemu-aarch64 -cpu neoverse-n1" ;;
    *)
        echo "$0: unknown platform \"$platform\"; expected RELEASE/amd64 or RELEASE/arm64" >&2
        exit 2
        ;;
    esac
    root=$top/$platform
    libraries=$root/usr/lib/$cpu-linux-gnu
    tests/arm64/sysroot.sh --platform "$platform" "$root" libc6-dev liblua5.4-dev libcmocka-dev \
        libxxhash-dev libmd-dev uthash-dev 'libmsgpack-c-dev|libmsgpack-dev'
    build
    run "$seeds" >"$root/transcript"
    diff "${reference:=$root/transcript}" "$root/transcript"
    run
    echo "$platform: $(wc -l <"$root/transcript") programs agree"
done
