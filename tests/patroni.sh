#!/bin/sh
# conf/patroni/README.md, as an operator follows it: on a fresh installation of a release, with systemd running.
# shellcheck disable=SC2016 # inner shells expand what is quoted
set -eu
cd "$(dirname "$0")/.."
. tests/lib/fresh_root.sh

usage() {
    cat <<'TEXT'
Usage: tests/patroni.sh RELEASE [PACKAGE]

Installs a minimal RELEASE (trixie, ...) into a temporary folder, and there its own Patroni and PostgreSQL and PACKAGE (that
of ./do package, which is made if there is none). Starts systemd in it, and does what conf/patroni/README.md says; then runs
tests/interop/etcd.py, patroni.py and patroni_hosts.py with what the release has. Only root can do this; nothing of it is left behind.
TEXT
}

# ---- on the installed system ----------------------------------------------------------------------

postgresql_version() {
    ls /usr/lib/postgresql
}

postmaster_pid() {
    head -n 1 /var/lib/postgresql/patroni/postmaster.pid
}

until_it_leads() {
    until_so "$1" 'patronictl -c /etc/patroni/patroni.yml list | grep -E "pg1 .* Leader .* running"'
}

# Set up one host; PID 1 is systemd.
set_up() {
    must "moonkeeper is there" apt-get install -q -y /srv/test/package.deb
    must "and starts" sh -ec '
        moonkeeper init --address 10.0.0.1
        systemctl enable --now moonkeeper'
    must "takes the script for etcd" sh -ec '
        sed -i "s/apps = {/&{ script = \"bundled:etcd\" },/" /etc/moonkeeper/node.lua
        systemctl reload moonkeeper'
    must "so are Patroni and PostgreSQL" apt-get install -q -y patroni python3-etcd postgresql
    must "Debian's own cluster goes" pg_dropcluster --stop "$(postgresql_version)" main
    must "Patroni is a user" sh -c 'moonkeeper users add patroni --write /service/ >/etc/patroni/token'

    cd /usr/share/doc/moonkeeper/conf/patroni
    sed -e "s|postgresql/17|postgresql/$(postgresql_version)|" \
        -e "s/password: mk_\.\.\./password: $(sed 's/@.*//' /etc/patroni/token)/" \
        -e 's/password: \.\.\./password: secret/' patroni.yml >/etc/patroni/patroni.yml
    cp patroni.service /etc/systemd/system/
    chown postgres /etc/patroni/token /etc/patroni/patroni.yml
    chmod 600 /etc/patroni/token /etc/patroni/patroni.yml
    must "the unit is sound" systemd-analyze verify --man=no patroni.service
    must "Patroni starts" systemctl enable --now patroni
    until_it_leads "and leads"
}

# What the page says of deaths and of the unit.
operate() {
    set_up
    must "takes a write" runuser -u postgres -- psql -c 'create table kept as select 1'

    before=$(postmaster_pid) patroni=$(pgrep -x patroni)
    must "Patroni alone is killed" pkill -KILL -x patroni
    until_so "another one is there" "pgrep -x patroni | grep -vx $patroni"
    until_it_leads "and leads"
    must "beside the same PostgreSQL" [ "$(postmaster_pid)" = "$before" ]

    must "all of the unit is killed" systemctl kill -s KILL patroni
    until_so "PostgreSQL is started again" "head -n 1 /var/lib/postgresql/patroni/postmaster.pid | grep -vx $before"
    until_it_leads "and leads"
    must "has what it had" runuser -u postgres -- psql -c 'select * from kept'

    must "is paused" patronictl -c /etc/patroni/patroni.yml pause --wait
    must "stops" systemctl stop patroni
    must "with PostgreSQL" sh -c '! pgrep -u postgres'
    ctl="runuser -u postgres -- /usr/lib/postgresql/$(postgresql_version)/bin/pg_ctl -D /var/lib/postgresql/patroni"
    must "PostgreSQL is started by hand" sh -c "$ctl -l /dev/null start"
    must "Patroni does not start beside it" sh -c '! systemctl start patroni && journalctl -u patroni | grep "stop it first"'
    must "it is stopped" sh -c "$ctl stop"
    until_so "Patroni starts by itself" 'patronictl -c /etc/patroni/patroni.yml list | grep pg1'
    must "is paused no longer" patronictl -c /etc/patroni/patroni.yml resume
    until_it_leads "and leads"
    must "stops" systemctl disable --now patroni
    must "with PostgreSQL" sh -c '! pgrep -u postgres'

    must "etcd and its client are there" apt-get install -q -y etcd-server python3-etcd3gw
    for test in etcd patroni patroni_hosts; do
        say "tests/interop/$test.py"
        python3 "/srv/test/tests/interop/$test.py" /usr/bin/moonkeeper
    done
}

# ---- in namespaces of its own: their mounts and processes end with this shell ---------------------

inside() {
    top=$1 mirror=$2 release=$3
    cp "$4" "$top/package.deb" # another one may be made meanwhile
    install_release ca-certificates,systemd-sysv,procps
    bring "$top/package.deb"
    cp -R tests/interop "$root/srv/test/tests"
    ln -s /usr/share/doc/moonkeeper/conf "$root/srv/test/conf"
    say "fetching packages" # once it runs, it has no network
    chroot "$root" apt-get install -q -y --download-only \
        patroni python3-etcd postgresql etcd-server python3-etcd3gw /srv/test/package.deb >"$top/log" 2>&1 || {
        tail -n 20 "$top/log" >&2
        exit 1
    }
    boot
}

test_package "$@"
