#!/bin/sh
# Verifies the setup instructions in README.md on a fresh Debian installation.
set -eu
cd "$(dirname "$0")/.."
script=tests/fresh_root.sh
. tests/lib/fresh_root.sh

usage() {
    cat <<'TEXT'
Usage: tests/fresh_root.sh RELEASE [demo|test] [ARGUMENT...]

Installs a minimal RELEASE (trixie, bookworm, ...) into a temporary directory, clones the last
commit there, and runs ./do demo and ./do test, or only the given command. The commands run as an
ordinary user with sudo, with a space in the checkout path and an unreadable directory in PATH.
Requires root, and micromamba, which it copies there. The installation is removed afterward.
TEXT
}

# ---- Inside the temporary namespaces -------------------------------------------------------------

add_tester() {
    mkdir -m 700 "$root$closed"
    chroot "$root" useradd --create-home --home-dir "$home" tester
    echo 'tester ALL=(ALL) NOPASSWD: ALL' >"$root/etc/sudoers.d/tester"
    git clone -q --no-hardlinks . "$root$checkout"
    chroot "$root" chown -R tester: "$home"
}

as_tester() {
    log "$release: ./do $*"
    # shellcheck disable=SC2016 # Expanded by the inner shell.
    chroot "$root" setpriv --reuid tester --regid tester --init-groups \
        env -i HOME="$home" USER=tester LANG=C.UTF-8 TERM=dumb PATH="$closed:/usr/local/bin:/usr/bin:/bin" \
        sh -c 'cd "$1" && shift && exec ./do "$@"' sh "$checkout" "$@"
}

inside() {
    top=$1 mirror=$2 release=$3
    shift 3
    home=/srv/tester closed=/srv/closed
    checkout="$home/my projects/moonkeeper"
    install_release sudo,ca-certificates
    for directory in srv tmp; do # The builds and the data of the tests belong on a real disk.
        mv "$root/$directory" "$top"
        mkdir "$root/$directory"
        mount --bind "$top/$directory" "$root/$directory"
    done
    copy_micromamba "$root"
    add_tester
    if [ $# -gt 0 ]; then
        as_tester "$@"
    else
        as_tester demo
        as_tester test
    fi
}

# ---- Entry point ---------------------------------------------------------------------------------

case ${1:--} in
--inside)
    shift
    inside "$@"
    exit
    ;;
-*)
    usage >&2
    exit 2
    ;;
esac
in_namespaces "$@"
