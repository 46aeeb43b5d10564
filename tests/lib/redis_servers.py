"""Redis servers on simulated hosts, and the failover example that manages them."""
import os
import pathlib
import socket
import subprocess

from hosts import wait_until
from virtual_ip import SECONDS, checked

EXAMPLE = os.path.join(
    os.path.dirname(os.path.abspath(__file__)),
    "..",
    "..",
    "lua",
    "examples",
    "redis",
    "failover.lua",
)
ADDRESS, PORT = "10.0.0.100", 6379


class RedisError(Exception):
    pass


class Connection:
    def __init__(self, host, port, password=None, timeout=2.0):
        self.socket = socket.create_connection((host, port), timeout)
        self.input = self.socket.makefile("rb")
        if password:
            self.call("AUTH", password)

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.input.close()
        self.socket.close()

    def read(self):
        line = self.input.readline().decode()
        if not line or line[0] == "-":
            raise RedisError(line.strip() or "the connection was closed")
        if line[0] in "+:":
            return line[1:-2]
        size = int(line[1:])
        if size < 0:
            return None
        return (
            self.input.read(size + 2)[:-2].decode()
            if line[0] == "$"
            else [self.read() for _ in range(size)]
        )

    def call(self, *words):
        self.socket.sendall((" ".join(map(str, words)) + "\r\n").encode())
        return self.read()


def ask(host, port, *words, password=None):
    """Returns the reply to one command, or None if the command fails."""
    try:
        with Connection(host, port, password) as connection:
            return connection.call(*words)
    except (OSError, RedisError):
        return None


class Servers:
    """One process of redis-server on each host. config(host) returns its further settings."""

    def __init__(self, hosts, port, config, password=None, flags=()):
        self.hosts, self.port, self.password, self.flags, self.processes = (
            hosts,
            port,
            password,
            flags,
            {},
        )
        for host in hosts.nodes:
            self.directory(host).mkdir()
            (self.directory(host) / "redis.conf").write_text(
                f"port {port}\nprotected-mode no\ndir {self.directory(host)}\nlogfile log\n{config(host)}\n"
                + (f"requirepass {password}\nmasterauth {password}\n" if password else "")
            )
        self.start_missing()

    def directory(self, host):
        return pathlib.Path(self.hosts.directory, host.name, f"redis-{self.port}")

    def start_missing(self):
        for host in self.hosts.nodes:
            if host not in self.processes or self.processes[host].poll() is not None:
                self.processes[host] = subprocess.Popen(
                    host.command(["redis-server", self.directory(host) / "redis.conf", *self.flags])
                )

    def kill(self, host):
        self.processes[host].kill()
        self.processes[host].wait()

    def __enter__(self):
        return self

    def __exit__(self, *error):
        for host in self.processes:
            self.kill(host)

    def role(self, host):
        return ask(host.host, self.port, "ROLE", password=self.password) or [None]

    def find_primary(self, among=None):
        """Returns the only primary if all other servers replicate from it, and otherwise None."""
        roles = {host: self.role(host) for host in among or self.hosts.nodes}
        for primary, role in roles.items():
            others = [other[:4] for host, other in roles.items() if host is not primary]
            if role[0] == "master" and all(
                other == ["slave", primary.host, str(self.port), "connected"] for other in others
            ):
                return primary
        return None

    def wait_primary(self, among=None):
        return wait_until(
            lambda: self.find_primary(among), SECONDS, f"one primary on port {self.port}"
        )


COMMON = 'save ""\nrepl-diskless-sync-delay 0\n'


def start_example(hosts, password=None):
    """Starts the servers and deploys the example as its guide describes. Returns the servers."""
    servers = Servers(hosts, PORT, lambda host: COMMON + "replicaof 127.0.0.1 0", password)
    config = pathlib.Path(hosts.directory, "redis.lua")
    config.write_text(
        f'return {{ address = "{ADDRESS}/24", interface = "eth0", '
        + (f'password = "{password}" }}' if password else "}")
    )
    checked(
        hosts.nodes[0].moonkeeper(
            "apps", "deploy", "redis", EXAMPLE, "--config", str(config), "--trial", "1s"
        )
    )
    return servers
