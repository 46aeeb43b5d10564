#!/usr/bin/env python3
"""Tests compatibility with the oldest release in tests/releases.txt, and with older backups. Requires root."""
import json
import os
import pathlib
import sys
import threading
import time
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from command import BINARY, failure, main, moonkeeper  # noqa: E402
from hosts import CLIENT, Hosts, in_namespaces, wait_until  # noqa: E402
from releases import current_cluster_version, released_binary  # noqa: E402
from retrying_client import RetryingClient  # noqa: E402
from scheduling import suite  # noqa: E402
from virtual_ip import checked, create_cluster  # noqa: E402

TIMEOUT = 60
# Each file is a backup of the cluster that Upgrade.setUp() creates, written by a release that is no longer built.
# It also has a cron job with one run, a finished task, and a queued task that only the node n4 can run.
BACKUPS = pathlib.Path(__file__).resolve().with_name("backups")

COUNTER = """
return {
  name = "counter", version = 1,
  init = function(st) st.count = 0 end,
  apply = {
    add = function(st) st.count = st.count + 1 end,
  },
  query = {
    get = function(st) return st.count end,
  },
}
"""
APP = """
local mk = require "moonkeeper"
local counter = assert(mk.sm.load "counter.sm.lua")
mk.kv.subscribe("orders", "orders/", function(changes)
  for _, change in ipairs(changes) do assert(mk.kv.set("shipped/" .. change.key, true)) end
end)
mk.singleton("counter", function()
  while true do
    counter:propose "add"
    mk.task.sleep(50)
  end
end, { interval_ms = 100 })
"""


class Writer(threading.Thread):
    """Writes continuously and records the maximum latency."""

    def __init__(self, hosts):
        super().__init__(daemon=True)
        self.client, self.stopping = RetryingClient(hosts.nodes), threading.Event()
        self.written, self.longest = 0, 0.0
        self.start()

    def run(self):
        while not self.stopping.is_set():
            since = time.monotonic()
            self.client.call("propose", "kv", "set", {"key": "n", "value": self.written + 1}, {"id": f"w{self.written}"})
            self.written += 1
            self.longest = max(self.longest, time.monotonic() - since)

    def end(self):
        self.stopping.set()
        self.join(20)
        assert not self.is_alive(), f"a write is stuck: {self.client.last_error}"


class Jobs:
    """Keeps the task queue busy and starts cron runs. Each program appends a line to a file."""

    def __init__(self, hosts, cli):
        self.hosts, self.cli, self.client = hosts, cli, RetryingClient(hosts.nodes)
        self.task_starts, self.cron_starts = (pathlib.Path(hosts.directory, name) for name in ("tasks", "runs"))
        self.tasks, self.runs = [], 0
        self.deploy("tasks", "slots = 2, history = 10000, kinds = { work = { argv = { 'sh', '-c', "
                             f"'echo $TASK_ID $TASK_ATTEMPT >> {self.task_starts}; sleep $TASK_ARGS' }} }} }}")
        self.deploy("cron", "jobs = { { name = 'job', schedule = '@yearly', argv = { 'sh', '-c', "
                            f"'echo run >> {self.cron_starts}' }}, overlap = 'queue' }}, "
                            "{ name = 'paused', schedule = '@yearly', argv = { 'true' } } }")
        wait_until(lambda: "paused" in cli("cron", "list", "-o", "json"), TIMEOUT, "the jobs")
        cli("cron", "pause", "paused")

    def deploy(self, script, config):
        path = pathlib.Path(self.hosts.directory, script + ".lua")
        path.write_text(f"return {{ {config} }}")
        self.cli("apps", "deploy", script, "bundled:" + script, "--config", str(path), "--trial", "0")

    def submit(self, count, seconds, **options):
        for _ in range(count):
            task = {"prefix": "tasks/task/", "value": {"state": "queued", "kind": "work", "args": seconds, **options}}
            self.tasks.append(self.client.call("propose", "kv", "create", task, {"id": f"t{len(self.tasks)}"})["key"])

    def request_run(self):
        self.client.call("propose", "kv", "create", {"prefix": "cron/requests/job/", "value": True}, {"id": f"r{self.runs}"})
        self.runs += 1

    def old_keys(self):
        return [item for prefix in ("tasks/task/", "cron/", "mk.control/cron")
                for item in json.loads(self.cli("kv", "list", prefix, "-o", "json"))["items"]]

    def records(self):
        return json.loads(self.cli("tasks", "list", "-o", "json"))

    def history(self):
        return [run["state"] for run in json.loads(self.cli("cron", "history", "job", "-o", "json"))]

    def wait(self):
        wait_until(lambda: self.history() == ["ok"] * self.runs, TIMEOUT, "the cron runs")
        wait_until(lambda: all("ended_ms" in task for task in self.records()), TIMEOUT, "the tasks to finish")

    def add_work(self):
        self.submit(6, 0.01)
        self.request_run()

    def verify(self, test):
        """Checks after an upgrade that every task and run has started once and succeeded."""
        self.hosts.binary = BINARY
        wait_until(lambda: not self.old_keys(), TIMEOUT, "the import")
        self.wait()
        jobs = json.loads(self.cli("cron", "list", "-o", "json"))
        test.assertEqual([(job["name"], "paused_by" in job, job["counts"].get("ok", 0)) for job in jobs],
                         [("job", False, self.runs), ("paused", True, 0)])
        test.assertEqual([(task["state"], task.get("failures")) for task in self.records()], [("done", None)] * len(self.tasks))
        starts = self.task_starts.read_text().splitlines()
        test.assertCountEqual(["tasks/task/" + line.split()[0] for line in starts], self.tasks)
        test.assertEqual(len(self.cron_starts.read_text().splitlines()), self.runs)


