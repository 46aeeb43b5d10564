#!/bin/sh
# Runs a command in a user namespace in which the kernel starts arm64 programs with qemu-user:
#
#   emulate.sh COMMAND [ARGUMENT...]
#
# Prefixing a program with the emulator would not be enough, because moonkeeper and some tests
# execute themselves. The handler exists only in the namespace, which requires Linux 6.7.
set -eu
if [ "${1:-}" != --inside ]; then
    exec unshare --map-root-user --mount "$0" --inside "$@"
fi
shift
mount -t binfmt_misc binfmt_misc /proc/sys/fs/binfmt_misc || {
    echo "$0: cannot register qemu-user in a user namespace; use Linux 6.7 or later" >&2
    exit 1
}
# Bytes 16 to 19 of an ELF file are its type (2 or 3) and its machine. P preserves argv[0].
printf '%s' ":arm64:M:16:\\x02\\x00\\xb7\\x00:\\xfe\\xff\\xff\\xff:$(command -v qemu-aarch64):P" \
    >/proc/sys/fs/binfmt_misc/register
# A common server CPU. The default one has SVE and pointer authentication, which are slow to emulate.
export QEMU_CPU=neoverse-n1
# qemu-user would write a core file into the working directory for each test that aborts on purpose.
prlimit --pid $$ --core=0
# The namespace has only one user, so tests must not believe that they can switch to another.
exec unshare --map-user=1000 --map-group=1000 "$@"
