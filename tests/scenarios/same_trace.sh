#!/bin/sh
# Checks determinism: two processes with the same seed must write identical traces.
set -eu
moonkeeper=$1
here=$(dirname "$0")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# Skip the slow cron scenarios. explore/cron.lua covers the same script. A search writes no trace.
# The console, which is not in the scenario API, walks the Lua heap in an order that depends on addresses.
# Addresses also decide when Lua resizes a table, and thus which allocation first fails in a full heap.
set -- "$here/explore/cron.lua" --filter-out "despite any fault of one node" \
    --filter-out "the console cannot" --filter-out "exhausted memory" \
    --schedule '{fault="power_loss", kind="program", point="effect"},
    {fault="pause", kind="write", nth=5, for_ms=20000}, {fault="partition", kind="write", nth=10}'
while read -r subject; do
    for file in "$here/$subject"/*.lua; do
        case ${file##*/} in
        script_cron.lua | memory_exhaustion.lua) ;;
        *) set -- "$@" "$file" ;;
        esac
    done
done <"$here/subjects.txt"
"$moonkeeper" test "$@" --seed 3 --trace "$work/1" >"$work/output.1" &
other=$!
if ! "$moonkeeper" test "$@" --seed 3 --trace "$work/2" >"$work/output.2" || ! wait "$other"; then
    grep -v '^  ok ' "$work/output.2"
    exit 1
fi
# The hashes also cover steps that a trace does not show.
for run in 1 2; do
    sed 's/ simulated in [^,]*//' "$work/output.$run" | grep 'trace hash' >>"$work/$run"
done
if ! cmp "$work/1" "$work/2"; then
    diff "$work/1" "$work/2" | head -n 40
    echo "the same seed produced different traces"
    exit 1
fi
lines=$(wc -l <"$work/1")
if [ "$lines" -lt 1000 ]; then
    echo "the trace has only $lines lines"
    exit 1
fi
echo "$lines lines, identical in both runs"
