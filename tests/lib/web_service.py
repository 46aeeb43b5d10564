"""Runs nginx, a mount and an address as a group of bundled:service on systemd hosts, and observes them."""
import errno
import pathlib
import socket
import struct

from systemd_hosts import poll
from virtual_ip import Prober

ADDRESS = "10.0.0.100"
MOUNT_POINT, MOUNT_UNIT = "/srv/web-data", r"srv-web\x2ddata.mount"  # The name must survive each level of quoting.
RUNNER = "moonkeeper-runner@root.service"

CONFIG = """return {{ services = {{
  {{ name = "web", addresses = {{ {{ address = "%s/24", interface = "eth0" }} }},
    units = {{ [[%s]], "nginx.service" }}, check = {{ http = "http://127.0.0.1/" }}, {settings} }},
}} }}""" % (ADDRESS, MOUNT_UNIT)
MOUNT = f"[Mount]\nWhat=tmpfs\nWhere={MOUNT_POINT}\nType=tmpfs\n"
# The open log keeps the mount busy, so unmounting fails unless nginx has stopped first.
NGINX = """worker_processes 1;
pid /run/nginx.pid;
error_log %s/error.log;
events {}
http { access_log off; server { listen 80; return 200; } }
""" % MOUNT_POINT


def install(host):
    host.write(f"/etc/systemd/system/{MOUNT_UNIT}", MOUNT)
    host.write("/etc/nginx/nginx.conf", NGINX)
    host.sh("systemctl daemon-reload")


def deploy(hosts, settings=""):
    hosts.deploy("service", "bundled:service", CONFIG.format(settings=settings))


def is_mounted(host):
    return host.is_up() and f" {MOUNT_POINT} " in pathlib.Path(f"/proc/{host.init_pid}/mounts").read_text()


def find_holder(hosts):
    """Returns the host that serves requests on the address, or None."""
    for x in hosts.nodes:
        if x.is_up() and x.processes("nginx.service") and x.succeeds(
                f"ip -o address show to {ADDRESS} | grep . && curl -sf -m 1 http://{ADDRESS}/"):
            return x
    return None


def wait_moved(hosts, previous):
    return poll(lambda: (holder := find_holder(hosts)) is not previous and holder, f"nginx to leave {previous.name}")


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
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # Avoids TIME_WAIT.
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
        return sum(1 for requests in rounds if sum(len(responders) for _, responders in requests) > 1)
