#!/usr/bin/env python3
"""Runs an unmodified kube-apiserver on three nodes with bundled:etcd. Requires micromamba."""
import concurrent.futures
import contextlib
import http.client
import itertools
import json
import os
import pathlib
import subprocess
import sys
import threading
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import SHORT_ELECTION_MS, TIMEOUT, Cluster, reserve_port, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from conda_forge import find_program  # noqa: E402
from secured import TLS, bearer  # noqa: E402

TOKEN = "test-token"
HEADERS = {**bearer(TOKEN), "Content-Type": "application/json"}
CREATED, NOT_FOUND, CONFLICT, GONE = 201, 404, 409, 410


def config_map(name, value=""):
    return {"metadata": {"name": name}, "data": {"value": value}}


def name_of(item):
    return item["metadata"]["name"]


def version_of(item):
    return item["metadata"]["resourceVersion"]


class ApiServer:
    def __init__(self, program, cluster):
        self.port = reserve_port()
        directory = pathlib.Path(cluster.directory)
        self.log = directory / "kube-apiserver.log"
        (directory / "tokens").write_text(f"{TOKEN},admin,1,system:masters\n")
        subprocess.run(["openssl", "genrsa", "-out", directory / "key", "2048"], check=True)
        command = [
            program,
            "--etcd-servers=" + ",".join(f"http://127.0.0.1:{x.http}" for x in cluster.nodes),
            "--etcd-compaction-interval=20s",
            "--watch-cache=false",  # Every list and watch must reach the nodes.
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",  # The reconciler rejects a loopback address.
            f"--secure-port={self.port}",
            "--cert-dir=certificates",
            "--token-auth-file=tokens",
            "--service-account-key-file=key",
            "--service-account-signing-key-file=key",
            "--service-account-issuer=https://issuer.invalid",
            "--service-cluster-ip-range=192.0.2.0/24",
        ]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(command, cwd=directory, env={}, stdout=log, stderr=log)

    def close(self):
        self.process.kill()
        self.process.wait()

    @contextlib.contextmanager
    def open(self, method, path, body=None):
        connection = http.client.HTTPSConnection(
            "127.0.0.1", self.port, context=TLS, timeout=2 * TIMEOUT
        )
        with contextlib.closing(connection):
            connection.request(method, path, body and json.dumps(body), HEADERS)
            yield connection.getresponse()

    def request(self, *arguments):
        """Returns the status of a request."""
        with self.open(*arguments) as response:
            response.read()
            return response.status

    def call(self, *arguments):
        """Returns the result of a request that must succeed."""
        with self.open(*arguments) as response:
            assert response.status < 300, response.read()
            return json.load(response)

    def is_ready(self):
        assert self.process.poll() is None, self.log.read_text()[-4000:]
        with contextlib.suppress(ConnectionError):
            return self.request("GET", "/readyz") == 200


