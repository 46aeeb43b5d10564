#!/usr/bin/env python3
"""Emulates the pods of conf/packaging/container/kubernetes.yaml with namespaces, and follows the procedures
in conf/packaging/container/README.md. No container engine is involved. Requires root."""
import datetime
import os
import pathlib
import re
import shlex
import shutil
import signal
import subprocess
import sys
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests" / "lib"))
from command import BINARY, failure, main  # noqa: E402
from hosts import Hosts, in_namespaces, wait_until  # noqa: E402

try:
    import yaml
except ImportError:
    print("skipped: python3-yaml is not installed")
    sys.exit(77)

TIMEOUT = 30
USAGE = 2
OBJECTS = {
    (item["kind"], item["metadata"]["name"]): item
    for item in yaml.safe_load_all((ROOT / "conf/packaging/container/kubernetes.yaml").read_text())
}
SET = OBJECTS["StatefulSet", "moonkeeper"]
POD = SET["spec"]["template"]["spec"]
CONTAINER = POD["containers"][0]
USER, GROUP = POD["securityContext"]["runAsUser"], POD["securityContext"]["fsGroup"]
SERVICE_LINKS = {
    "MOONKEEPER_SERVICE_HOST": "10.96.0.7",
    "MOONKEEPER_SERVICE_PORT": "7117",
    "MOONKEEPER_PORT": "tcp://10.96.0.7:7117",
    "MOONKEEPER_PORT_7117_TCP": "tcp://10.96.0.7:7117",
}


def deadline(minutes):
    return f"{datetime.datetime.now(datetime.timezone.utc) + datetime.timedelta(minutes=minutes):%Y-%m-%dT%H:%M:%SZ}"


class Pod:
    """A pod on an emulated host. `secrets` maps the names of Kubernetes secrets to their contents."""

    def __init__(self, host, ordinal, secrets):
        self.host, self.secrets = host, secrets
        self.name = host.name = f"{SET['metadata']['name']}-{ordinal}"
        self.dns_name = (
            f"{self.name}.{SET['spec']['serviceName']}.{SET['metadata']['namespace']}.svc"
        )
        self.directory = pathlib.Path(host.data).parent
        self.provision_volume()

    def provision_volume(self):
        self.host.wipe_disk()
        os.mkdir(os.path.join(self.host.data, "lost+found"), 0o700)
        os.chown(self.host.data, 0, GROUP)
        os.chmod(self.host.data, 0o2770)

    def environment(self):
        variables = {"PATH": "/run/bin:/usr/bin:/bin", "HOSTNAME": self.name, **SERVICE_LINKS}
        for item in CONTAINER["env"]:
            source = item.get("valueFrom", {})
            if "fieldRef" in source:
                value = {"metadata.name": self.name}[source["fieldRef"]["fieldPath"]]
            elif "secretKeyRef" in source:
                value = self.secrets.get(source["secretKeyRef"]["name"], {}).get(
                    source["secretKeyRef"]["key"]
                )
            else:
                value = re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], item["value"])
            if value is not None:
                variables[item["name"]] = value
        return [f"{name}={value}" for name, value in variables.items()]

    def populate(self, name):
        """Returns the directory of a volume, after updating its files."""
        volume = next((v for v in POD["volumes"] if v["name"] == name), None)
        if volume is None:
            return self.host.data
        directory = self.directory / f"volume-{name}"
        directory.mkdir(exist_ok=True)
        directory.chmod(0o777)
        files, mode = {}, 0o644
        if "configMap" in volume:
            files = OBJECTS["ConfigMap", volume["configMap"]["name"]]["data"]
        elif "secret" in volume:
            files, mode = (
                self.secrets.get(volume["secret"]["secretName"], {}),
                volume["secret"]["defaultMode"],
            )
            for stale in directory.iterdir():
                stale.unlink()
        for key, text in files.items():
            (directory / key).write_text(text)
            os.chown(directory / key, 0, GROUP)
            (directory / key).chmod(mode)
        return directory

    def command(self, arguments):
        """Returns a command that runs moonkeeper as PID 1 of a container."""
        cluster = self.host.cluster
        steps = [
            ["hostname", self.name],
            ["mount", "--bind", f"{cluster.directory}/hosts", "/etc/hosts"],
            ["mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run"],
            ["mkdir", "/run/bin"],
            ["mount", "--bind", f"{cluster.directory}/bin", "/run/bin"],
        ]
        for mount in CONTAINER["volumeMounts"]:
            steps += [
                ["mkdir", "-p", mount["mountPath"]],
                [
                    "mount",
                    "--bind",
                    "-o",
                    "ro" if mount.get("readOnly") else "rw",
                    str(self.populate(mount["name"])),
                    mount["mountPath"],
                ],
            ]
        steps += [
            ["mount", "-o", "remount,bind,ro", "/"],
            [
                "exec",
                "setpriv",
                f"--reuid={USER}",
                f"--regid={GROUP}",
                "--clear-groups",
                "--no-new-privs",
                "--bounding-set=-all",
                "env",
                "-i",
                *self.environment(),
                "moonkeeper",
                *arguments,
            ],
        ]
        return [
            "unshare",
            "--mount",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
            "sh",
            "-ec",
            "\n".join(map(shlex.join, steps)),
        ]

    def run(self, *arguments):
        return self.host.run(self.command(arguments))

    def start(self):
        with open(self.host.log, "wb") as log:
            self.host.process = subprocess.Popen(
                self.host.command(self.command(CONTAINER["args"])), stdout=log, stderr=log
            )

    def stop(self, number=signal.SIGTERM):
        """Sends a signal to PID 1 and returns its exit status."""
        pid = self.host.process.pid
        os.kill(int(pathlib.Path(f"/proc/{pid}/task/{pid}/children").read_text()), number)
        return self.host.process.wait(POD["terminationGracePeriodSeconds"])

    def probe(self, kind):
        """Like the kubelet, offers HTTP/2 and does not verify the certificate."""
        get = CONTAINER[kind]["httpGet"]
        port = next(p["containerPort"] for p in CONTAINER["ports"] if p["name"] == get["port"])
        url = f"{get['scheme'].lower()}://{self.host.host}:{port}{get['path']}"
        return (
            subprocess.run(
                ["curl", "-fsk", "--http2", "--noproxy", "*", "-m", "5", url],
                stdout=subprocess.DEVNULL,
                check=False,
            ).returncode
            == 0
        )


