#!/bin/sh
# The cron job of the endurance test. Usage: job.sh DIRECTORY SECONDS
#
# All hosts share DIRECTORY and one kernel, so a file lock detects overlapping runs without a clock.
exec 9>>"$1/$CRON_JOB.runs"
if flock --nonblock 9; then lock=exclusive; else lock=overlapping; fi
echo "$lock $CRON_SLOT $MOONKEEPER_FENCE $(uname -n)" >&9
exec sleep "$2"
