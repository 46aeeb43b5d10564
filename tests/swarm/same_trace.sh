#!/bin/sh
# Checks determinism: the same seeds must produce the same traces with any number of jobs.
set -eu
hash() {
    "$swarm" --seed 900 --seeds 6 --jobs "$1" 2>/dev/null |
        sed -n 's/.*trace hash \([0-9a-f]*\)$/\1/p'
}
swarm=$1
first=$(hash 2)
second=$(hash 1)
if [ -z "$first" ] || [ "$first" != "$second" ]; then
    echo "the same seeds produced different traces: $first and $second"
    exit 1
fi
