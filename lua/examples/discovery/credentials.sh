#!/bin/sh
# Creates the files auth and ca.pem for register.sh. Run it on a host of the cluster, and copy both
# files to the backend's host.
umask 077
echo "Authorization: Bearer $(moonkeeper users add web --write services/)" > auth
moonkeeper certificates > ca.pem
