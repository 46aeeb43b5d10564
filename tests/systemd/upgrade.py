#!/usr/bin/env python3
"""Follows conf/guide/maintenance.md on three busy hosts. They start with the package of the newest release in
tests/releases.txt ("old") and the apps of manual_apps.py, and make a rolling upgrade to this build ("new"). Finally,
they restore a backup that the release has written."""
import contextlib
import os
import re
import shutil
import sys
import time
import types
import unittest

sys.path[:0] = (
    os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", name)
    for name in ("lib", "endurance")
)
import journal  # noqa: E402
import manual_apps  # noqa: E402
import web_service  # noqa: E402
import workloads  # noqa: E402
from apps import VIP  # noqa: E402
from command import failure  # noqa: E402
from etcd_grpc import EtcdClient  # noqa: E402
from hosts import CLIENT, HTTP, skip  # noqa: E402
from recorded_work import DIRECTORY, DROP_IN, Work, argv, is_running  # noqa: E402
from releases import NEWEST, current_cluster_version, released_package  # noqa: E402
from systemd_hosts import HostsTest, main, poll  # noqa: E402

SECONDS = 120
DROP_INS = "/etc/systemd/system/moonkeeper.service.d"
# `snapshot save` discards the log at once. No other snapshot may do so, or the commit hooks of a restarting node would
# have a gap. The long timeout keeps a slow machine from changing the leader.
SETTINGS = (
    "snapshot = { keep_entries = 0, hold_bytes = 0, apply_ms = 0 }, limits = { segment_bytes = 65536 }, "
    "election_ms = { 3000, 4000 },"
)
JOBS = {
    "minutely": 'schedule = "* * * * *", overlap = "queue", missed = "run_all"',
    "frequent": 'schedule = "0 0 29 2 *"',
    "once": 'schedule = "0 0 29 2 *"',
    "retried": 'schedule = "0 0 29 2 *", retries = 1',
}
KINDS = {"short": "", "exclusive": "exclusive = true", "long": ""}
WORKERS = {"sticky": 'nodes = { "n1", "n2", "n3" }, lease_ms = 20000', "plain": ""}


def entries(template, programs):
    return ", ".join(
        template % (name, f"{argv(name)}, {fields}") for name, fields in programs.items()
    )


APPS = {
    "cron": "jobs = { %s }"
    % entries('{ name = "%s", history = 10000, lease_ms = 20000, %s }', JOBS),
    "tasks": "history = 10000, kinds = { %s }" % entries("%s = { %s }", KINDS),
    "worker": "workers = { %s }" % entries('{ name = "%s", %s }', WORKERS),
    "vip": 'addresses = { { address = "%s/24", interface = "eth0", prefer = { "n1", "n2", "n3" } } }'
    % VIP,
    "etcd": "",
    "backup": f'directory = "{DIRECTORY}", schedule = "* * * * *", keep = 1000',
}
# Counts the orders.
SHOP = """local mk = require "moonkeeper"
mk.kv.subscribe("totals", "orders/", function(changes)
  for _, change in ipairs(changes) do
    local total, read_error, record = mk.kv.get "total"
    if not total then return mk.kv.retry(read_error) end
    if change.value > total.last then
      local ok, err = mk.kv.set("total", { count = total.count + 1, last = change.value }, { if_version = record.version })
      if not ok then return mk.kv.retry(err) end
    end
  end
end)
"""


def failures(host):
    """Returns the journal's lines about crashes, failed exits and script errors."""
    lines = host.journal("--unit=moonkeeper", "--output=short-precise").splitlines()
    return [
        line
        for line in lines
        if re.search('internal error|; restarting"|Failed with result|script error', line)
    ]


def runs_package(host, name):
    return host.succeeds(
        f"dpkg-deb --fsys-tarfile /opt/{name}/moonkeeper_*.deb | tar -xO ./usr/bin/moonkeeper | "
        "cmp - /proc/$(systemctl show --property MainPID --value moonkeeper)/exe"
    )


def runs_app(host, name):
    apps = (host.status() or {}).get("apps", [])
    return any(app["app"] == name and app["state"] == "running" for app in apps)


