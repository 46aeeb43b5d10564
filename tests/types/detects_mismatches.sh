#!/bin/sh
# Runs a scenario against falsified declarations, and expects a report for each of them.
set -eu
MK_DECLARATIONS=$(mktemp)
export MK_DECLARATIONS
trap 'rm "$MK_DECLARATIONS"' EXIT
sed -e 's/{version: integer, index/{version: string, index/' -e 's/{code: integer?, signal/{signal/' \
    -e 's/@field token integer/@field token string/' lua/moonkeeper/meta/moonkeeper.lua >"$MK_DECLARATIONS"
output=$("$1" test tests/scenarios/runtime/cancellation.lua --seed 1 --jobs 1 2>&1)
for report in 'mk.kv.set: .*version is integer' 'mk.Process:wait: .*code is not declared' \
    'callback of mk.while_leader: .*token is integer'; do
    echo "$output" | grep -q "type mismatch: $report" || { echo "not reported: $report" && exit 1; }
done