class ShopTest(unittest.TestCase):
    """Checks a cluster that runs APP through the host `first`."""
    orders = 0

    def cli(self, *arguments):
        return checked(self.first.moonkeeper(*arguments))

    def count(self):
        return int(self.cli("query", "counter", "get", "-o", "simple"))

    def assert_data_is_intact_and_work_runs(self):
        self.assertEqual([self.cli("kv", "get", key, "-o", "simple") for key in ("in_snapshot", "in_log")], ["1", "2"])
        self.orders += 1
        self.cli("kv", "put", f"orders/{self.orders}", "1")
        wait_until(lambda: self.first.moonkeeper("kv", "get", f"shipped/orders/{self.orders}").returncode == 0,
                   TIMEOUT, "the subscription to deliver a change")
        before = self.count()
        wait_until(lambda: self.count() > before, TIMEOUT, "the singleton to run")

    def assert_cluster_version(self, version):
        wait_until(lambda: self.first.status()["cluster_version"] == version, TIMEOUT, f"cluster version {version}")

    def assert_restores(self, backup, host):
        self.first = host
        self.cli("init", "--address", host.host, "--name", host.name)
        review = self.cli("restore", backup)
        host.start()
        wait_until(lambda: host.moonkeeper("kv", "get", "in_log").returncode == 0, TIMEOUT, "the restored node")
        self.assert_data_is_intact_and_work_runs()
        self.assertIn("reader", self.cli("users", "list"))
        self.assert_cluster_version(current_cluster_version())
        return review


class OldBackups(ShopTest):
    def test_backup_from_0_2_0_can_be_restored(self):
        hosts = Hosts(BINARY)
        self.addCleanup(lambda: hosts.__exit__(*failure(self)))
        review = self.assert_restores(str(BACKUPS / "0.2.0.backup"), hosts.add())
        self.assertRegex(review, r"(?s)the backup: job\n.*may run again: 1\n")

        def read(*command):
            return json.loads(self.first.moonkeeper(*command, "-o", "json").stdout or "[]")
        wait_until(lambda: [(task["state"], task["attempt"], task.get("node") == "n4") for task in read("tasks", "list")]
                   == [("done", 1, False), ("done", 1, True)], TIMEOUT, "the imported tasks")
        wait_until(lambda: any(run["state"] == "ok" for run in read("cron", "history", "job")), TIMEOUT, "the imported run")
        self.assertEqual([(job["schedule"], job["counts"]["ok"]) for job in read("cron", "list")], [("@yearly", 1)])


