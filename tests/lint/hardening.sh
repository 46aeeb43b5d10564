#!/bin/sh
# Checks that a release build is hardened: hardening.sh BINARY LIBRARY
# LIBRARY is one of the project's own, because the statically linked Lua has its own checks.
set -u
status=0

require() {
    if ! grep -q -- "$2"; then
        echo "the build lacks $1" >&2
        return 1
    fi
}

readelf --program-headers "$1" | require RELRO GNU_RELRO || status=1
readelf --dynamic "$1" | require "immediate binding" NOW || status=1
nm "$2" | require "stack protectors" __stack_chk_fail || status=1
nm "$2" | require _FORTIFY_SOURCE __vsnprintf_chk || status=1
exit $status
