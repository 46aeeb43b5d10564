#!/usr/bin/env python3
# Packages: keepalived
"""Compares virtual IP failover with keepalived, as observed by a client. Requires root.

    ./do bench vip [--rounds 3] [--only REGEX] [--verbose]

Three hosts in network namespaces run moonkeeper, keepalived and a service. Each fault is applied to both
daemons at once on the host that has their addresses, which is also the Raft leader. Every 10 ms, the client
sends a datagram to the service, to measure outages, and an ARP request, to count the holders."""
import argparse
import contextlib
import os
import pathlib
import re
import shutil
import signal
import socket
import statistics
import struct
import subprocess
import sys
import time

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from command import BINARY  # noqa: E402
from hosts import Hosts, in_namespaces, wait_until  # noqa: E402
from virtual_ip import (
    SECONDS,
    ArpProber,
    Prober,
    checked,
    create_cluster,
    deploy,
    kill_together,  # noqa: E402
    process_tree,
    receive_all,
    send_signal,
)

OURS, NONEXCLUSIVE = "10.0.0.100", "10.0.0.103"
KEEPALIVED = {"10.0.0.101": 1, "10.0.0.102": 0.1}  # advertisement interval in seconds, by address
KEEPALIVED_DEFAULT = "10.0.0.101"
ADDRESSES = [OURS, NONEXCLUSIVE, *KEEPALIVED]
PORT = 8080
LATE_SECONDS = 0.1  # A later reply was queued during an outage, so it does not count.
TARGET_SECONDS = 0.2
HOST_FAILURE_RATIO = (
    1.2  # limit of the outage with `exclusive = false`, relative to keepalived's defaults
)

# Echoes datagrams and answers the health check.
SERVICE = f"""
import select, socket
echo, web = socket.socket(type=socket.SOCK_DGRAM), socket.create_server(("", {PORT}))
echo.bind(("", {PORT}))
while True:
    if echo in select.select([echo, web], [], [])[0]:
        echo.sendto(*echo.recvfrom(64))
    else:
        with web.accept()[0] as connection:
            if connection.recv(4096):
                connection.sendall(b"HTTP/1.0 200 OK\\r\\n\\r\\n")
"""

KEEPALIVED_CHECK = f"""
global_defs {{
    script_user root
    vrrp_version 3
}}
vrrp_script service {{
    script "/bin/bash -c ': < /dev/tcp/127.0.0.1/{PORT}'"
    interval 1
    rise 2
    fall 2
}}
"""

KEEPALIVED_INSTANCE = """
vrrp_instance vip{id} {{
    interface eth0
    virtual_router_id {id}
    priority {priority}
    advert_int {interval}
    unicast_src_ip {source}
    unicast_peer {{
        {peers}
    }}
    virtual_ipaddress {{
        {address}/24
    }}
    track_script {{
        service
    }}
}}
"""


class ServiceProber(Prober):
    """Uses the kernel's neighbor cache, like any client, and therefore depends on gratuitous ARP."""

    def __init__(self):
        super().__init__(ADDRESSES)
        self.socket = socket.socket(type=socket.SOCK_DGRAM)

    def send(self, address, number):
        with contextlib.suppress(OSError):
            self.socket.sendto(
                struct.pack("BI", ADDRESSES.index(address), number),
                socket.MSG_DONTWAIT,
                (address, PORT),
            )

    def receive(self):
        for packet in receive_all(self.socket):
            index, number = struct.unpack("BI", packet)
            requests = self.requests[ADDRESSES[index]]
            if requests[-1][0] - requests[number][0] < LATE_SECONDS:
                requests[number][1].add("service")


