#!/usr/bin/env python3
"""Compares bundled:worker and bundled:cron with Nomad. Requires root and micromamba.

    ./do bench nomad [--systems moonkeeper default tuned] [--only MEASUREMENT...]

Three hosts in network namespaces keep nine programs running. Each Nomad agent is both a server and
a client, and uses the raw_exec driver. Every measurement starts a new cluster."""
import argparse
import collections
import contextlib
import http.client
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import time

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from command import BINARY  # noqa: E402
from conda_forge import find_program  # noqa: E402
from hosts import Hosts, in_namespaces, network_of, wait_until  # noqa: E402
from virtual_ip import checked, create_cluster, process_tree  # noqa: E402

# The argument identifies a program in /proc.
PROGRAMS = {f"w{i}": ["/bin/sleep", str(90000 + i)] for i in range(9)}
EVERY_MINUTE, SCHEDULED_RUNS = "* * * * *", 3
SETTLE_SECONDS, PARTITION_SECONDS, RESTART_SECONDS, TIMEOUT_SECONDS = 20, 60, 30, 420
POLL_SECONDS = 0.1


def to_lua(strings):
    return "{ " + ", ".join(map(json.dumps, strings)) + " }"


class Moonkeeper:
    def __init__(self, hosts):
        self.hosts = hosts
        create_cluster(hosts)

    def find_leader(self):
        return self.hosts.wait_leader()

    def deploy(self, app, settings):
        path = pathlib.Path(self.hosts.directory, f"{app}.lua")
        path.write_text(f"return {{ {settings} }}")
        options = "--config", str(path), "--trial", "0"
        checked(self.hosts.nodes[0].moonkeeper("apps", "deploy", app, f"bundled:{app}", *options))

    def start_programs(self):
        workers = ", ".join(
            f'{{ name = "{name}", argv = {to_lua(argv)} }}' for name, argv in PROGRAMS.items()
        )
        self.deploy("worker", f"workers = {{ {workers} }}")

    def schedule(self, argv):
        job = f'{{ name = "tick", schedule = "{EVERY_MINUTE}", argv = {to_lua(argv)} }}'
        self.deploy("cron", f"jobs = {{ {job} }}")

    def crash_and_restart(self, host):
        host.kill()  # The guardian restarts the node.


def find_nomad():
    return find_program("nomad", "nomad=1.11")


class Nomad:
    PORT = 4646
    AGENT_SETTINGS, SERVER_SETTINGS, GROUP_SETTINGS = "", "", {}

    def __init__(self, hosts):
        self.hosts = hosts
        # The agents run as nobody, which keeps them from changing the cgroups of the real host.
        # That account may have no access to the source tree.
        self.program = shutil.copy(find_nomad(), hosts.directory)
        for host in hosts.nodes:
            shutil.chown(host.data, "nobody")
            self.configure(host)
            self.start_agent(host)
        wait_until(self.is_ready, TIMEOUT_SECONDS, "Nomad")

    def configure(self, host):
        pathlib.Path(host.etc, "nomad.hcl").write_text(
            f"""
            data_dir = "{host.data}/nomad"
            bind_addr = "{host.host}"
            disable_update_check = true
            {self.AGENT_SETTINGS}
            consul {{
              auto_advertise = false
              server_auto_join = false
              client_auto_join = false
            }}
            server {{
              enabled = true
              bootstrap_expect = {len(self.hosts.nodes)}
              server_join {{
                retry_join = {json.dumps([other.host for other in self.hosts.others(host)])}
                retry_interval = "2s"
              }}
              default_scheduler_config {{ scheduler_algorithm = "spread" }}
              {self.SERVER_SETTINGS}
            }}
            client {{
              enabled = true
              network_interface = "eth0"
              cpu_total_compute = 4000
              options = {{
                "driver.allowlist" = "raw_exec"
                "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean,consul,vault"
              }}
            }}
            plugin "raw_exec" {{ config {{ enabled = true }} }}
            """
        )

    def start_agent(self, host):
        as_nobody = "setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"
        argv = *as_nobody, self.program, "agent", "-config", f"{host.etc}/nomad.hcl"
        env = {"PATH": os.environ["PATH"], "HOME": host.data, "TMPDIR": host.data}
        with open(host.log, "ab") as log:
            host.process = subprocess.Popen(host.command(argv), stdout=log, stderr=log, env=env)

    def request(self, path, body=None):
        connection = http.client.HTTPConnection(self.hosts.nodes[0].host, self.PORT, timeout=30)
        with contextlib.closing(connection):
            connection.request("POST" if body else "GET", f"/v1/{path}", body and json.dumps(body))
            response = connection.getresponse()
            if response.status != 200:
                raise OSError(f"{path}: {response.read()}")
            return json.load(response)

    def is_ready(self):
        try:
            states = [node["Status"] for node in self.request("nodes")]
        except OSError:
            return False
        return states.count("ready") == len(self.hosts.nodes)

    def find_leader(self):
        address = self.request("status/leader").partition(":")[0]
        return next(host for host in self.hosts.nodes if host.host == address)

    def submit(self, name, argv, **settings):
        config = {"command": argv[0], "args": argv[1:]}
        task = {"Name": name, "Driver": "raw_exec", "Config": config}
        group = {"Name": name, "Tasks": [task], **self.GROUP_SETTINGS}
        self.request("jobs", {"Job": {"ID": name, "TaskGroups": [group], **settings}})

    def start_programs(self):
        for name, argv in PROGRAMS.items():
            self.submit(name, argv)
            wait_until(lambda: list_instances()[name], TIMEOUT_SECONDS, name)

    def schedule(self, argv):
        periodic = {"Enabled": True, "SpecType": "cron", "Spec": EVERY_MINUTE}
        self.submit("tick", argv, Type="batch", Periodic=periodic)

    def crash_and_restart(self, host):
        host.process.kill()
        host.process.wait()
        self.start_agent(host)


