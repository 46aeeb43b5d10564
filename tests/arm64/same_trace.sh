#!/bin/sh
# Checks that two builds write identical traces: same_trace.sh DIRECTORY DIRECTORY
set -eu
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
first=$1 second=$2

# compare PROGRAM ARGUMENT...: leaves the trace of the command in $work/first.
compare() {
    program=$1
    shift
    rm -f "$work/first" "$work/second"
    "$first/$program" "$@" --trace "$work/first"
    "$second/$program" "$@" --trace "$work/second"
    test -s "$work/first"
    cmp "$work/first" "$work/second"
}

compare moonkeeper test tests/arm64/state_hash.lua --seed 1
grep 'state hash' "$work/first"
compare moonkeeper test tests/scenarios/leases/singletons.lua --seed 1
compare swarm --seed 1