@suite("long")
class Upgrade(ShopTest):
    """Each test starts with a cluster that was created and filled by the released binary."""

    @classmethod
    def setUpClass(cls):
        cls.released = released_binary()

    def setUp(self):
        self.hosts = Hosts(self.released)
        self.addCleanup(lambda: self.hosts.__exit__(*failure(self)))
        self.first = self.hosts.nodes[0]
        create_cluster(self.hosts)
        app = pathlib.Path(self.hosts.directory, "app.lua")
        app.write_text(APP)
        app.with_name("counter.sm.lua").write_text(COUNTER)
        self.cli("apps", "deploy", "shop", str(app), "--trial", "1s")
        self.token = self.cli("users", "add", "reader", "--read", "in_").strip()
        self.cli("kv", "put", "in_snapshot", "1")
        for host in self.hosts.nodes:
            checked(host.moonkeeper("snapshot", "save"))
        self.cli("kv", "put", "in_log", "2")

    def restart(self, hosts, binary, writer, cluster_version):
        for host in hosts:
            self.assertEqual(host.stop(), 0)
            host.start(binary=binary)
            self.hosts.wait_settled(TIMEOUT)
            wait_until(lambda host=host: host.moonkeeper("status").returncode == 0, TIMEOUT, "a healthy cluster")
            wait_until(lambda n=writer.written: writer.written > n + 10, TIMEOUT, "writes to resume")
            self.assert_data_is_intact_and_work_runs()
            self.assert_cluster_version(cluster_version)

    def test_rolling_upgrade_and_downgrade_do_not_stall_writes(self):
        # With this timeout, a handover that waits for an election stands out even on a slow host.
        for host in self.hosts.nodes:
            config = pathlib.Path(host.config)
            config.write_text(config.read_text().replace("return {", "return { election_ms = { 4000, 5000 },", 1))
        writer = Writer(self.hosts)
        old_version = self.first.status()["cluster_version"]
        *others, last = self.hosts.nodes
        self.restart(others, BINARY, writer, old_version)
        # A downgrade is possible only until the last node has been upgraded.
        self.restart([self.first], self.released, writer, old_version)
        self.restart([self.first], BINARY, writer, old_version)
        self.restart([last, self.first], BINARY, writer, current_cluster_version())
        self.assertEqual(checked(moonkeeper("kv", "get", "in_log", "-o", "simple", env={"MOONKEEPER_TOKEN": self.token})), "2")
        writer.end()
        print(f"{writer.written} writes, maximum latency {writer.longest * 1000:.0f} ms")
        self.assertEqual(int(self.cli("kv", "get", "n", "-o", "simple")), writer.written)
        self.assertLess(writer.longest, 4, "a write waited for an election timeout")

    def start_jobs(self):
        jobs = Jobs(self.hosts, self.cli)
        self.addCleanup(jobs.client.close)
        jobs.add_work()
        jobs.wait()
        return jobs

    def install(self, host, binary, drain=True):
        if drain:
            self.cli("drain", host.name, "--deadline", "50s")
        self.assertEqual(host.stop(), 0)
        host.start(binary=binary)
        self.hosts.wait_settled(TIMEOUT)
        self.cli("undrain", host.name)

    def test_jobs_wait_for_the_last_node_and_are_neither_lost_nor_repeated(self):
        jobs, (first, second, last) = self.start_jobs(), self.hosts.nodes
        jobs.submit(12, 0.3)
        self.install(first, BINARY)
        jobs.add_work()  # The old nodes keep working while one of them leads.
        self.cli("transfer", last.name)
        jobs.wait()

        self.cli("transfer", first.name)
        jobs.add_work()
        jobs.tasks.append(json.loads(checked(first.run([BINARY, "tasks", "submit", "work", "--args", "0", "-o", "json"])))["key"])
        before = jobs.old_keys(), jobs.task_starts.read_text(), jobs.cron_starts.read_text()
        wait_until(lambda: f"Upgrade or remove {second.name}, {last.name}" in first.moonkeeper("status").stdout,
                   TIMEOUT, "the explanation")
        self.assertIn("until all members run release 0.4", first.run([BINARY, "cron", "list"]).stderr)
        self.assert_data_is_intact_and_work_runs()
        self.assertEqual((jobs.old_keys(), jobs.task_starts.read_text(), jobs.cron_starts.read_text()), before)

        self.install(first, self.released)
        self.cli("transfer", first.name)
        jobs.wait()
        for host in first, second, last:
            self.install(host, BINARY)
        jobs.add_work()
        jobs.verify(self)

    def test_last_node_can_be_upgraded_with_queued_work(self):
        jobs, (first, second, last) = self.start_jobs(), self.hosts.nodes
        self.install(first, BINARY)
        self.cli("transfer", first.name)
        jobs.add_work()
        self.install(second, BINARY)
        # The guide says to continue when this is the only reason to wait.
        only_reason = "after 3s:\n  no other node is eligible for 6 tasks in the queue\n  try:"
        wait_until(lambda: only_reason in last.moonkeeper("drain", last.name, "--deadline", "3s").stderr, TIMEOUT, "the drain")
        self.install(last, BINARY, drain=False)
        jobs.verify(self)

    def test_both_releases_apply_the_same_limit_to_transactions(self):
        """The limit applies only if a node recognizes the installed kv state machine as a built-in one."""
        for batch in range(10):
            ops = [{"op": "set", "key": f"in_{batch}/{i}", "value": 1} for i in range(100)]
            self.cli("propose", "kv", "txn", json.dumps({"ops": ops}))
        self.assertEqual(self.first.stop(), 0)
        self.first.start(binary=BINARY)
        self.hosts.wait_settled(TIMEOUT)
        self.cli("transfer", self.first.name)
        costly = json.dumps({"ops": [{"op": "list", "prefix": "in_", "count_only": True}] * 20})
        self.cli("propose", "kv", "txn", costly)  # Administrators have a higher limit.
        for host in self.hosts.nodes:
            result = moonkeeper("-e", f"{host.host}:{CLIENT}", "propose", "kv", "txn", costly,
                                env={"MOONKEEPER_TOKEN": self.token})
            self.assertIn("instruction limit", result.stderr, host.name)

    def test_backup_from_release_can_be_restored(self):
        jobs, backup = self.start_jobs(), os.path.join(self.hosts.directory, "cluster.backup")
        restored = self.hosts.add()
        jobs.submit(3, 0, nodes=[restored.name])
        self.cli("backup", backup)
        for host in self.hosts.others(restored):
            self.assertEqual(host.stop(), 0)
        self.hosts.binary = BINARY
        self.assertRegex(self.assert_restores(backup, restored), r"(?s)the backup: job, paused\n.*may run again: 3\n")
        jobs.verify(self)


if __name__ == "__main__":
    in_namespaces()
    main()
