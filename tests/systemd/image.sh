#!/bin/sh
# Creates the root file system that the hosts of tests/lib/systemd_hosts.py share.
set -eu
cd "$(dirname "$0")/../.."
script=tests/systemd/image.sh
. tests/lib/fresh_root.sh

usage() {
    cat <<'TEXT'
Usage: tests/systemd/image.sh RELEASE DIRECTORY DEPENDENCIES [PACKAGE...]

Installs a minimal RELEASE (trixie, bookworm, ...) in DIRECTORY, an absolute path that must not
exist. DEPENDENCIES has the syntax of a Depends field. Each PACKAGE is only downloaded, so that a
host can install it without network access. Requires root.
TEXT
}

apt_get() {
    quietly chroot "$root" env -i PATH=/usr/sbin:/usr/bin DEBIAN_FRONTEND=noninteractive \
        apt-get -q -y --no-install-recommends "$@"
}

inside() {
    top=$1 mirror=$2 release=$3 directory=$4 dependencies=$5
    shift 5
    install_release ca-certificates
    printf '#!/bin/sh\nexit 101\n' | install /dev/stdin "$root/usr/sbin/policy-rc.d" # Start no services.
    apt_get satisfy "$dependencies"
    [ $# -eq 0 ] || apt_get install --reinstall --download-only "$@"
    rm "$root/usr/sbin/policy-rc.d"
    # The final rename ensures that an interrupted run leaves no image.
    rm -rf "$directory.partial"
    cp -a --one-file-system "$root" "$directory.partial"
    mv -T "$directory.partial" "$directory"
}

if [ "${1:-}" = --inside ]; then
    shift
    inside "$@"
elif [ $# -ge 3 ]; then
    in_namespaces "$@"
else
    usage >&2
    exit 2
fi
