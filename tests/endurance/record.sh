#!/bin/sh
# Records the start of a cron run or of nginx in FILE, and becomes the program.
# Usage: record.sh FILE PROGRAM [ARGUMENT...]
#
# All hosts share FILE and one kernel, so a file lock detects overlapping programs without a clock.
[ ! -e /etc/broken ] || exit 3 # see Faults.broken()
exec 9>>"$1"
shift
if flock --nonblock 9; then lock=exclusive; else lock=overlapping; fi
echo "$lock $(id -un) $(uname -n) $CRON_RUN_ID $MOONKEEPER_FENCE" >&9
exec "$@"