class Submitter(workloads.Activity):
    interval_s = 1

    def __init__(self, work):
        super().__init__("submitter")
        self.work = work

    def step(self):
        self.work.submit_task("exclusive" if self.count % 2 else "short")
        self.work.request_run("frequent")
        self.record_progress()


class Customer(workloads.Activity):
    interval_s = 0.5

    def __init__(self, work):
        super().__init__("customer")
        self.work = work
        self.orders = {}  # log index by number

    def step(self):
        number = self.count + 1
        writes = [
            {"op": "set", "key": key, "value": number} for key in manual_apps.order_keys(number)
        ]
        self.orders[number] = self.work.call(
            "propose", "kv", "txn", {"ops": writes}, {"idempotency_key": f"order{number}"}
        )["index"]
        self.record_progress()


class LockClient(workloads.GrpcActivity):
    """Queues for a lock as etcd's client libraries do: the oldest key under the prefix owns the lock."""

    PREFIX = b"/locks/deploy/"
    interval_s = 1

    def __init__(self, administrator, lease):
        super().__init__(f"lock client {lease}", administrator, lease)
        self.lease, self.key = lease, self.PREFIX + b"%x" % lease
        self.revision, self.is_owner, self.must_release = None, False, False

    def request(self):
        call = self.client.call
        if self.must_release:
            call("DeleteRange", key=self.key)
            self.stopping.set()
            return
        if call("LeaseKeepAlive", ID=self.lease).get("TTL", 0) <= 0:
            assert not self.revision, "the lease has expired"
            call("LeaseGrant", ID=self.lease, TTL=SECONDS)
        if not self.revision:
            call("Put", key=self.key, lease=self.lease)
        keys = call("Range", key=self.PREFIX, range_end=self.PREFIX[:-1] + b"0").get("kvs", [])
        queue = {kv["key"]: kv["create_revision"] for kv in keys}
        self.revision = self.revision or queue[self.key]
        assert (
            queue.get(self.key) == self.revision
        ), f"the key of revision {self.revision} is gone: {queue}"
        is_owner = self.revision == min(queue.values())
        assert is_owner or not self.is_owner, f"another client has taken the lock: {queue}"
        self.is_owner = is_owner
        self.record_progress()


