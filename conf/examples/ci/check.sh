#!/bin/sh
# Checks a commit without a cluster. Run it in this directory. If lint cannot read a referenced
# secret, it only warns.
set -e
moonkeeper apps lint cron bundled:cron --config staging.lua
moonkeeper apps lint cron bundled:cron --config production.lua
moonkeeper test report_test.lua
