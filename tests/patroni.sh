#!/bin/sh
# Follows conf/patroni/README.md on a fresh installation that runs systemd.
# shellcheck disable=SC2016 # Inner shells expand the quoted variables.
set -eu
cd "$(dirname "$0")/.."
. tests/lib/fresh_root.sh

usage() {
    cat <<'TEXT'
Usage: tests/patroni.sh RELEASE [PACKAGE]

Installs a minimal RELEASE (trixie, ...) into a temporary directory with Patroni, PostgreSQL and
PACKAGE (default: the output of ./do package, built if necessary). Then boots systemd, follows
conf/patroni/README.md and runs the tests in tests/interop against the release's packages.
Requires root. The installation is removed afterward.
TEXT
}

# ---- On the installed system ---------------------------------------------------------------------

postgresql_version() {
    ls /usr/lib/postgresql
}

postmaster_pid() {
    head -n 1 /var/lib/postgresql/patroni/postmaster.pid
}

wait_for_primary() {
    eventually "pg1 is the primary" 'patronictl -c /etc/patroni/patroni.yml list | grep -E "pg1 .* Leader .* running"'
}

# Sets up one host. Runs with systemd as PID 1.
set_up() {
    must "moonkeeper installs" apt-get install -q -y /srv/test/package.deb
    must "moonkeeper starts" sh -ec '
        moonkeeper init --address 10.0.0.1
        systemctl enable --now moonkeeper'
    must "the etcd gateway loads" sh -ec '
        sed -i "s/apps = {/&{ script = \"bundled:etcd\" },/" /etc/moonkeeper/node.lua
        systemctl reload moonkeeper'
    must "Patroni and PostgreSQL install" apt-get install -q -y patroni python3-etcd postgresql
    must "Debian's default cluster is dropped" pg_dropcluster --stop "$(postgresql_version)" main
    must "the patroni user is created" sh -c 'moonkeeper users add patroni --write /service/ >/etc/patroni/token'

    cd /usr/share/doc/moonkeeper/conf/patroni
    sed -e "s|postgresql/17|postgresql/$(postgresql_version)|" \
        -e "s/password: mk_\.\.\./password: $(sed 's/@.*//' /etc/patroni/token)/" \
        -e 's/password: \.\.\./password: secret/' patroni.yml >/etc/patroni/patroni.yml
    cp patroni.service /etc/systemd/system/
    chown postgres /etc/patroni/token /etc/patroni/patroni.yml
    chmod 600 /etc/patroni/token /etc/patroni/patroni.yml
    must "the unit is valid" systemd-analyze verify --man=no patroni.service
    must "Patroni starts" systemctl enable --now patroni
    wait_for_primary
}

# Checks the documented crash recovery and unit behavior.
operate() {
    set_up
    must "PostgreSQL accepts a write" runuser -u postgres -- psql -c 'create table kept as select 1'

    before=$(postmaster_pid) patroni=$(pgrep -x patroni)
    must "Patroni alone is killed" pkill -KILL -x patroni
    eventually "Patroni is restarted" "pgrep -x patroni | grep -vx $patroni"
    wait_for_primary
    must "PostgreSQL kept running" [ "$(postmaster_pid)" = "$before" ]

    must "the whole unit is killed" systemctl kill -s KILL patroni
    eventually "PostgreSQL is started again" "head -n 1 /var/lib/postgresql/patroni/postmaster.pid | grep -vx $before"
    wait_for_primary
    must "the data survives" runuser -u postgres -- psql -c 'select * from kept'

    must "Patroni pauses" patronictl -c /etc/patroni/patroni.yml pause --wait
    must "Patroni stops" systemctl stop patroni
    must "PostgreSQL stops too" sh -c '! pgrep -u postgres'
    ctl="runuser -u postgres -- /usr/lib/postgresql/$(postgresql_version)/bin/pg_ctl -D /var/lib/postgresql/patroni"
    must "PostgreSQL is started by hand" sh -c "$ctl -l /dev/null start"
    must "Patroni refuses to start" sh -c '! systemctl start patroni && journalctl -u patroni | grep "stop it first"'
    must "PostgreSQL is stopped by hand" sh -c "$ctl stop"
    eventually "Patroni starts by itself" 'patronictl -c /etc/patroni/patroni.yml list | grep pg1'
    must "Patroni resumes" patronictl -c /etc/patroni/patroni.yml resume
    wait_for_primary
    must "Patroni stops" systemctl disable --now patroni
    must "PostgreSQL stops too" sh -c '! pgrep -u postgres'

    must "etcd and its client install" apt-get install -q -y etcd-server python3-etcd3gw
    for test in etcd patroni patroni_hosts; do
        log "tests/interop/$test.py"
        python3 "/srv/test/tests/interop/$test.py" /usr/bin/moonkeeper
    done
}

# ---- Inside the temporary namespaces -------------------------------------------------------------

inside() {
    top=$1 mirror=$2 release=$3
    cp "$4" "$top/package.deb" # A concurrent build may replace the original.
    install_release ca-certificates,systemd-sysv,procps
    copy_test_files "$top/package.deb"
    cp -R tests/interop "$root/srv/test/tests"
    ln -s /usr/share/doc/moonkeeper/conf "$root/srv/test/conf"
    log "fetching packages" # The booted system has no network access.
    chroot "$root" apt-get install -q -y --download-only \
        patroni python3-etcd postgresql etcd-server python3-etcd3gw /srv/test/package.deb >"$top/log" 2>&1 || {
        tail -n 20 "$top/log" >&2
        exit 1
    }
    boot
}

test_package "$@"
