"""Deploys bundled:vip on simulated hosts and observes the addresses from another port of the bridge."""
import bisect
import contextlib
import os
import pathlib
import re
import signal
import socket
import struct
import threading
import time

from hosts import ip

SECONDS = 60
INTERVAL = 0.01
ETH_P_ARP = 0x0806
# Each request has one of these sender addresses, which the reply repeats.
SENDERS = [socket.inet_aton(f"10.0.0.{i}") for i in range(200, 232)]


def checked(result):
    assert result.returncode == 0, f"{result.args}: {result.stdout}{result.stderr}"
    return result.stdout


def create_cluster(hosts, settings=""):
    """Creates and starts a cluster with init and join. `settings` is added to each configuration table."""
    first, *others = hosts.nodes
    output = checked(first.moonkeeper("init", "--address", first.host, "--name", first.name))
    token = re.search(r"moonkeeper join (\S+)", output)[1]
    for host in others:
        checked(host.moonkeeper("join", token, "--name", host.name))
    for host in hosts.nodes:
        config = pathlib.Path(host.config)
        config.write_text(config.read_text().replace("return {", "return {" + settings, 1))
    hosts.start()
    hosts.wait_settled(SECONDS, voters=len(hosts.nodes))


def deploy(hosts, addresses, trial="1s"):
    """Deploys bundled:vip. addresses is the contents of the Lua list."""
    path = pathlib.Path(hosts.directory, "vip.lua")
    path.write_text(f"return {{ addresses = {{ {addresses} }} }}")
    checked(
        hosts.nodes[0].moonkeeper(
            "apps", "deploy", "vip", "bundled:vip", "--config", str(path), "--trial", trial
        )
    )


def process_tree(pid):
    """Returns a process and its descendants, parents first."""
    found = [pid]
    for path in pathlib.Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            for child in path.read_text().split():
                found += process_tree(int(child))
    return found


def send_signal(pids, number):
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def kill_together(find_pids):
    """Kills processes so that none of them can react to the exit of another. find_pids() must list parents
    before their children."""
    send_signal(find_pids(), signal.SIGSTOP)
    send_signal(reversed(find_pids()), signal.SIGKILL)


def receive_all(sock):
    with contextlib.suppress(BlockingIOError):
        while True:
            yield sock.recv(2048, socket.MSG_DONTWAIT)


class Prober(threading.Thread):
    """Sends a request for each IPv4 address every INTERVAL. `requests` maps an address to a list of
    (send time, set of responders). Subclasses implement send() and receive()."""

    def __init__(self, addresses):
        super().__init__(daemon=True)
        self.requests, self.stopping = {address: [] for address in addresses}, threading.Event()

    def run(self):
        while not self.stopping.wait(INTERVAL):
            self.receive()
            self.send_requests()

    def send_requests(self):
        for address, requests in self.requests.items():
            requests.append((time.monotonic(), set()))
            self.send(address, len(requests) - 1)

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *error):
        self.stopping.set()
        self.join()
        self.socket.close()

    def responders(self, address):
        """Returns the responders to the last request that has had time to be answered."""
        requests = self.requests[address]
        return requests[-2][1] if len(requests) > 1 else set()

    def periods(self, address, matches, since=0.0, until=float("inf")):
        """Returns the length in seconds of each period in which matches(responders) was true."""
        requests = self.requests[address]
        requests = requests[bisect.bisect_left(requests, since, key=lambda request: request[0]) :]
        lengths, matched = [], False
        for (sent, responders), (next_sent, _) in zip(requests, requests[1:]):
            continues, matched = matched, sent < until and matches(responders)
            if matched:
                lengths.append((lengths.pop() if continues else 0.0) + next_sent - sent)
        return lengths


class ArpProber(Prober):
    """Determines which hosts have an address. It uses an interface of its own, so that the replies do not
    update the neighbor cache of the test."""

    def __init__(self, hosts, addresses):
        super().__init__(addresses)
        ip("link", "add", "probe", "arp", "off", "up", "type", "veth", "peer", "name", "probe-port")
        ip("link", "set", "probe-port", "master", "bridge", "arp", "off", "up")
        self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
        self.socket.bind(("probe", ETH_P_ARP))
        self.mac = self.socket.getsockname()[4]
        self.names = {
            bytes.fromhex(mac_of(host).replace(":", "")): host.name for host in hosts.nodes
        }

    def __exit__(self, *error):
        super().__exit__(*error)
        ip("link", "delete", "probe")

    def send(self, address, number):
        request = struct.pack(
            "!HHBBH6s4s6x4s",
            1,
            0x0800,
            6,
            4,
            1,
            self.mac,
            SENDERS[number % len(SENDERS)],
            socket.inet_aton(address),
        )
        self.socket.sendto(request, ("probe", ETH_P_ARP, 0, 0, b"\xff" * 6))

    def receive(self):
        for packet in receive_all(self.socket):
            operation, mac, address, sender = struct.unpack_from("!6xH6s4s6x4s", packet)
            requests = self.requests.get(socket.inet_ntoa(address))
            if operation == 2 and requests and sender in SENDERS:
                age = (len(requests) - 1 - SENDERS.index(sender)) % len(SENDERS)
                requests[-1 - age][1].add(self.names[mac])

    def duplicated_seconds(self, address, since=0.0):
        """Returns the time during which several hosts answered the same request."""
        return sum(self.periods(address, lambda responders: len(responders) > 1, since))


def mac_of(host):
    return re.search(r"link/ether (\S+)", checked(host.run(["ip", "link", "show", "eth0"])))[1]
