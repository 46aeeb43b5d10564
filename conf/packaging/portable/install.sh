#!/bin/sh
# The installer of the portable archive. It does what dpkg does for the Debian package.
set -eu
umask 022
cd "$(dirname "$0")"

prefix=/usr/local # The units contain this path.
manifest=$prefix/share/moonkeeper/SHA256SUMS
needrestart=/etc/needrestart/conf.d/moonkeeper.conf
lock=/run/moonkeeper-install.lock

usage() {
    cat <<TEXT
Usage: install.sh [--remove]

Installs or upgrades moonkeeper in $prefix, and creates its account and directories. A running
node is restarted. Requires root.

  --remove   Stop the node and remove the installation, but keep its configuration and data
TEXT
}

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

# Does nothing unless systemd is running, so that a system image can be prepared in a chroot.
run_systemctl() {
    [ ! -d /run/systemd/system ] || systemctl "$@"
}

# Prints the paths in a file of checksums. They are relative to the prefix, and contain no spaces.
list_files() {
    cut -d ' ' -f 3 "$1"
}

take_lock() {
    (umask 077 && touch $lock) # Any user who could read the file could lock it.
    exec 9<$lock
    flock --nonblock 9 || fail "cannot lock $lock; wait for any other install.sh to finish"
}

check_host() {
    # A package that was only removed still counts, because purging it would delete the node's data.
    if [ -e /var/lib/dpkg/info/moonkeeper.list ]; then
        fail "this host has the Debian package; keep using apt, or first run apt purge moonkeeper," \
            "which deletes the node's data and the apps' files"
    fi
    for program in systemd-sysusers systemd-tmpfiles; do
        command -v $program >/dev/null ||
            fail "cannot find $program; install systemd, or run bin/moonkeeper without installing it"
    done
    sha256sum --check --quiet --strict SHA256SUMS || fail "the files are damaged; unpack the archive again"
    bin/moonkeeper version >/dev/null ||
        fail "cannot run bin/moonkeeper; it requires glibc 2.34, OpenSSL 3 and a file system without noexec"
}

discard_staged_files() {
    for file in $files; do
        rm -f "$prefix/$file.new"
    done
    rm -f $manifest.new
}

# All files are written before the first is replaced, so a full disk leaves the old version intact.
copy_files() {
    trap discard_staged_files EXIT
    trap 'fail "interrupted; no file was replaced"' HUP INT TERM
    for file in $files; do
        mode=644
        [ ! -x "$file" ] || mode=755
        install -D -m $mode "$file" "$prefix/$file.new"
    done
    install -m 644 SHA256SUMS $manifest.new
    sync --file-system $manifest.new
    trap '' HUP INT TERM # Stopping now would leave a mix of two versions.
    for file in $files; do
        mv -f "$prefix/$file.new" "$prefix/$file"
    done
    trap - EXIT
}

# Removes the installed files whose paths are on standard input.
remove_files() {
    while read -r file; do
        rm -f "$prefix/$file"
    done
    find $prefix/lib/systemd $prefix/libexec $prefix/share -path '*/moonkeeper*' -type d -empty -delete
}

install_archive() {
    check_host
    files=$(list_files SHA256SUMS)
    copy_files
    [ ! -e $manifest ] || list_files $manifest | grep -Fvx "$files" | remove_files
    mv $manifest.new $manifest
    trap - HUP INT TERM
    [ -e $needrestart ] || install -D -m 644 share/doc/moonkeeper/conf/systemd/needrestart.conf $needrestart
    systemd-sysusers moonkeeper.conf
    systemd-tmpfiles --create moonkeeper.conf
    run_systemctl daemon-reload
    run_systemctl try-restart moonkeeper.service
    echo "Installed $prefix/bin/moonkeeper. The manual is in $prefix/share/doc/moonkeeper."
    [ -e /etc/moonkeeper/node.lua ] || echo "Next, run moonkeeper init or moonkeeper join."
}

remove_archive() {
    [ -e $manifest ] || fail "nothing to remove: no archive is installed in $prefix"
    run_systemctl stop moonkeeper.service
    postrm=$prefix/libexec/moonkeeper/postrm
    [ ! -e $postrm ] || $postrm remove # An interrupted removal may have run and deleted it.
    # These links would lead nowhere, even after an installation of the package.
    rm -f /etc/systemd/system/*.wants/moonkeeper.service /etc/systemd/system/*.wants/moonkeeper-runner@*
    rmdir /etc/systemd/system/moonkeeper.service.wants 2>/dev/null || true
    rm -f $needrestart
    { list_files $manifest && echo "${manifest#"$prefix"/}"; } | remove_files
    run_systemctl daemon-reload
    echo "Removed moonkeeper. Its account, /etc/moonkeeper and /var/lib/moonkeeper remain."
}

case $* in
'') action=install_archive ;;
--remove) action=remove_archive ;;
-h | --help) usage && exit ;;
*) usage >&2 && exit 2 ;;
esac
[ "$(id -u)" -eq 0 ] || fail "requires root; to try moonkeeper without installing it, run bin/moonkeeper"
take_lock
$action