class TunedNomad(Nomad):
    """Notices a failed host sooner, and stops the programs of a host that is cut off."""

    # Otherwise, a healthy client can wait so long for a failed server that it stops its programs.
    AGENT_SETTINGS = 'rpc { keep_alive_interval = "2s"\nconnection_write_timeout = "3s" }'
    SERVER_SETTINGS = 'min_heartbeat_ttl = "2s"\nfailover_heartbeat_ttl = "15s"'
    GROUP_SETTINGS = {"Disconnect": {"StopOnClientAfter": 15 * 10**9}}


def list_instances():
    """Returns the PIDs of each program, by name."""
    pids = collections.defaultdict(list)
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            pids[pathlib.Path(f"/proc/{pid}/cmdline").read_text()].append(int(pid))
    return {name: pids["\0".join(argv) + "\0"] for name, argv in PROGRAMS.items()}


def list_pids():
    return {pid for pids in list_instances().values() for pid in pids}


def is_each_running_once():
    return all(len(pids) == 1 for pids in list_instances().values())


def find_follower(system):
    return system.hosts.others(system.find_leader())[0]


def observe(host, inject_fault, min_seconds=0):
    """Describes the effect of a fault, once min_seconds have passed and every program is running."""
    before = list_pids()
    local_count = sum(network_of(pid) == network_of(host.holder.pid) for pid in before)
    assert local_count > 0, f"{host.name} runs no program"
    absent, duplicated = collections.Counter(), collections.Counter()
    start = previous = time.monotonic()
    inject_fault()
    while True:
        time.sleep(POLL_SECONDS)
        instances, now = list_instances(), time.monotonic()
        for name, pids in instances.items():
            absent[name] += (now - previous) * (len(pids) == 0)
            duplicated[name] += (now - previous) * (len(pids) > 1)
        previous = now
        if now - start >= min_seconds and all(instances.values()):
            break
        if now - start > TIMEOUT_SECONDS:
            return f"a program was not replaced within {TIMEOUT_SECONDS} s"
    return (
        f"{max(absent.values()):.1f} s on no host, {max(duplicated.values()):.1f} s on two hosts; "
        f"{len(before - list_pids())} programs have ended, and the host ran {local_count}"
    )


def measure_memory(system):
    hosts = system.hosts.nodes
    total_kib = 0
    for pid in {pid for host in hosts for pid in process_tree(host.process.pid)} - list_pids():
        rollup = pathlib.Path(f"/proc/{pid}/smaps_rollup").read_text()
        total_kib += int(re.search(r"Pss_Anon: +(\d+)", rollup)[1])
    return f"{total_kib / 1024 / len(hosts):.1f} MiB of anonymous memory per host"


def measure_restart(system):
    host = find_follower(system)
    return observe(host, lambda: system.crash_and_restart(host), RESTART_SECONDS)


def measure_follower_failure(system):
    host = find_follower(system)
    return observe(host, host.crash)


def measure_leader_failure(system):
    host = system.find_leader()
    return observe(host, host.crash)


def measure_partition(system):
    host = find_follower(system)
    return observe(host, host.cut, PARTITION_SECONDS)


def measure_lateness(system):
    path = pathlib.Path(system.hosts.directory, "starts")
    path.touch()
    path.chmod(0o666)
    system.schedule(["/bin/sh", "-c", f"date +%S.%N >> {path}"])
    wait_until(lambda: path.read_text().count("\n") >= SCHEDULED_RUNS, TIMEOUT_SECONDS, "the runs")
    return ", ".join(f"{float(seconds) * 1000:.0f} ms" for seconds in path.read_text().split())


SYSTEMS = {"moonkeeper": Moonkeeper, "default": Nomad, "tuned": TunedNomad}
MEASUREMENTS = {
    "memory": measure_memory,
    "restart": measure_restart,
    "follower": measure_follower_failure,
    "leader": measure_leader_failure,
    "partition": measure_partition,
    "lateness": measure_lateness,
}


def run_trial(start_system, measure):
    with Hosts(BINARY) as hosts:
        os.chmod(hosts.directory, 0o755)
        system = start_system(hosts)
        system.start_programs()
        wait_until(is_each_running_once, TIMEOUT_SECONDS, "the programs")
        time.sleep(SETTLE_SECONDS)
        return measure(system)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--only", nargs="+", choices=MEASUREMENTS, default=list(MEASUREMENTS))
    options = parser.parse_args(sys.argv[2:])
    find_nomad()  # The installation needs the network, which the namespaces lack.
    in_namespaces()
    for measurement in options.only:
        for system in options.systems:
            result = run_trial(SYSTEMS[system], MEASUREMENTS[measurement])
            print(f"{measurement:10} {system:11} {result}", flush=True)


if __name__ == "__main__":
    main()
