#!/bin/sh
# Deploys to staging, and to production once the version has passed its trial there. Run it in this
# directory, with the tokens of administrators in staging.token and production.token.
set -e
for cluster in staging production; do
  moonkeeper apps deploy cron bundled:cron --config $cluster.lua --token-file $cluster.token \
    --trial 30s --message "$(git log -1 --format='%h %s')"
done
