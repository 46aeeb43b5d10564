# shellcheck shell=sh disable=SC2154 # The caller sets $script (its own path) and $release.
# Installs a Debian release into a temporary directory. Sourced by tests that require root. A test
# re-executes itself with --inside in new namespaces, so its mounts and processes cannot outlive it:
#
#   case ${1:--} in
#   --inside) shift; top=$1 mirror=$2 release=$3; shift 3; install_release PACKAGE,...; ...; exit ;;
#   esac
#   in_namespaces RELEASE [ARGUMENT...]

log() {
    printf '%s\n' "$*" >&2
}

# quietly COMMAND...: shows the output of the command only if it fails.
quietly() {
    "$@" >"$top/log" 2>&1 || {
        tail -n 20 "$top/log" >&2
        exit 1
    }
}

# install_release PACKAGE,...: installs $release into $root ($top/root), which is kept in memory
# because dpkg syncs every file.
install_release() {
    root=$top/root
    log "installing $release"
    mkdir "$root"
    mount -t tmpfs -o mode=755 tmpfs "$root"
    quietly debootstrap --variant=minbase --include="$1" "$release" "$root" "$mirror"
    # Inherit the host's apt proxy and validation settings.
    apt-config dump | grep -E '^Acquire::(Check|Retries|https?::)' >"$root/etc/apt/apt.conf.d/host" || true
    cp /etc/hosts /etc/resolv.conf "$root/etc/"
    mount -t proc proc "$root/proc"
    mount -t tmpfs -o mode=1777 tmpfs "$root/dev/shm"
    mkdir -p "$root/dev/pts"
    mount -t devpts -o newinstance,ptmxmode=0666,mode=620,gid=5 devpts "$root/dev/pts"
    ln -sf pts/ptmx "$root/dev/ptmx"
}

# copy_micromamba ROOT: copies the host's micromamba, and the certificates that the host trusts.
copy_micromamba() {
    micromamba=$(command -v micromamba) || {
        log "$0: cannot find micromamba; install it"
        exit 2
    }
    cp "$micromamba" "$1/usr/local/bin/"
    cp "${SSL_CERT_FILE:-/etc/ssl/certs/ca-certificates.crt}" "$1/usr/local/share/ca-certificates/host.crt"
    chroot "$1" update-ca-certificates >/dev/null 2>&1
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
    unshare --mount --pid --fork --kill-child "$script" --inside "$top" "$mirror" "$@" &
    namespaces=$!
    wait "$namespaces"
}
