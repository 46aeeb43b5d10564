#!/bin/sh
# Tests the Debian package on a fresh installation that runs systemd.
# shellcheck disable=SC2016 # Inner shells expand the quoted variables.
set -eu
cd "$(dirname "$0")/.."
. tests/lib/fresh_root.sh

usage() {
    cat <<'TEXT'
Usage: tests/package.sh RELEASE [PACKAGE]

Installs a minimal RELEASE (trixie, bookworm, ...) into a temporary directory and installs PACKAGE
there (default: the output of ./do package, built if necessary). Then boots systemd and starts, kills,
reloads, upgrades and purges a node. RELEASE must not be older than the one that built the package.
Requires root. The installation is removed afterward.
TEXT
}

# ---- On the installed system ---------------------------------------------------------------------

install_package() {
    must "installs with its dependencies" apt-get install -q -y /srv/test/older.deb
    must "prints its version" moonkeeper version
    must "installs the manual page" sh -c 'man moonkeeper | grep -q "^SYNOPSIS"'
    must "installs bash completion" bash -c '. /usr/share/bash-completion/completions/moonkeeper && complete -p moonkeeper'
    must "configuration and data are private" \
        sh -c '[ "$(stat -c "%a %U %G" /etc/moonkeeper /var/lib/moonkeeper | tr "\n" ,)" = "2750 root moonkeeper,700 moonkeeper moonkeeper," ]'
}

node_pid() {
    systemctl show -P MainPID moonkeeper
}

# Exercises the service life cycle. Runs with systemd as PID 1.
operate() {
    umask 027
    must "is not started by its installation" sh -c '! systemctl is-active moonkeeper && ! systemctl is-enabled moonkeeper'
    must "the unit is valid" systemd-analyze verify moonkeeper.service
    must "the unit is hardened" systemd-analyze security --threshold=20 moonkeeper.service

    must "becomes the first node of a cluster" moonkeeper init --address 10.0.0.1
    sed -i 's/apps = {/&{ script = "who.lua" },/' /etc/moonkeeper/node.lua
    cat >/etc/moonkeeper/who.lua <<'LUA'
local mk = require "moonkeeper"
mk.while_leader("who", function()
  local ran = mk.exec.run { "sh", "-c", "id -un; sudo -n id -un; echo x >/srv/backup/x && echo written" }
  mk.kv.set("who", ran.stdout)
end)
LUA
    moonkeeper start >/dev/null 2>&1 &
    eventually "can be started by hand, as root" "moonkeeper kv put by hand"
    kill $!
    wait $! || true
    must "starts as a service after that" systemctl enable --now moonkeeper
    must "accepts a write" moonkeeper kv put color blue
    eventually "child processes run unprivileged" '[ "$(moonkeeper kv get -o simple who)" = moonkeeper ]'

    pid=$(node_pid)
    kill -KILL "$pid"
    eventually "is started again after kill -9 of its guardian" "moonkeeper status && [ \$(systemctl show -P MainPID moonkeeper) != $pid ]"
    must "keeps its data after a crash" sh -c '[ "$(moonkeeper kv get -o simple color)" = blue ]'

    sed -i 's/id -un;/echo reloaded;/' /etc/moonkeeper/who.lua
    must "reloads scripts" systemctl reload moonkeeper
    eventually "runs the reloaded scripts" 'moonkeeper kv get -o simple who | grep -q reloaded'

    drop_ins=/etc/systemd/system/moonkeeper.service.d
    mkdir -p /srv/backup "$drop_ins"
    chown moonkeeper /srv/backup
    echo 'moonkeeper ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/moonkeeper
    printf '[Service]\nReadWritePaths=/srv/backup\n' >"$drop_ins/override.conf"
    must "restarts" sh -c 'systemctl daemon-reload && systemctl restart moonkeeper'
    eventually "child processes can write to ReadWritePaths" '[ "$(moonkeeper kv get -o simple who | tr "\n" ,)" = "reloaded,written," ]'
    rm "$drop_ins/override.conf"
    ln -s /dev/null "$drop_ins/hardening.conf"
    must "restarts again" sh -c 'systemctl daemon-reload && systemctl restart moonkeeper'
    eventually "hardening can be disabled" '[ "$(moonkeeper kv get -o simple who | tr "\n" ,)" = "reloaded,root,written," ]'

    pid=$(node_pid)
    cp /etc/moonkeeper/node.lua /srv/test/node.lua
    must "is upgraded without prompts" apt-get install -q -y /srv/test/package.deb
    eventually "restarts after the upgrade" "moonkeeper status && [ \$(systemctl show -P MainPID moonkeeper) != $pid ]"
    must "the upgrade keeps the configuration" cmp /etc/moonkeeper/node.lua /srv/test/node.lua
    must "the upgrade keeps the data" sh -c '[ "$(moonkeeper kv get -o simple color)" = blue ]'

    must "stops" systemctl disable --now moonkeeper
    must "is upgraded while stopped" apt-get install -q -y --reinstall /srv/test/package.deb
    must "remains stopped" sh -c '! systemctl is-active moonkeeper'
    systemctl start moonkeeper

    must "is removed while it runs" apt-get remove -q -y moonkeeper
    must "no process is left" sh -c '! pgrep -u moonkeeper'
    must "removal keeps the data" test -e /var/lib/moonkeeper -a -e /etc/moonkeeper/node.lua
    apt-get purge -q -y moonkeeper >/srv/test/purged 2>&1
    must "purge lists the removed directories" grep /var/lib/moonkeeper /srv/test/purged
    rm -rf "$drop_ins" /etc/sudoers.d/moonkeeper
    must "purge removes all files" sh -c \
        'left=$(find / -xdev -name "*moonkeeper*" -not -path "/srv/test/*" -not -path "/var/cache/*"); echo "$left"; [ -z "$left" ]'
}

# ---- Inside the temporary namespaces -------------------------------------------------------------

# Repacks the package with a lower version number for the upgrade test.
make_older() {
    chroot "$root" sh -ec '
        cd /srv/test
        dpkg-deb -R package.deb older
        sed -i "s/^Version: .*/Version: 0.0.1/" older/DEBIAN/control
        dpkg-deb -b older older.deb
        rm -r older' >/dev/null
}

inside() {
    top=$1 mirror=$2 release=$3
    cp "$4" "$top/package.deb" # A concurrent build may replace the original.
    install_release ca-certificates,systemd-sysv,man-db,procps,sudo
    copy_test_files "$top/package.deb"
    make_older
    chroot "$root" env -i HOME=/srv/test PATH=/usr/sbin:/usr/bin DEBIAN_FRONTEND=noninteractive /srv/test/tests/package.sh --install
    boot
}

test_package "$@"