class Server:
    """The processes on one host."""

    def __init__(self, hosts, host):
        self.host, self.peers, self.service, self.keepalived = host, hosts.others(host), None, None
        self.files = os.path.join(hosts.directory, host.name, "keepalived")
        instances = (
            KEEPALIVED_INSTANCE.format(
                id=i + 1,
                priority=200 - 50 * hosts.nodes.index(host),
                interval=interval,
                source=host.host,
                peers="\n".join(peer.host for peer in self.peers),
                address=address,
            )
            for i, (address, interval) in enumerate(KEEPALIVED.items())
        )
        pathlib.Path(self.files + ".conf").write_text(KEEPALIVED_CHECK + "".join(instances))

    def spawn(self, *argv):
        with open(self.files + ".log", "ab") as log:
            return subprocess.Popen(self.host.command(argv), stdout=log, stderr=log)

    def start_missing(self):
        if self.service is None or self.service.poll() is not None:
            self.service = self.spawn(sys.executable, "-c", SERVICE)
        if self.keepalived is None or self.keepalived.poll() is not None:
            for suffix in ".pid", ".vrrp.pid":
                pathlib.Path(self.files + suffix).unlink(missing_ok=True)
            self.keepalived = self.spawn(
                "keepalived",
                "--dont-fork",
                "--log-console",
                "--no-syslog",
                "--vrrp",
                "--use-file",
                self.files + ".conf",
                "--pid",
                self.files + ".pid",
                "--vrrp_pid",
                self.files + ".vrrp.pid",
            )
        if self.host.process.poll() is not None:
            self.host.start()

    def parents(self):
        """Returns the PIDs of the guardian and of keepalived's parent process."""
        return [self.host.guardian_pid(), self.keepalived.pid]

    def children(self):
        """Returns the PIDs of the node and of keepalived's VRRP process."""
        return [self.host.node_pid(), process_tree(self.keepalived.pid)[1]]

    def crash(self):
        self.host.crash()
        self.service.wait()
        self.keepalived.wait()
        checked(self.host.run(["ip", "address", "flush", "dev", "eth0", "secondary"]))


# Each fault takes the list of servers, starting with the holder, and returns a function that undoes it, if
# that takes more than starting the missing processes and connecting the hosts.


def signal_fault(number, select):
    def fault(servers):
        pids = select(servers[0])
        send_signal(pids, number)
        return lambda: send_signal(pids, signal.SIGCONT)

    return fault


def both(server):
    return server.parents() + server.children()


def everything(server):
    return [pid for parent in server.parents() for pid in process_tree(parent)]


def kill_fault(select):
    return lambda servers: kill_together(lambda: select(servers[0]))


def partition(servers):
    """Misdirects the frames between the holder and its peers. The client still reaches all hosts."""
    holder = servers[0].host
    pairs = [pair for peer in servers[0].peers for pair in ((holder, peer), (peer, holder))]

    def change_neighbors(action, *options):
        for source, target in pairs:
            checked(source.run(["ip", "neighbor", action, target.host, "dev", "eth0", *options]))

    change_neighbors("replace", "lladdr", "02:00:00:00:00:01")
    return lambda: change_neighbors("delete")


def crash_others(servers):
    for server in servers[1:]:
        server.crash()


# The name, the duration in seconds, and the function of each fault.
FAULTS = [
    ("SIGKILL to node", 5, signal_fault(signal.SIGKILL, Server.children)),
    ("Graceful shutdown", 2, signal_fault(signal.SIGTERM, Server.parents)),
    ("Reload without changes", 2, signal_fault(signal.SIGHUP, Server.parents)),
    ("Service crash", 5, lambda servers: servers[0].service.kill()),
    ("Host failure", 8, lambda servers: servers[0].crash()),
    ("Link failure", 8, lambda servers: servers[0].host.cut()),
    ("Partition from peers only", 8, partition),
    ("SIGKILL to node and guardian", 8, kill_fault(both)),
    ("SIGKILL to all processes", 8, kill_fault(everything)),
    ("SIGSTOP to node", 8, signal_fault(signal.SIGSTOP, Server.children)),
    ("SIGSTOP to node and guardian", 8, signal_fault(signal.SIGSTOP, both)),
    ("SIGSTOP to all processes", 8, signal_fault(signal.SIGSTOP, everything)),
    ("Both other hosts down", 8, crash_others),
]
FAST_FAULTS = "SIGKILL to node", "Graceful shutdown"


