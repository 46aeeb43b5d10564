"""The apps of the endurance test, and the command line of an administrator outside the cluster."""
import collections
import os
import pathlib
import subprocess

from hosts import CLIENT
from virtual_ip import checked

HERE = pathlib.Path(__file__).resolve().parent
VIP = "10.0.0.100"
RECEIVER = "10.0.0.254", 8080
# Seconds per run. The long job outlasts its lease, so it overlaps unless an isolated node stops it.
JOBS = {"short": 1, "long": 50}
SOURCES = {"etcd": "bundled:etcd", "cron": "bundled:cron", "vip": "bundled:vip",
           "subscriber": str(HERE / "subscriber.lua")}
DEFECTS = ["task_error", "leader_error", "endless_loop"]  # implemented in subscriber.lua


class Administrator:
    """Runs commands over TLS with a token."""

    def __init__(self, hosts):
        self.hosts, self.generations = hosts, collections.Counter()
        self.token = checked(hosts.nodes[0].moonkeeper("users", "add", "endurance", "--admin")).strip()

    def run(self, *arguments):
        endpoints = ",".join(f"{host.host}:{CLIENT}" for host in self.hosts.nodes)
        return subprocess.run([self.hosts.binary, *arguments, "-e", endpoints], stdin=subprocess.DEVNULL,
                              capture_output=True, text=True, timeout=300, check=False,
                              env={**os.environ, "MOONKEEPER_TOKEN": self.token})

    def next_config(self, name, defect):
        """Returns the fields of a configuration that differs from the app's previous one."""
        self.generations[name] += 1
        generation = self.generations[name]
        jobs = ", ".join(f'{{ name = "{job}", schedule = "* * * * *", env = {{ GENERATION = "{generation}" }}, '
                         f'argv = {{ "sh", "{HERE}/job.sh", "{self.hosts.directory}", "{seconds}" }} }}'
                         for job, seconds in JOBS.items())
        return {
            "etcd": f"progress_interval_ms = {5000 + generation}",
            "cron": f"jobs = {{ {jobs} }}",
            "vip": f'addresses = {{ {{ address = "{VIP}/24", interface = "eth0", '
                   f'prefer = {{ "n{generation % 3 + 1}" }} }} }}',
            "subscriber": f'url = "http://{RECEIVER[0]}:{RECEIVER[1]}/", generation = {generation}, defect = "{defect}"',
        }[name]

    def deploy(self, name, *flags, defect="none"):
        """Deploys a new version and returns the CompletedProcess."""
        path = pathlib.Path(self.hosts.directory, name + ".lua")
        path.write_text(f"return {{ {self.next_config(name, defect)} }}\n")
        return self.run("apps", "deploy", name, SOURCES[name], "--config", str(path), *flags)
