#!/usr/bin/env python3
"""Runs the image with the configuration, names and restrictions of conf/packaging/container/kubernetes.yaml."""
import contextlib
import itertools
import os
import pathlib
import time
import types

import yaml

from podman import SOURCE, TIMEOUT, EngineTest, eventually, poll, sh
from command import main
from recorded_work import DIRECTORY, Work, argv

PODS = ["moonkeeper-0", "moonkeeper-1", "moonkeeper-2"]
DOMAIN = "nodes.moonkeeper.svc"
RESTRICTIONS = (
    "--read-only --read-only-tmpfs=false --tmpfs /tmp --cap-drop ALL "
    "--security-opt no-new-privileges --stop-timeout 45"
)
# By bundled script, the setting that lists its programs.
SCRIPTS = {"leader": "programs", "worker": "workers"}


def on(pod, arguments):
    return f"podman exec {pod} moonkeeper {arguments}"


class Pods(EngineTest):
    def setUp(self):
        super().setUp()
        sh("podman network create --subnet 10.77.0.0/24 pods; mkdir config bootstrap join")
        manifest = yaml.safe_load_all(
            (SOURCE / "conf/packaging/container/kubernetes.yaml").read_text()
        )
        config = next(item for item in manifest if item["kind"] == "ConfigMap")
        pathlib.Path("config/node.lua").write_text(config["data"]["node.lua"])
        pathlib.Path("bootstrap/secret").write_text(os.urandom(32).hex())
        self.deadline = sh("date -u -d '+30 minutes' +%FT%TZ")
        self.unused_addresses = (f"10.77.0.{i}" for i in itertools.count(10))
        self.addresses = {}
        self.work = Work(types.SimpleNamespace(directory=self.directory, nodes=[]))
        self.enterContext(self.work.hold(*SCRIPTS))

    def start(self, pod, address=None):
        """Creates the container, by default with an address that no pod has had."""
        self.addresses[pod] = address or next(self.unused_addresses)
        sh(
            f"podman run --detach --replace --name {pod} --hostname {pod} {RESTRICTIONS} "
            f"--network pods --ip {self.addresses[pod]} --network-alias {pod}.{DOMAIN} "
            f"-v {pod}:/var/lib/moonkeeper -v ./config:/etc/moonkeeper:ro -v ./work:{DIRECTORY} "
            "-v ./bootstrap:/run/bootstrap:ro -v ./join:/run/join:ro "
            f"-e MOONKEEPER_ID={pod} -e MOONKEEPER_HOST={pod}.{DOMAIN} "
            f"-e MOONKEEPER_JOIN_TOKEN_FILE=/run/join/{pod} "
            f"-e MOONKEEPER_BOOTSTRAP_UNTIL={self.deadline} moonkeeper"
        )

    def wait_for_probe(self, pod, path, status=200):
        url = f"https://{self.addresses[pod]}:7119/{path}"
        eventually(f"curl -km 5 -so /dev/null -w '%{{http_code}}' {url}", str(status))

    def bootstrap(self, pods=PODS):
        for pod in pods:
            self.start(pod)
        eventually(on(PODS[0], "kv set color blue"))
        self.check_cluster()
        self.deadline = ""
        os.remove("bootstrap/secret")

    def check_cluster(self):
        for pod in PODS:
            self.wait_for_probe(pod, "readyz")
            eventually(on(pod, "kv get color"), "blue")
        eventually(on(PODS[0], "status"))
        self.work.check_exclusion()

    def wait_for_program(self, script, pods):
        """Waits until the latest instance of a script's program is in one of the pods, and returns it."""

        def find():
            starts = self.work.attempts("start", script)
            return starts and starts[-1].node in pods and starts[-1].node

        return poll(find, f"the program of {script} on {pods}", TIMEOUT)

    def start_work(self):
        """Runs both programs on the leader, and returns its pod."""
        for script, setting in SCRIPTS.items():
            text = f'return {{ {setting} = {{ {{ name = "a", {argv(script)} }} }} }}'
            pathlib.Path("config/app.lua").write_text(text)
            sh(
                on(
                    PODS[0],
                    f"apps deploy {script} bundled:{script} -c /etc/moonkeeper/app.lua --trial 0",
                )
            )
        leader = self.wait_for_program("leader", PODS)
        eventually(on(leader, f"singletons move worker/a {leader}"))
        return self.wait_for_program("worker", [leader])

    @contextlib.contextmanager
    def failover(self, fault):
        """Applies a podman command to the leader, and waits for its work to move. The block repairs it."""
        self.bootstrap()
        leader = self.start_work()
        sh(f"podman {fault} {leader}")
        start = time.monotonic()
        for script in SCRIPTS:
            self.wait_for_program(script, set(PODS) - {leader})
            print(f"{script} moved after {time.monotonic() - start:.1f} s", end="; ", flush=True)
        yield leader
        self.check_cluster()

    def test_bootstrap_waits_for_names_that_do_not_resolve_yet(self):
        self.start(PODS[0])
        self.wait_for_probe(PODS[0], "healthz")
        self.wait_for_probe(PODS[0], "readyz", 503)
        eventually(f"podman logs {PODS[0]}", "resolve")
        self.assertEqual(sh(f"podman exec {PODS[0]} id -u"), "7117")
        self.bootstrap(PODS[1:])

    def test_pods_can_exchange_their_addresses(self):
        self.bootstrap()
        sh("podman stop --all; podman rm --all")
        for pod, address in zip(PODS[1:] + PODS[:1], list(self.addresses.values())):
            self.start(pod, address)
        self.check_cluster()

    def test_rolling_replacement_moves_the_work(self):
        self.bootstrap()
        self.start_work()
        for pod in reversed(PODS):
            self.assertEqual(sh(f"podman stop {pod} >/dev/null; podman wait {pod}"), "0")
            for script in SCRIPTS:
                self.wait_for_program(script, set(PODS) - {pod})
            self.start(pod)
            self.check_cluster()

    def test_pod_without_its_volume_needs_a_token(self):
        self.bootstrap()
        pod = PODS[2]
        sh(f"podman rm --force --time 0 {pod}; podman volume rm {pod}")
        self.start(pod)
        self.assertEqual(sh(f"podman wait {pod}"), "2")
        self.assertIn("the data directory is empty", sh(f"podman logs {pod}"))
        token = eventually(on(PODS[0], f"members replace {pod}"), r"mk_\S+")[0]
        pathlib.Path("join", pod).write_text(token)
        self.start(pod)
        self.check_cluster()

    def test_work_leaves_a_killed_leader(self):
        with self.failover("kill") as pod:
            self.start(pod)

    def test_work_leaves_a_disconnected_leader(self):
        with self.failover("network disconnect pods") as pod:
            self.addresses[pod] = address = next(self.unused_addresses)
            sh(f"podman network connect --ip {address} --alias {pod}.{DOMAIN} pods {pod}")


if __name__ == "__main__":
    main()
