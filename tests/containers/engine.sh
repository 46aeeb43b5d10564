#!/bin/bash
# Provides a container engine that needs no registry and leaves the machine's own engine alone.
#
# It runs a command in private namespaces, where `docker` stands for Podman and `docker compose`
# for the docker-compose in PATH. Only run.sh rebuilds the image.
#
#   tests/containers/engine.sh tests/containers/pods.py build/moonkeeper -k killed
#   tests/containers/engine.sh bash
set -euo pipefail
self=$(realpath "$0")
source=${self%/tests/*}
images=${MK_IMAGES:-$source/build/images/containers}

usage() {
    cat <<'TEXT'
Usage: tests/containers/engine.sh [--online] COMMAND...

Runs COMMAND in private namespaces, where podman and docker-compose work and the base images
exist. There is no route to the outside, and all containers and volumes disappear when COMMAND exits.
With --online, COMMAND uses the machine's network, and the images that it builds are kept in $MK_IMAGES
(default: build/images/containers). Requires root, Debian and micromamba, and installs missing packages.
TEXT
}

# Creates a cgroup below the caller's in each hierarchy, and prints the directories.
create_cgroups() {
    while IFS=: read -r _ name path; do
        top=/sys/fs/cgroup/${name#name=}
        [ -n "$name" ] || top=$(findmnt -fn -t cgroup2 -o TARGET)
        cgroup=$top${path%/}/moonkeeper-engine-$$
        mkdir "$cgroup"
        echo "$cgroup"
        [ "$name" != cpuset ] || cp "$cgroup"/../cpuset.{cpus,mems} "$cgroup"
    done </proc/self/cgroup
}

# Makes the new cgroups the roots of their hierarchies, and hides the state of other engines.
mount_private_directories() {
    hierarchies=$(findmnt -Rrn -o TARGET,FSTYPE,FS-OPTIONS /sys/fs/cgroup | grep -E ' cgroup2? ')
    umount -R /sys/fs/cgroup
    for path in /run /dev/shm /sys/fs/cgroup /etc/containers /var/lib/containers; do
        mount -m -t tmpfs tmpfs $path
    done
    while read -r path type options; do
        mount -m -t "$type" -o "${options/,name=/,none,name=}" "$type" "$path"
    done <<<"$hierarchies"
}

# configure_engine NETWORK_MODE STORE [QUOTED_READ_ONLY_STORE]
configure_engine() {
    echo '{"default": [{"type": "insecureAcceptAnything"}]}' >/etc/containers/policy.json
    cat >/etc/containers/storage.conf <<TEXT
[storage]
driver = "overlay"
runroot = "/run/containers"
graphroot = "$2"
[storage.options]
additionalimagestores = [${3:-}]
TEXT
    cat >/etc/containers/containers.conf <<TEXT
[containers]
netns = "$1"
[engine]
runtime = "runc" # crun rejects a mix of cgroup v1 and v2.
[network]
network_backend = "netavark"
TEXT
}

inside() {
    resolver=$(realpath /etc/resolv.conf) # It may be in /run.
    resolver_text=$(cat "$resolver")
    mount_private_directories
    if [ "$1" = --online ]; then
        shift
        configure_engine host "$images/store"
    else
        configure_engine bridge /var/lib/containers/storage "\"$images/store\""
        ip link set lo up
        unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
        resolver_text="nameserver 127.0.0.1"
    fi
    echo "$resolver_text" >/run/engine-resolv.conf
    [ -e "$resolver" ] || install -D /dev/null "$resolver"
    mount --bind /run/engine-resolv.conf "$resolver"
    install -D /dev/stdin /run/bin/docker <<'TEXT'
#!/bin/sh
[ "$1" = compose ] || exec podman "$@"
shift
exec docker-compose "$@"
TEXT
    export DOCKER_HOST=unix:///run/docker.sock MK_ENGINE=1 PATH=/run/bin:$PATH
    podman system service --time 0 $DOCKER_HOST &
    until [ -S /run/docker.sock ]; do
        kill -0 $!
        sleep 0.1
    done
    "$@"
}

in_namespaces() (
    mapfile -t cgroups < <(create_cgroups)
    trap 'find "${cgroups[@]}" -depth -type d -delete' EXIT
    trap 'exit 130' HUP INT TERM # Waits for the namespaces, because only empty cgroups can be removed.
    options=(--mount --pid --cgroup --fork --mount-proc --kill-child)
    [ "$1" = --online ] || options+=(--net)
    (
        for cgroup in "${cgroups[@]}"; do echo 0 >"$cgroup/cgroup.procs"; done
        exec unshare "${options[@]}" "$self" --inside "$@"
    )
)

install_packages() {
    set -- aardvark-dns catatonit curl docker-compose iproute2 iptables netavark podman python3-yaml runc
    [ "$(dpkg-query -W -f '${Status}\n' "$@" 2>&1 | sort -u)" != "install ok installed" ] || return 0
    apt-get update -q
    DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends "$@"
}

# import_root IMAGE
import_root() {
    tar -C "$images/root" --exclude='*.deb' -c . | in_namespaces --online podman import --quiet \
        --change 'ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin' - "$1" >&2
}

# A minimal installation stands in for the images of the registry.
create_base_images() {
    mkdir -p "$images"
    [ -d "$images/root" ] || "$source/tests/systemd/image.sh" bookworm "$images/root" apt
    import_root docker.io/library/debian:12-slim
    (
        # shellcheck source=tests/lib/fresh_root.sh
        . "$source/tests/lib/fresh_root.sh"
        copy_micromamba "$images/root"
    )
    import_root mambaorg/micromamba:debian12-slim
    rm -rf "$images/root"
    touch "$images/has-bases"
}

case ${1:--h} in
-h | --help) usage ;;
--inside) inside "${@:2}" ;;
*)
    install_packages >&2
    [ -e "$images/has-bases" ] || create_base_images
    in_namespaces "$@"
    ;;
esac