class StatefulSet(unittest.TestCase):
    def setUp(self):
        self.hosts = Hosts(BINARY, SET["spec"]["replicas"])
        self.addCleanup(lambda: self.hosts.__exit__(*failure(self)))
        os.mkdir(f"{self.hosts.directory}/bin")
        shutil.copy(BINARY, f"{self.hosts.directory}/bin/moonkeeper")
        self.secrets = {}
        self.pods = [Pod(host, i, self.secrets) for i, host in enumerate(self.hosts.nodes)]
        self.publish_names()

    def publish_names(self):
        pathlib.Path(self.hosts.directory, "hosts").write_text(
            "".join(f"{pod.host.host} {pod.dns_name} {pod.name}\n" for pod in self.pods)
        )

    def run_in(self, pod, *arguments):
        done = pod.run(*arguments)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        return done.stdout

    def roll_out(self, pods, voters=3):
        for pod in pods:
            pod.start()
        for pod in pods:
            wait_until(
                lambda: (pod.host.status() or {}).get("leader"),
                TIMEOUT,
                f"{pod.name} to know a leader",
            )
            for kind in ("startupProbe", "livenessProbe", "readinessProbe"):
                wait_until(lambda: pod.probe(kind), TIMEOUT, f"the {kind} of {pod.name}")
        self.hosts.wait_settled(among=self.hosts.nodes[:voters], voters=voters)

    def stop(self, pods):
        self.assertEqual([pod.stop() for pod in pods], [0] * len(pods))

    def assert_refused(self, pod, status, message):
        done = pod.run(*CONTAINER["args"])
        self.assertIn(message, done.stderr)
        self.assertEqual(done.returncode, status)

    def assert_data_is_intact(self):
        for pod in self.pods:
            self.assertEqual(self.run_in(pod, "kv", "get", "color", "-o", "simple").strip(), "blue")

    def bootstrap(self):
        self.assert_refused(self.pods[0], USAGE, "bootstrap_until is not set")
        self.secrets["bootstrap"] = {"secret": os.urandom(32).hex(), "until": deadline(30)}
        self.roll_out(self.pods)
        self.run_in(self.pods[0], "kv", "set", "color", "blue")
        self.run_in(self.pods[1], "status")

    def restart_with_new_addresses_and_no_secret(self):
        self.stop(self.pods)
        self.secrets.clear()
        for i, pod in enumerate(self.pods):
            pod.host.host = f"10.0.0.{101 + i}"
            pod.host.run(["ip", "address", "flush", "dev", "eth0"], check=True)
            pod.host.run(["ip", "address", "add", f"{pod.host.host}/24", "dev", "eth0"], check=True)
        self.publish_names()
        self.roll_out(self.pods)

    def replace(self, pod):
        self.stop([pod])
        pod.provision_volume()
        self.assert_refused(pod, USAGE, "members replace")
        self.hosts.wait_offline(pod.host)
        token = re.search(r"mk_.*", self.run_in(self.pods[0], "members", "replace", pod.name))[0]
        self.secrets["join"] = {pod.name: token}
        self.roll_out([pod])
        self.stop([pod])  # A restart must ignore the used token.
        self.roll_out([pod])

    def lose_all_volumes(self):
        first, second, third = self.pods
        self.stop([third])
        third.provision_volume()
        self.assert_refused(third, 1, "used up")
        self.stop([first, second])
        self.secrets["bootstrap"] = {"secret": os.urandom(32).hex(), "until": deadline(-1)}
        for pod in (first, second):
            pod.provision_volume()
            self.assert_refused(pod, USAGE, "bootstrap_until has passed")
        for number in (signal.SIGTERM, signal.SIGINT):
            third.start()
            wait_until(
                lambda: "cannot join the cluster yet" in third.host.log_text(),
                TIMEOUT,
                "a join attempt",
            )
            self.assertEqual(third.stop(number), 0)

    def lose_two_volumes(self):
        self.stop(self.pods)
        self.secrets.clear()
        for pod in self.pods[1:]:
            pod.provision_volume()
            self.assert_refused(pod, USAGE, "the data directory is empty")

    def rebuild(self, *command):
        """Runs a command that creates a cluster on the first volume, and joins the other pods."""
        first, *others = self.pods
        self.run_in(first, *command)
        self.roll_out([first], voters=1)
        token = re.search(r"mk_.*", self.run_in(first, "invite", "--hosts", "2"))[0]
        self.secrets["join"] = {pod.name: token for pod in others}
        self.roll_out(others)

    def test_life_cycle(self):
        self.bootstrap()
        self.restart_with_new_addresses_and_no_secret()
        self.replace(self.pods[2])
        self.assert_data_is_intact()
        self.run_in(self.pods[0], "backup", "/tmp/cluster.backup")
        self.lose_all_volumes()
        self.rebuild("restore", "/tmp/cluster.backup")
        self.assert_data_is_intact()
        self.lose_two_volumes()
        self.rebuild("recover", "--yes")
        self.assert_data_is_intact()


if __name__ == "__main__":
    in_namespaces()
    main()
