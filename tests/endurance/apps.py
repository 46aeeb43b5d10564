"""The hosts and apps of the endurance test, and the command line of an administrator outside the cluster."""
import collections
import os
import pathlib
import shutil
import subprocess

import web_service
from command import BINARY
from hosts import CLIENT

HERE = pathlib.Path(__file__).resolve().parent
VIP = "10.0.0.101"
ADDRESSES = {"virtual IP": VIP, "service address": web_service.ADDRESS}
RECEIVER = "10.0.0.254", 8080
RECORDS = "/srv/records"  # the directory of record.sh, which all hosts share
BACKUPS = "backups"  # a subdirectory of RECORDS
ACCOUNT = "batch"
RUNNERS = [f"moonkeeper-runner@{account}.service" for account in ("root", ACCOUNT)]
UNITS = ["moonkeeper.service", *RUNNERS]

Job = collections.namedtuple("Job", "seconds account settings")
# Without this setting, one lost run is an error until the next run of its job has succeeded. For a long job,
# that would delay the next fault by up to two minutes, and hide any outage that `status` fails to report.
TOLERATE_LOST_RUN = "overdue_ms = 120000"
# A long job outlasts its lease, so it overlaps unless an isolated node stops it.
JOBS = {
    "short": Job(1, "moonkeeper", ""),
    "long": Job(50, "moonkeeper", TOLERATE_LOST_RUN),
    "batch-short": Job(1, ACCOUNT, f'user = "{ACCOUNT}", spread = true'),
    "batch-long": Job(50, ACCOUNT, f'user = "{ACCOUNT}", spread = true, {TOLERATE_LOST_RUN}'),
}
SOURCES = {
    "etcd": "bundled:etcd",
    "cron": "bundled:cron",
    "vip": "bundled:vip",
    "service": "bundled:service",
    "backup": "bundled:backup",
    "subscriber": str(HERE / "subscriber.lua"),
}
DEFECTS = ["task_error", "leader_error", "endless_loop"]  # implemented in subscriber.lua


def mount_directories(hosts, directory):
    """Gives the hosts their shared directory, and puts the nodes' data on a real disk. Call it before they boot."""
    (directory / "records" / BACKUPS).mkdir(parents=True)
    (directory / "records" / BACKUPS).chmod(0o777)
    for host in hosts.nodes:
        (directory / host.name).mkdir()
        host.mount(directory / host.name, "/var/lib/moonkeeper")
        host.mount(directory / "records", RECORDS)


def prepare_host(host):
    """Installs what the apps need on a host that has the package."""
    host.write("/opt/record", (HERE / "record.sh").read_text(), mode="755")
    host.write(
        "/etc/systemd/system/moonkeeper.service.d/records.conf",
        f"[Service]\nReadWritePaths={RECORDS}\n",
    )
    host.write(
        "/etc/systemd/system/nginx.service.d/record.conf",
        f"[Service]\nExecStart=\nExecStart=/opt/record {RECORDS}/nginx /usr/sbin/nginx\n",
    )
    host.sh(
        "cp /usr/share/doc/moonkeeper/conf/systemd/vip.conf /etc/systemd/system/moonkeeper.service.d"
    )
    web_service.install(host)
    host.sh(
        f"""useradd --create-home {ACCOUNT}
        systemctl enable --now moonkeeper-runner@root.socket moonkeeper-runner@{ACCOUNT}.socket
        systemctl restart moonkeeper"""
    )


class Administrator:
    """Runs commands over TLS with a token."""

    def __init__(self, hosts):
        self.hosts, self.generations = hosts, collections.Counter()
        self.binary = shutil.copy(BINARY, hosts.directory)  # A build must not disturb a long run.
        self.token = hosts.nodes[0].sh("moonkeeper users add endurance --admin")

    def run(self, *arguments):
        endpoints = ",".join(f"{host.host}:{CLIENT}" for host in self.hosts.nodes)
        return subprocess.run(
            [self.binary, *arguments, "-e", endpoints],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=300,
            check=False,
            env={**os.environ, "MOONKEEPER_TOKEN": self.token},
        )

    def next_config(self, name, defect):
        """Returns a configuration file that differs from the app's previous one."""
        self.generations[name] += 1
        generation = self.generations[name]
        prefer = f'prefer = {{ "n{generation % 3 + 1}" }}'
        if name == "service":
            return web_service.CONFIG.format(settings=prefer)
        jobs = ", ".join(
            f'{{ name = "{job}", schedule = "* * * * *", env = {{ GENERATION = "{generation}" }}, '
            f'argv = {{ "/opt/record", "{RECORDS}/{job}", "sleep", "{seconds}" }}, {settings} }}'
            for job, (seconds, _, settings) in JOBS.items()
        )
        return (
            "return { %s }"
            % {
                "etcd": f"progress_interval_ms = {5000 + generation}",
                "cron": f"jobs = {{ {jobs} }}",
                "vip": f'addresses = {{ {{ address = "{VIP}/24", interface = "eth0", {prefer} }} }}',
                # BackupObserver reads the files, so `keep` must not delete them.
                "backup": f'directory = "{RECORDS}/{BACKUPS}", schedule = "* * * * *", keep = {10000 + generation}',
                "subscriber": f'url = "http://{RECEIVER[0]}:{RECEIVER[1]}/", generation = {generation}, defect = "{defect}"',
            }[name]
        )

    def deploy(self, name, *flags, defect="none"):
        """Deploys a new version and returns the CompletedProcess."""
        path = pathlib.Path(self.hosts.directory, name + ".lua")
        path.write_text(self.next_config(name, defect))
        return self.run("apps", "deploy", name, SOURCES[name], "--config", str(path), *flags)