class Kubernetes(unittest.TestCase):
    namespaces = (f"test-{i}" for i in itertools.count())

    @classmethod
    def setUpClass(cls):
        program = find_program("kube-apiserver", "kubernetes-server=1.34")
        cls.cluster = cls.enterClassContext(Cluster(BINARY, election_ms=SHORT_ELECTION_MS))
        env = {"MOONKEEPER_DATA_DIR": cls.cluster.nodes[0].data}
        result = moonkeeper("apps", "deploy", "etcd", "bundled:etcd", "--trial", "0", env=env)
        assert result.returncode == 0, result.stderr
        cls.api = cls.enterClassContext(contextlib.closing(ApiServer(program, cls.cluster)))
        wait_until(cls.api.is_ready, 2 * TIMEOUT, "kube-apiserver to be ready")

    def setUp(self):
        self.namespace = next(self.namespaces)
        self.api.call("POST", "/api/v1/namespaces", {"metadata": {"name": self.namespace}})
        self.maps = f"/api/v1/namespaces/{self.namespace}/configmaps"

    def watch(self):
        """Returns an iterator over the type and the object of each later event."""
        version = version_of(self.api.call("GET", self.maps))
        path = f"{self.maps}?watch=1&resourceVersion={version}"
        response = self.enterContext(self.api.open("GET", path))
        return ((event["type"], event["object"]) for event in map(json.loads, response))

    def test_watch_sees_the_creation_update_and_deletion_of_an_object(self):
        events, path = self.watch(), self.maps + "/a"
        created = self.api.call("POST", self.maps, config_map("a", "1"))
        self.assertEqual(self.api.request("POST", self.maps, config_map("a")), CONFLICT)
        updated = self.api.call("PUT", path, {**created, "data": {"value": "2"}})
        self.assertEqual(self.api.request("PUT", path, created), CONFLICT)
        self.assertEqual(self.api.call("GET", path), updated)
        self.api.call("DELETE", path)
        self.assertEqual(self.api.request("GET", path), NOT_FOUND)
        self.assertEqual(
            [(kind, item["data"]["value"]) for kind, item in itertools.islice(events, 3)],
            [("ADDED", "1"), ("MODIFIED", "2"), ("DELETED", "2")],
        )

    def test_pages_of_a_list_ignore_later_changes(self):
        names = [f"a{i:02}" for i in range(40)]
        for name in names:
            self.api.call("POST", self.maps, config_map(name))
        page = self.api.call("GET", self.maps + "?limit=10")
        self.assertEqual(page["metadata"]["remainingItemCount"], 30)
        items = page["items"]
        while token := page["metadata"].get("continue"):
            self.api.call("DELETE", f"{self.maps}/{names[len(items)]}")
            self.api.call("POST", self.maps, config_map(f"b{len(items)}"))
            page = self.api.call("GET", f"{self.maps}?limit=10&continue={token}")
            items += page["items"]
        self.assertEqual(list(map(name_of, items)), names)

    def test_one_of_several_candidates_acquires_a_lease(self):
        leases = f"/apis/coordination.k8s.io/v1/namespaces/{self.namespace}/leases"
        lease = self.api.call("POST", leases, {"metadata": {"name": "a"}})

        def acquire(holder):
            update = {**lease, "spec": {"holderIdentity": holder}}
            return self.api.request("PUT", leases + "/a", update)

        with concurrent.futures.ThreadPoolExecutor(4) as pool:
            for turn in range(10):
                holders = [f"{turn}-{i}" for i in range(4)]
                statuses = list(pool.map(acquire, holders))
                self.assertEqual(sorted(statuses), [200] + [CONFLICT] * 3)
                lease = self.api.call("GET", leases + "/a")
                self.assertEqual(lease["spec"]["holderIdentity"], holders[statuses.index(200)])

    def test_compaction_expires_an_old_version(self):
        old = self.api.call("POST", self.maps, config_map("a", "1"))
        new = self.api.call("PUT", self.maps + "/a", config_map("a", "2"))
        path = f"{self.maps}?resourceVersion={version_of(old)}&resourceVersionMatch=Exact"
        self.assertEqual(self.api.call("GET", path)["items"][0]["data"], old["data"])
        wait_until(lambda: self.api.request("GET", path) == GONE, 2 * TIMEOUT, "a compaction")
        self.assertEqual(self.api.call("GET", self.maps + "/a"), new)

    def test_writes_survive_leader_crashes_and_are_watched_once(self):
        events, acknowledged, stop = self.watch(), [], threading.Event()
        numbers = itertools.count()

        def write():
            while not stop.is_set():
                name = f"a{next(numbers)}"
                if self.api.request("POST", self.maps, config_map(name)) == CREATED:
                    acknowledged.append(name)

        def wait_for_writes():
            target = len(acknowledged) + 20
            wait_until(lambda: len(acknowledged) >= target, TIMEOUT, "further writes")

        with concurrent.futures.ThreadPoolExecutor(3) as pool:
            until_last = itertools.takewhile(lambda event: name_of(event[1]) != "last", events)
            watched = pool.submit(list, until_last)
            writers = [pool.submit(write) for _ in range(2)]
            try:
                wait_for_writes()
                for is_host_failure in False, True, False, True:
                    leader = self.cluster.wait_leader()
                    leader.kill(guardian=is_host_failure)
                    wait_for_writes()
                    leader.start()
                    wait_until(lambda: is_serving(leader), TIMEOUT, "the node to return")
            finally:
                stop.set()
            for writer in writers:
                writer.result()
            self.api.call("POST", self.maps, config_map("last"))
        items = self.api.call("GET", self.maps)["items"]
        *stored, _ = map(name_of, sorted(items, key=lambda item: int(version_of(item))))
        self.assertLessEqual(set(acknowledged), set(stored))
        self.assertEqual(
            [(kind, name_of(item)) for kind, item in watched.result()],
            [("ADDED", name) for name in stored],
        )


def is_serving(node):
    return node.status() and node.http_request("GET", "/health")[0] == 200


if __name__ == "__main__":
    main()
