#!/bin/sh
# Prints the differences and fails if the script, settings or state machines in production differ
# from the repository. Run it on a schedule in this directory, with production.token.
dry_run() {
  moonkeeper apps deploy cron bundled:cron --config production.lua --token-file production.token \
    --dry-run "$@"
}
report=$(dry_run -o json) || exit
printf '%s' "$report" | grep -q '"in_sync": *true' && exit
dry_run
exit 1