class Experiment:
    def __init__(self, hosts, arp, client):
        self.hosts, self.arp, self.client = hosts, arp, client
        self.servers = [Server(hosts, host) for host in hosts.nodes]

    def is_steady(self):
        """Returns true if only the first host has had the addresses and has served them for a while."""
        since, expected = time.monotonic() - 1.5, {self.hosts.nodes[0].name}
        return not any(
            self.arp.periods(address, lambda responders: responders != expected, since)
            or not self.client.responders(address)
            for address in ADDRESSES
        )

    def recover(self):
        for server in self.servers:
            server.host.heal()
            server.start_missing()
        first = self.hosts.nodes[0]
        wait_until(
            lambda: self.hosts.wait_settled(SECONDS) is first
            or first.moonkeeper("transfer", first.name).returncode == 0,
            SECONDS,
            "the leadership transfer",
        )
        time.sleep(1.5)  # Restarted nodes need two checks to become candidates.
        wait_until(lambda: time.sleep(0.1) or self.is_steady(), SECONDS, "the addresses to return")

    def run_trial(self, seconds, fault):
        """Returns, by address, the longest outage during the fault and the total time with two holders,
        which includes the recovery."""
        start = time.monotonic()
        undo = fault(self.servers)
        time.sleep(seconds)
        end = time.monotonic()
        if undo:
            undo()
        self.recover()
        return {
            address: (
                max(
                    self.client.periods(address, lambda replies: not replies, start, end), default=0
                ),
                self.arp.duplicated_seconds(address, start),
            )
            for address in ADDRESSES
        }


def print_row(*cells):
    print("| " + " | ".join(cells) + " |", flush=True)


def measure(experiment, faults, rounds, is_verbose):
    """Prints the results as a table and returns the list of missed targets."""
    print("Median seconds of outage / median seconds with two holders\n")
    print_row(
        "Fault",
        "moonkeeper",
        "`exclusive = false`",
        *(f"keepalived, {interval} s" for interval in KEEPALIVED.values()),
    )
    print_row("---", *["---:"] * len(ADDRESSES))
    missed, all_trials = [], []
    for name, seconds, fault in faults:
        trials = [experiment.run_trial(seconds, fault) for _ in range(rounds)]
        medians = {
            address: [statistics.median(trial[address][i] for trial in trials) for i in (0, 1)]
            for address in ADDRESSES
        }
        print_row(name, *("{:.2f} / {:.2f}".format(*medians[address]) for address in ADDRESSES))
        if is_verbose:
            print_row(
                "  each outage",
                *(
                    " ".join(f"{trial[address][0]:.2f}" for trial in trials)
                    for address in ADDRESSES
                ),
            )
        if any(trial[OURS][1] for trial in trials):
            missed.append(f"{name}: two hosts had the address")
        if name in FAST_FAULTS and medians[OURS][0] >= TARGET_SECONDS:
            missed.append(f"{name}: the outage was not below {TARGET_SECONDS} s")
        outage, reference = medians[NONEXCLUSIVE][0], medians[KEEPALIVED_DEFAULT][0]
        if name == "Host failure" and outage > HOST_FAILURE_RATIO * reference:
            missed.append(
                f"{name}: with exclusive = false, the outage exceeded {HOST_FAILURE_RATIO} times keepalived's"
            )
        if name == "Both other hosts down" and outage > 0:
            missed.append(f"{name}: with exclusive = false, there was an outage")
        all_trials += trials
    print_row(
        "Trials with two holders",
        *(
            f"{sum(trial[address][1] > 0 for trial in all_trials)} of {len(all_trials)}"
            for address in ADDRESSES
        ),
    )
    return missed


def run():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3, help="trials per fault (default: 3)")
    parser.add_argument(
        "--only", default="", metavar="REGEX", help="run only the faults whose names match"
    )
    parser.add_argument(
        "--verbose", action="store_true", help="also print the outage of each trial"
    )
    options = parser.parse_args(sys.argv[2:])
    faults = [fault for fault in FAULTS if re.search(options.only, fault[0])]
    if not faults or options.rounds < 1:
        parser.error("no trials are selected; check --only and --rounds")
    if not shutil.which("keepalived"):
        sys.exit("cannot find keepalived; run ./do bench vip, which installs it")
    in_namespaces()
    with Hosts(BINARY) as hosts, ArpProber(hosts, ADDRESSES) as arp, ServiceProber() as client:
        create_cluster(hosts)
        experiment = Experiment(hosts, arp, client)
        for server in experiment.servers:  # The trial of the deployment requires the check to pass.
            server.start_missing()
        deploy(
            hosts,
            ", ".join(
                f'{{ address = "{address}/24", interface = "eth0", prefer = {{ "n1" }}, exclusive = {exclusive}, '
                f'check = {{ http = "http://127.0.0.1:{PORT}/" }} }}'
                for address, exclusive in ((OURS, "true"), (NONEXCLUSIVE, "false"))
            ),
        )
        experiment.recover()
        missed = measure(experiment, faults, options.rounds, options.verbose)
    sys.exit("\n".join(missed) or 0)


if __name__ == "__main__":
    run()
