"""Runs nginx, a mount and an address as a group of bundled:service on systemd hosts, and observes them."""
import contextlib
import errno
import pathlib
import socket
import struct

from systemd_hosts import parent, poll
from virtual_ip import Prober

ADDRESS = "10.0.0.100"
MOUNT_POINT, MOUNT_UNIT = (
    "/srv/web-data",
    r"srv-web\x2ddata.mount",
)  # The name must survive each level of quoting.
RUNNER = "moonkeeper-runner@root.service"

CONFIG = """return {{ services = {{
  {{ name = "web", addresses = {{ {{ address = "%s/24", interface = "eth0" }} }},
    units = {{ [[%s]], "nginx.service" }}, check = {{ http = "http://127.0.0.1/" }}, {settings} }},
}} }}""" % (
    ADDRESS,
    MOUNT_UNIT,
)
MOUNT = f"[Mount]\nWhat=tmpfs\nWhere={MOUNT_POINT}\nType=tmpfs\n"
# The open log keeps the mount busy, so unmounting fails unless nginx has stopped first.
NGINX = (
    """worker_processes 1;
pid /run/nginx.pid;
error_log %s/error.log;
events {}
http { access_log off; server { listen 80; return 200; } }
"""
    % MOUNT_POINT
)


def install(host):
    host.write(f"/etc/systemd/system/{MOUNT_UNIT}", MOUNT)
    host.write("/etc/nginx/nginx.conf", NGINX)
    host.sh("systemctl daemon-reload")


def deploy(hosts, settings=""):
    hosts.deploy("service", "bundled:service", CONFIG.format(settings=settings))


def find_processes(host, kinds):
    """Returns the PIDs of the selected kinds, parents first."""
    ours, runners = host.processes("moonkeeper.service"), host.processes(RUNNER)
    guardian = [pid for pid in ours if parent(pid) == host.init_pid]
    node = [pid for pid in ours if parent(pid) in guardian]
    runner = [pid for pid in runners if parent(pid) == host.init_pid]
    by_kind = {
        "guardian": guardian,
        "node": node,
        "proxies": sorted(set(ours) - {*guardian, *node}),
        "runner": runner,
        "supervisors": sorted(set(runners) - set(runner)),
    }
    return [pid for kind in kinds for pid in by_kind[kind]]


def is_mounted(host):
    with contextlib.suppress(OSError):  # The host is down.
        return f" {MOUNT_POINT} " in pathlib.Path(f"/proc/{host.init_pid}/mounts").read_text()
    return False


def find_holder(hosts):
    """Returns the host that serves requests on the address, or None."""
    for x in hosts.nodes:
        if (
            x.is_up()
            and x.processes("nginx.service")
            and x.succeeds(
                f"ip -o address show to {ADDRESS} | grep . && curl -sf -m 1 http://{ADDRESS}/"
            )
        ):
            return x
    return None


def wait_ready(hosts, after_fault=False):
    """Waits until one node runs the service and the others could take over. Returns the first.
    Only after a fault may the service have failed on the others."""

    def states():
        return [
            singleton["state"].replace("failing", "standby") if after_fault else singleton["state"]
            for x in hosts.nodes
            for app in (x.status() or {}).get("apps", [])
            for singleton in app.get("singletons", [])
        ]

    poll(lambda: sorted(states()) == ["running", "standby", "standby"], "a holder and two standbys")
    return poll(lambda: find_holder(hosts), "nginx to serve requests")


def wait_moved(hosts, previous):
    return poll(
        lambda: (holder := find_holder(hosts)) is not previous and holder,
        f"nginx to leave {previous.name}",
    )


class PortProber(Prober):
    """Determines which addresses accept a connection on port 80 within one interval."""

    def __init__(self, addresses):
        super().__init__(addresses)
        self.pending = []

    def __exit__(self, *error):
        self.stopping.set()
        self.join()
        self.receive()

    def send(self, address, number):
        client = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        client.setsockopt(
            socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
        )  # Avoids TIME_WAIT.
        client.connect_ex((address, 80))
        self.pending.append((client, address, number))

    def receive(self):
        for client, address, number in self.pending:
            with client:
                if client.connect_ex((address, 80)) in (0, errno.EISCONN):
                    self.requests[address][number][1].add(address)
        self.pending.clear()

    def count_overlaps(self, addresses):
        """Returns the number of intervals in which several of the addresses accepted a connection."""
        rounds = zip(*(self.requests[address] for address in addresses))
        return sum(
            1 for requests in rounds if sum(len(responders) for _, responders in requests) > 1
        )