class Upgrade(HostsTest):
    @classmethod
    def prepare_disks(cls):
        cls.work = Work(cls.hosts)

    @classmethod
    def prepare(cls):
        def install(host):
            for name, package in ("old", released_package(NEWEST)), (
                "new",
                os.environ["MK_PACKAGE"],
            ):
                (host.root / "opt" / name).mkdir()
                shutil.copy(package, host.root / "opt" / name / f"moonkeeper_{name}.deb")
            host.sh(
                f"""dpkg --install /opt/old/moonkeeper_*.deb
                install -D -m 644 /usr/share/doc/moonkeeper/conf/systemd/vip.conf {DROP_INS}/vip.conf"""
            )
            host.write(f"{DROP_INS}/override.conf", DROP_IN)
            web_service.install(host)
            manual_apps.install(host)
            host.sh("systemctl enable --now moonkeeper-runner@root.socket")

        cls.hosts.create_cluster(install)
        cls.hosts.each(
            f"""sed -i 's/^return {{/& {SETTINGS}/' /etc/moonkeeper/node.lua
            systemctl restart moonkeeper"""
        )
        cls.hosts.wait_settled()

    def tearDown(self):
        super().tearDown()
        if failure(self)[0] and self.hosts.nodes[0].is_up():
            print(self.hosts.nodes[0].run("moonkeeper status").stdout, file=sys.stderr)

    def test_upgrade(self):
        first, second, last = self.hosts.nodes
        self.activities, self.start_time = [], time.monotonic()
        self.old_cluster_version = first.status()["cluster_version"]
        self.start_work()
        self.back_up()
        self.upgrade(first)
        self.install_snapshot(first, leader=last)
        self.install_snapshot(second, leader=first)
        self.use_commands(old=second, new=first)
        self.downgrade(first)
        self.upgrade(first)
        self.control_work()
        self.work_while_unpacked(second)
        self.upgrade(second)
        self.work_under_each_leader()
        self.upgrade(last)
        self.wait_for_cluster_version()
        self.reboot()
        self.finish_work()
        self.restore()
        self.assertEqual([line for host in self.hosts.nodes for line in failures(host)], [])

    # ---- Observing

    def announce(self, step):
        print(
            f"\n{time.monotonic() - self.start_time:4.0f} s: {step}",
            end=" ",
            file=sys.stderr,
            flush=True,
        )

    def wait(self, condition, what):
        """Like poll, but also raises the first failure of a continuous check."""

        def checked_condition():
            for activity in self.activities:
                if activity.failure:
                    raise AssertionError(
                        f"{activity.name}: {activity.failure}"
                    ) from activity.failure
            self.work.check_exclusion()
            return condition() or time.sleep(0.2)

        return poll(checked_condition, what, SECONDS)

    def start(self, activity):
        self.addCleanup(activity.stopping.set)
        self.activities.append(activity)
        activity.start()
        self.wait(lambda: activity.count, f"{activity.name} to start")
        return activity

    def stop(self, *activities):
        for activity in activities:
            activity.stopping.set()
        self.wait(
            lambda: not any(activity.is_alive() for activity in activities), "the clients to stop"
        )
        self.wait(lambda: True, "their last failures")

    def wait_healthy(self, host):
        """Waits as the guide instructs after an installation."""
        self.hosts.wait_settled(SECONDS)
        self.wait(lambda: host.succeeds("moonkeeper status"), f"a healthy status on {host.name}")

    def wait_for_progress(self):
        def measure():
            return {
                **{
                    activity.name: activity.count
                    for activity in self.activities
                    if activity.is_alive()
                },
                "the user's app": self.total(),
                **{
                    name: len(self.work.attempts("end", name))
                    for name in ("frequent", "short", "exclusive")
                },
            }

        for name, count in measure().items():
            self.wait(
                lambda name=name, count=count: measure().get(name, 0) > count, f"progress of {name}"
            )
        for name in WORKERS:
            self.wait(lambda name=name: self.worker(name), f"the worker {name}")
        self.wait_for_manual_apps()

    def wait_for_manual_apps(self):
        number = self.customer.count
        try:
            self.wait(lambda: not self.manual.find_lagging(number), "the apps of the manual")
        except AssertionError as error:
            error.add_note(f"lagging at order {number}: {self.manual.find_lagging(number)}")
            raise

    def total(self):
        """Returns the number of orders that the user's app has counted."""
        return self.work.call("query", "kv", "get", {"key": "total"})["value"]["count"]

    def worker(self, name):
        """Returns the attempt of a worker if its program is running."""
        attempt = next(reversed(self.work.attempts("start", name)), None)
        return attempt and is_running(self.node(attempt.node), name) and attempt

    def node(self, name):
        return next(host for host in self.hosts.nodes if host.name == name)

    def begin(self, name, submit):
        """Calls submit(), and returns the attempt that this starts."""
        count = len(self.work.attempts("start", name))
        submit()
        return self.wait(lambda: self.work.attempts("start", name)[count:], f"{name} to start")[0]

    def finished_record(self, attempt):
        def read():
            record = (
                self.work.run_records(attempt.name)
                if attempt.name in JOBS
                else self.work.task_records()
            )[attempt.id]
            return "ended_ms" in record and record

        return self.wait(read, f"the record of {attempt}")

    def assert_repeated(self, attempt, state):
        record = self.finished_record(attempt)
        self.assertEqual(record["state"], state)
        self.assertGreater(record["attempt"], attempt.number)

    def expect_backup(self, host):
        """Makes a host the leader, and checks that it takes a scheduled backup."""

        def find_file():
            last = self.work.call("query", "kv", "get", {"key": "backup/last"}).get("value", {})
            return last.get("node") == host.name and last["file"]

        self.lead(self.hosts.others(host)[0])
        host.sh("moonkeeper kv delete backup/last --force")  # The next leader then starts at once.
        self.lead(host)
        file = self.wait(find_file, f"a backup by {host.name}")
        self.hosts.each(f"moonkeeper backup --verify {file}")

    def lead(self, host):
        self.wait(lambda: host.succeeds(f"moonkeeper transfer {host.name}"), f"{host.name} to lead")
        self.assertIs(self.hosts.wait_settled(SECONDS), host)

    # ---- The released package

    def start_work(self):
        self.announce("start the workloads")
        first = self.hosts.nodes[0]
        self.enterContext(self.work.hold(*WORKERS))
        for name, config in APPS.items():
            self.hosts.deploy(name, "bundled:" + name, f"return {{ {config} }}")
        self.work.call("propose", "kv", "set", {"key": "total", "value": {"count": 0, "last": 0}})
        self.hosts.deploy("shop", SHOP, "return {}")
        self.manual = manual_apps.ManualApps(self.work)
        self.customer = self.start(Customer(self.work))
        web_service.deploy(self.hosts)
        self.start(workloads.ServiceObserver(self.hosts))
        self.token = first.sh("moonkeeper users add operator --admin")
        administrator = types.SimpleNamespace(hosts=self.hosts, token=self.token)
        self.address = workloads.AddressObserver(self.hosts)
        self.addCleanup(self.address.prober.socket.close)
        self.start(self.address)
        self.journal = self.start(workloads.JournalWriter(self.hosts))
        self.writer = self.start(workloads.CounterWriter(administrator, 0, workloads.Revisions()))
        self.start(workloads.Reader(administrator, [self.writer]))
        self.owner, self.waiter = (self.start(LockClient(administrator, lease)) for lease in (1, 2))
        self.submitter = self.start(Submitter(self.work))
        self.wait_for_progress()

    def back_up(self):
        first = self.hosts.nodes[0]
        self.backed_up_items = self.journal.count
        first.sh(
            """moonkeeper kv set written/before backup
            moonkeeper backup /opt/old.backup
            moonkeeper kv set written/after backup"""
        )

    # ---- The rolling upgrade

    def upgrade(self, host):
        """Upgrades a host without draining it, while it runs a task and two cron jobs."""
        self.announce(f"upgrade {host.name}")
        work, config = self.work, host.sh("cat /etc/moonkeeper/node.lua")
        with work.hold("once", "retried", "long"):
            self.lead(host)  # A run starts on the leader.
            once, retried = (
                self.begin(job, lambda job=job: work.request_run(job))
                for job in ("once", "retried")
            )
            task = self.begin("long", lambda: work.submit_task("long", nodes=[host.name]))
            self.assertEqual({once.node, retried.node, task.node}, {host.name})
            self.lead(self.hosts.nodes[-1])
            sticky = self.wait(lambda: self.worker("sticky"), "the sticky worker")
            with work.interrupting(host):
                host.sh("cd /opt/new; apt install --yes ./moonkeeper_*.deb", timeout=SECONDS)
            self.hosts.wait_settled(SECONDS)
        self.assertTrue(runs_package(host, "new"))
        self.assertEqual(host.sh("cat /etc/moonkeeper/node.lua"), config)
        record = self.finished_record(once)
        self.assertEqual(
            (record["state"], record["reason"]), ("interrupted", f"{host.name} was shut down")
        )
        work.request_run("once")  # The lost run is an error until the job succeeds.
        self.wait_healthy(host)
        self.assert_repeated(retried, "ok")
        self.assert_repeated(task, "done")
        self.wait_for_progress()
        if sticky.node != host.name:
            self.assertEqual(self.worker("sticky"), sticky)

    def downgrade(self, host):
        self.announce(f"downgrade {host.name}")
        self.lead(host)
        host.sh(
            "cd /opt/old; apt install --yes --allow-downgrades ./moonkeeper_*.deb", timeout=SECONDS
        )
        self.wait_healthy(host)
        self.assertTrue(runs_package(host, "old"))
        self.lead(host)
        self.wait_for_progress()

    def work_while_unpacked(self, host):
        """apt restarts the node only after it has unpacked all packages. Until then, the old process must
        be able to start programs although its executable has been replaced."""
        self.announce(f"work on {host.name} between unpacking and configuration")
        host.sh("dpkg --unpack /opt/new/moonkeeper_*.deb; systemctl daemon-reload")
        self.expect_backup(host)
        self.wait_for_progress()
        self.assertTrue(runs_package(host, "old"))

    def install_snapshot(self, host, leader):
        self.announce(f"install a snapshot of {leader.name} on {host.name}")
        self.lead(leader)
        installed = host.journal("--unit=moonkeeper").count("snapshot installed")
        host.sh("systemctl stop moonkeeper")
        index = leader.status()["last_index"]
        self.wait(
            lambda: leader.succeeds("moonkeeper snapshot save")
            and leader.status()["snapshot"]["first_index"] > index + 1,
            "the compaction of the log",
        )
        host.sh("systemctl start moonkeeper")
        # The commit hook of the README has no on_gap, so an operator must acknowledge the missed entries.
        host.sh(
            self.wait(
                lambda: re.search(
                    r"moonkeeper apps hooks skip .*?(?=\. )",
                    "\n".join(x["remedy"] for x in (host.status() or {}).get("problems", ())),
                ),
                "the gap",
            )[0]
        )
        self.wait_healthy(host)
        self.assertGreater(host.journal("--unit=moonkeeper").count("snapshot installed"), installed)
        self.assertIs(self.hosts.wait_settled(SECONDS), leader)
        self.lead(host)
        self.wait_for_progress()

    def use_commands(self, old, new):
        """Runs each release's commands against a node of the other release, with a leader of either release."""
        for client, server in (old, new), (new, old):
            self.announce(f"run the commands of {client.name} against {server.name}")
            self.lead(server)
            moonkeeper = f"MOONKEEPER_TOKEN={self.token} MOONKEEPER_ENDPOINTS={server.host}:{CLIENT} moonkeeper"
            client.write(
                "/opt/etcd.lua", f"return {{ progress_interval_ms = {5000 + self.journal.count} }}"
            )
            self.assertIn(f"vip/{VIP}", client.run(f"{moonkeeper} status").stdout)
            for command, expected in (
                ("members", server.name),
                ("events", "leader"),
                ("users list", "operator"),
                ("kv get written/before", "backup"),
                ("machines list", "journal"),
                ("apps list", "worker"),
                ("apps logs cron", "cron: ok"),
                ("cron list", "minutely"),
                ("cron history once", "interrupted"),
                ("tasks list", "done"),
                ("lock mixed -- echo held", "held"),
                ("backup /opt/mixed.backup", ""),
                ("workers list", "sticky"),
                ("singletons list", "sticky"),
                ("apps deploy etcd bundled:etcd --config /opt/etcd.lua --trial 1s", ""),
            ):
                self.assertIn(expected, client.sh(f"{moonkeeper} {command}"))

    def work_under_each_leader(self):
        self.announce("work under each leader")
        for host in self.hosts.nodes:
            self.expect_backup(host)
            self.wait_for_progress()
            self.assertEqual(host.status()["cluster_version"], self.old_cluster_version)

    def control_work(self):
        self.announce("drain nodes, stop a worker and pause a job")
        sh, sticky = self.hosts.nodes[0].sh, self.worker("sticky")
        for host in {
            self.node(sticky.node),
            self.hosts.nodes[0],
        }:  # The first host has the address.
            sh(f"moonkeeper drain {host.name}", timeout=SECONDS)
            self.wait_for_progress()
            self.assertFalse(is_running(host))
            self.assertEqual(host.sh(f"ip address show to {VIP}"), "")
            sh(f"moonkeeper undrain {host.name}")
        sh("moonkeeper workers stop sticky")
        self.assertFalse(self.worker("sticky"))
        self.begin("sticky", lambda: sh("moonkeeper workers start sticky"))
        old = self.hosts.nodes[-1]
        self.lead(old)
        old.sh("moonkeeper cron pause minutely")
        self.wait(
            lambda: any(
                "paused" in record.get("reason", "")
                for record in self.work.run_records("minutely").values()
            ),
            "a slot of the paused job",
        )
        old.sh("moonkeeper cron resume minutely")

    # ---- The new release

    def wait_for_cluster_version(self):
        for host in self.hosts.nodes:
            self.wait(
                lambda host=host: host.status()["cluster_version"] == current_cluster_version(),
                f"the cluster version of this build on {host.name}",
            )

    def reboot(self):
        self.announce("reboot all hosts")
        self.hosts.each(lambda host: host.power_off(SECONDS))
        self.hosts.each(lambda host: host.boot())
        self.wait_healthy(self.hosts.nodes[0])
        self.wait_for_progress()

    def finish_work(self):
        self.announce("check the records")
        self.assertEqual((self.owner.is_owner, self.waiter.is_owner), (True, False))
        self.owner.must_release = True
        self.wait(lambda: self.waiter.is_owner, "the waiting client to get the lock")
        self.stop(*(activity for activity in self.activities if activity is not self.address))
        self.wait(lambda: self.work.is_idle(JOBS), "the remaining work")
        self.wait(lambda: self.total() == self.customer.count, "each order to be counted once")
        self.wait_for_manual_apps()
        repeats = self.manual.check(self.customer.orders)
        journal.check(self.hosts, [self.journal.writer])
        self.work.check_tasks(KINDS)
        runs = {
            job: self.work.check_runs(job, has_retries="retries" in fields)
            for job, fields in JOBS.items()
        }
        slots = sorted(record["slot_ms"] for record in runs["minutely"].values())
        self.assertEqual(slots, list(range(slots[0], slots[-1] + 1, 60000)))
        print(
            f"\n{self.writer.count + self.journal.count} writes, {len(self.work.tasks)} tasks, "
            f"{sum(map(len, runs.values()))} cron runs, {self.address.moves} moves of the address, "
            f"{self.customer.count} orders, repeated deliveries: {repeats}",
            file=sys.stderr,
        )

    def restore(self):
        """Follows conf/guide/recovery.md."""
        self.announce("restore the backup")
        first, *others = self.hosts.nodes
        order = journal.order_on(first)
        self.hosts.each(
            "systemctl stop moonkeeper; mv /var/lib/moonkeeper /etc/moonkeeper/node.lua /opt"
        )
        self.work.log.write_text("")  # Work that ran after the backup may run again.
        join = re.search(
            r"moonkeeper join \S+", first.sh(f"moonkeeper init --address {first.host}")
        )[0]
        first.sh("moonkeeper restore /opt/old.backup && systemctl enable --now moonkeeper")
        for host in others:
            host.sh(f"{join} --name {host.name} && systemctl enable --now moonkeeper")
        self.hosts.wait_settled(SECONDS, voters=len(self.hosts.nodes))
        # A run that was in progress during the backup is lost, which is an error until its job succeeds.
        self.start(Submitter(self.work))
        self.wait_healthy(first)
        self.wait_for_cluster_version()
        self.wait(lambda: runs_app(others[0], "etcd"), "the etcd API on a new member")
        with contextlib.closing(
            EtcdClient(HTTP, self.token, host=others[0].host, tls=True)
        ) as client:
            keys = client.call("Range", key=b"written/", range_end=b"written0")["kvs"]
        self.assertEqual(
            [(kv["key"], kv["value"]) for kv in keys], [(b"written/before", b"backup")]
        )
        restored = journal.order_on(first)
        self.assertEqual(restored, order[: max(len(restored), self.backed_up_items)])
        item = {"client": self.journal.writer.client_name, "item": len(restored) + 1}
        self.assertEqual(self.work.call("propose", "journal", "add", item), item["item"])
        customer = Customer(self.work)
        customer.count = self.customer.count
        self.customer = self.start(customer)
        self.wait_for_progress()


if __name__ == "__main__":
    try:
        released_package(
            NEWEST
        )  # The build may install packages, which requires the machine's network.
    except unittest.SkipTest as reason:
        skip(reason)
    main(downloads=manual_apps.DOWNLOADS, older_packages=[released_package(NEWEST)])
