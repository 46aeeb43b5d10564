# shellcheck shell=sh disable=SC2154 # The caller sets $release.
# Installs a Debian release into a temporary directory. Sourced by tests that require root. A test
# re-executes itself with --inside in new namespaces, so its mounts and processes cannot outlive it:
#
#   case ${1:--} in
#   --inside) shift; top=$1 mirror=$2 release=$3; shift 3; install_release PACKAGE,...; ...; exit ;;
#   esac
#   in_namespaces RELEASE [ARGUMENT...]
#
# A package test defines usage(), inside(), operate() and optionally install_package(), and ends
# with test_package "$@".

log() {
    printf '%s\n' "$*" >&2
}

# must DESCRIPTION COMMAND...: fails the test unless the command succeeds.
must() {
    description=$1
    shift
    "$@" >/tmp/out 2>&1 || {
        log "FAIL  $description: $*"
        cat /tmp/out >&2
        exit 1
    }
    log "ok    $description"
}

# eventually DESCRIPTION COMMAND: like must, but retries for up to a minute.
eventually() {
    for _ in $(seq 600); do
        sh -c "$2" >/dev/null 2>&1 && break
        sleep 0.1
    done
    must "$1" sh -xc "$2"
}

# install_release PACKAGE,...: installs $release into $root ($top/root).
install_release() {
    root=$top/root
    log "installing $release"
    debootstrap --variant=minbase --include="$1" "$release" "$root" "$mirror" >"$top/log" 2>&1 || {
        tail -n 20 "$top/log" >&2
        exit 1
    }
    # Inherit the host's apt proxy and validation settings.
    apt-config dump | grep -E '^Acquire::(Check|Retries|https?::)' >"$root/etc/apt/apt.conf.d/host" || true
    cp /etc/hosts /etc/resolv.conf "$root/etc/"
    mount -t proc proc "$root/proc"
    mount -t tmpfs -o mode=1777 tmpfs "$root/dev/shm"
    mkdir -p "$root/dev/pts"
    mount -t devpts -o newinstance,ptmxmode=0666,mode=620,gid=5 devpts "$root/dev/pts"
    ln -sf pts/ptmx "$root/dev/ptmx"
}

# copy_test_files PACKAGE: copies the package, the calling test and tests/lib to /srv/test.
copy_test_files() {
    mkdir -p "$root/srv/test/tests"
    cp "$1" "$root/srv/test"
    cp -R "tests/${0##*/}" tests/lib "$root/srv/test/tests"
}

# Boots systemd in $root with a private cgroup and network, runs the calling test there with
# --operate, and returns its exit status.
boot() {
    cat >"$root/etc/systemd/system/operate.service" <<UNIT
[Unit]
After=multi-user.target
Wants=multi-user.target
SuccessAction=exit
FailureAction=exit
[Service]
Type=oneshot
Environment=HOME=/srv/test
StandardOutput=append:/srv/test/operate.log
StandardError=inherit
ExecStart=/srv/test/tests/${0##*/} --operate
UNIT
    group=$(findmnt -n -o TARGET -t cgroup2 | head -n 1)/${top##*/} # clean_up removes it
    mkdir "$group"
    echo $$ >"$group/cgroup.procs"
    unshare --mount --pid --fork --kill-child --cgroup --uts --ipc --net sh -ec '
        mount --bind "$1" "$1"
        cd "$1"
        mount -t proc proc proc
        mount -t sysfs -o ro sysfs sys
        mount -t cgroup2 cgroup2 sys/fs/cgroup
        mount --bind dev dev
        mount -t tmpfs tmpfs run
        ip link set lo up
        ip address add 10.0.0.1/24 dev lo
        pivot_root . . # nsenter would escape a chroot.
        umount -l .
        exec env -i container=fresh_root PATH=/usr/sbin:/usr/bin /sbin/init systemd.unit=operate.service
    ' sh "$root" >"$top/boot" 2>&1 </dev/null || {
        status=$?
        cat "$root/srv/test/operate.log" >&2 || cat "$top/boot" >&2
        chroot "$root" journalctl -q --no-pager -n 50 -u moonkeeper -u patroni >&2 || true
        return "$status"
    }
    cat "$root/srv/test/operate.log" >&2
}

# Prints the host's Debian mirror, or nothing if apt has no package lists.
host_mirror() {
    codename=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
    # shellcheck disable=SC2016 # Expanded by apt.
    apt-get indextargets --format '$(RELEASE) $(REPO_URI)' 'Created-By: Packages' |
        sed -n "s/^$codename //p" | head -n 1
}

clean_up() {
    trap '' HUP INT TERM
    [ -z "$namespaces" ] || kill -KILL "$namespaces" 2>/dev/null || true
    wait
    group=$(findmnt -n -o TARGET -t cgroup2 | head -n 1)/${top##*/}
    # Killed processes take a moment to leave the cgroup.
    while [ -d "$group" ] && ! find "$group" -depth -type d -exec rmdir {} + 2>/dev/null; do
        sleep 0.1
    done
    rm -rf --one-file-system "$top"
}

in_namespaces() {
    [ "$(id -u)" -eq 0 ] || {
        log "$0: must be run as root"
        exit 2
    }
    mirror=$(host_mirror)
    if [ -z "$mirror" ] || ! command -v debootstrap >/dev/null; then
        apt-get update -q >&2
        DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends debootstrap >&2
        mirror=$(host_mirror)
    fi
    top=$(mktemp -d /var/tmp/moonkeeper-fresh-XXXXXX)
    namespaces=
    trap clean_up EXIT
    trap 'exit 130' HUP INT TERM
    # Run in the background, because the shell handles signals only between commands or in wait.
    unshare --mount --pid --fork --kill-child "tests/${0##*/}" --inside "$top" "$mirror" "$@" &
    namespaces=$!
    wait "$namespaces"
}

# test_package RELEASE [PACKAGE.deb]. The options are used internally for re-execution.
test_package() {
    export DEBIAN_FRONTEND=noninteractive
    case ${1:--} in
    --inside)
        shift
        inside "$@"
        ;;
    --install) install_package ;;
    --operate) operate ;;
    -*)
        usage >&2
        exit 2
        ;;
    *) in_namespaces "$1" "${2:-$(ls build/package/moonkeeper_*.deb 2>/dev/null || ./do package)}" ;;
    esac
}
