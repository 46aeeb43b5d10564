#!/bin/sh
# Builds the image from the Containerfile, and runs each test file in a new engine.
set -eu
cd "$(dirname "$0")/../.."
engine=tests/containers/engine.sh
./do build
$engine --online podman build --network=host -f conf/packaging/container/Containerfile -t moonkeeper .
$engine --online podman image prune --force
status=0
for name in compose commands pods recipe; do
    $engine "tests/containers/$name.py" build/moonkeeper || status=1
done
exit $status
