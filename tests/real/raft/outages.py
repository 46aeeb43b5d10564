#!/usr/bin/env python3
"""Tests the recovery from network outages in which a switch drops all frames. The simulator has neither
TCP's backoff nor ARP. Requires root."""
import os
import pathlib
import signal
import subprocess
import sys
import time
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from command import BINARY, main  # noqa: E402
from hosts import Hosts, in_namespaces, wait_until  # noqa: E402
from msgpack_rpc import Client  # noqa: E402
from scheduling import serial, suite  # noqa: E402
from virtual_ip import SECONDS, checked, create_cluster, deploy  # noqa: E402

ROUNDS = 3  # Each outage meets the timers in another phase.
RECOVERY_SECONDS = 0.5 + 1.1 * 1.2  # See src/script/outage.h.
OBSERVATION_SECONDS = 4  # time after an outage within which interrupted work would show
ADDRESS = "10.0.0.100"


def is_sleeping(pid):
    return "(sleeping)" in pathlib.Path(f"/proc/{pid}/status").read_text()


def drop_frames(hosts, seconds, expires_arp=False):
    """Drops all frames between the hosts for a time. Their links stay up."""
    # One process makes both changes, because starting a second one would lengthen the outage.
    with subprocess.Popen(["bridge", "-batch", "-"], stdin=subprocess.PIPE, text=True) as bridge:

        def set_isolated(state):
            bridge.stdin.writelines(
                f"link set dev {x.link} isolated {state}\n" for x in hosts.nodes
            )
            bridge.stdin.flush()

        # The outage must not be shortened by the start of the process either.
        wait_until(lambda: is_sleeping(bridge.pid), SECONDS, "bridge to wait for commands")
        set_isolated("on")
        end = time.monotonic() + seconds
        if expires_arp:
            for host in hosts.nodes:
                checked(host.run(["ip", "neighbor", "flush", "all"]))
        time.sleep(max(0, end - time.monotonic()))
        set_isolated("off")
    assert bridge.returncode == 0


def time_commits(hosts):
    """Submits a write to every node, and returns the seconds until all have been committed."""
    start = time.monotonic()
    clients = [Client(host.address()) for host in hosts.nodes]
    requests = [x.send("propose", "kv", "set", {"key": "k", "value": 1}) for x in clients]
    for client, request in zip(clients, requests):
        client.wait(request)
        client.close()
    return time.monotonic() - start


def count_in_logs(hosts, text):
    return sum(host.log_text().count(text) for host in hosts.nodes)


def start_vip(hosts):
    deploy(hosts, f'{{ address = "{ADDRESS}/24", interface = "eth0" }}', trial="0")
    # The kernel can remove an address whose lifetime has ended without the holder losing its lease.
    changes = pathlib.Path(hosts.directory, "addresses.log")
    with changes.open("a") as output:
        for host in hosts.nodes:
            subprocess.run(
                host.command(["setsid", "--fork", "ip", "-4", "monitor", "address"]),
                stdout=output,
                check=True,
            )

    def identify():
        holders = [x.name for x in hosts.nodes if ADDRESS in checked(x.run(["ip", "address"]))]
        return (holders, changes.read_text().count("Deleted")) if holders else None

    return identify


def start_default_leases(hosts):
    """Runs a program as a worker, as a cron run, and under `moonkeeper lock`."""
    first, second, _ = hosts.nodes
    pids = pathlib.Path(hosts.directory, "pids")
    pids.touch()
    script = f"echo $$ >>{pids}; exec sleep 999"
    entry = f'name = "a", argv = {{ "sh", "-c", "{script}" }}'
    settings = {
        "worker": f"workers = {{ {{ {entry} }} }}",
        "cron": f'finish_ms = 0, jobs = {{ {{ {entry}, schedule = "0 0 29 2 *" }} }}',
    }
    for app, text in settings.items():
        path = pathlib.Path(hosts.directory, f"{app}.lua")
        path.write_text(f"return {{ {text} }}")
        checked(first.moonkeeper("apps", "deploy", app, f"bundled:{app}", "-c", path, "--trial=0"))
    checked(first.moonkeeper("cron", "run", "a"))
    lock = ["setsid", "--fork", BINARY, "lock", "a", "--", "sh", "-c", script]
    subprocess.run(second.command(lock), check=True)

    def identify():
        running = [pid for pid in pids.read_text().split() if os.path.exists(f"/proc/{pid}")]
        return running if len(running) == 3 else None

    return identify


# The work, the outage in seconds that it must survive, and a function that starts it. That function returns
# another, whose result identifies the running instance and is None if there is no instance.
WORK = [
    ("vip", 2, start_vip),
    ("default leases", 10, start_default_leases),
]


@serial
@suite("long")
class Outages(unittest.TestCase):
    def test_work_survives(self):
        for name, seconds, start in WORK:
            with self.subTest(name), Hosts(BINARY) as hosts:
                create_cluster(hosts)
                identify = start(hosts)
                instance = wait_until(identify, SECONDS, "the work to start")
                for _ in range(ROUNDS):
                    drop_frames(hosts, seconds)
                    time.sleep(OBSERVATION_SECONDS)
                    self.assertEqual(identify(), instance)

    def test_commits_resume_in_time(self):
        with Hosts(BINARY) as hosts:
            create_cluster(hosts)
            for seconds, expires_arp in (2, False), (3, False), (5, False), (10, False), (7, True):
                with self.subTest(seconds=seconds, expires_arp=expires_arp):
                    hosts.wait_settled(SECONDS)
                    drop_frames(hosts, seconds, expires_arp)
                    self.assertLess(time_commits(hosts), RECOVERY_SECONDS)

    def test_distant_hosts_recover_before_tcp_retransmits(self):
        with Hosts(BINARY) as hosts:
            hosts.route_through_delay(hosts.nodes)
            with hosts.round_trip(100):
                create_cluster(hosts)
                leader = hosts.wait_leader()
                with hosts.drop_packets(leader, hosts.others(leader)[0]):
                    time.sleep(2)
                wait_until(lambda: count_in_logs(hosts, "packets were lost"), 5, "a new connection")
                hosts.wait_settled(SECONDS)

    def test_paused_peer_keeps_its_connections(self):
        with Hosts(BINARY) as hosts:
            create_cluster(hosts)
            losses = count_in_logs(hosts, "link to peer lost")
            pid = hosts.others(hosts.wait_leader())[0].node_pid()
            os.kill(pid, signal.SIGSTOP)
            time.sleep(2)
            os.kill(pid, signal.SIGCONT)
            hosts.wait_settled(SECONDS)
            self.assertEqual(count_in_logs(hosts, "link to peer lost"), losses)


if __name__ == "__main__":
    in_namespaces()
    main()
