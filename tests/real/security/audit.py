#!/usr/bin/env python3
"""The audit trail and the permission "operate", with real tokens."""
import contextlib
import json
import os
import re
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
import node_log  # noqa: E402
from cluster import wait_until  # noqa: E402
from command import main, moonkeeper  # noqa: E402
from etcd_grpc import EtcdClient  # noqa: E402
from grpc_client import GrpcError  # noqa: E402
from msgpack_rpc import RpcError  # noqa: E402
from secured import (
    ENDLESS_QUERY,
    TIMEOUT,
    bearer,
    https,
    request,
    rpc,
    secured_cluster,
    users,
)  # noqa: E402

APPS = """{ script = "bundled:tasks" },
  { script = "bundled:cron", config = { jobs = { { name = "yearly", schedule = "0 0 1 1 *", argv = { "true" } } } } },
  { script = "bundled:worker", config = { workers = { { name = "web", argv = { "sleep", "600" } } } } }"""
FORGED = {"state": "paused", "action": "paused it", "user": "other (local)", "at_ms": 1}


class Audit(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.node = cls.enterClassContext(secured_cluster(apps=APPS, n=1)).nodes[0]
        cls.boss = users(cls.node, "add", "boss", "--admin")
        cls.oncall = users(cls.node, "add", "oncall", "--operate")
        cls.client = cls.enterClassContext(contextlib.closing(rpc(cls.node, cls.oncall)))

    def cli(self, token, *arguments, code=0):
        done = moonkeeper("--timeout", f"{TIMEOUT}s", *arguments, env={"MOONKEEPER_TOKEN": token})
        self.assertEqual(done.returncode, code, done.stderr)
        return done.stdout + done.stderr

    def propose(self, command, **args):
        return self.client.call("propose", "kv", command, args, {"timeout_ms": TIMEOUT * 1000})

    def messages(self):
        return [event["message"] for event in self.client.call("events")["events"]]

    def expect_event(self, message):
        wait_until(lambda: message in self.messages(), TIMEOUT, message)

    def expect_lines(self, message, count, **fields):
        """Waits for exactly `count` lines with these fields, and checks that they have an address."""

        def find():
            return [x for x in node_log.lines(self.node, message) if fields.items() <= x.items()]

        wait_until(lambda: len(find()) == count, TIMEOUT, f"{count} of {message} {fields}")
        for line in find():
            self.assertRegex(line["client"], r"^127\.0\.0\.1:\d+$")

    def connect(self, token):
        return self.enterContext(contextlib.closing(rpc(self.node, token)))

    def test_commands_and_permissions_are_logged_but_hidden_from_observers(self):
        self.cli(self.boss, "users", "add", "pipeline", "--read", "hidden/")
        self.cli(self.boss, "users", "update", "pipeline", "--programs", "--read", "hidden/")
        for permissions in "read hidden/", "programs, read hidden/":
            self.expect_lines("administrative request", 1, by="boss", permissions=permissions)
        env = {"MOONKEEPER_TOKEN": users(self.node, "rotate", "pipeline")}
        submit = "tasks", "submit", "--", "echo", "hidden"
        wait_until(lambda: moonkeeper(*submit, env=env).returncode == 0, TIMEOUT, "the queue")
        self.expect_lines("administrative request", 1, by="pipeline", command="echo hidden")
        self.expect_event("pipeline requested a run of an arbitrary command in the queue tasks")
        self.assertNotIn("hidden", str(self.messages()))

    def test_the_encoding_of_a_request_cannot_falsify_its_record(self):
        boss = self.connect(self.boss)
        users(self.node, "add", "mole", "--observe")
        args = {
            "name": "decoy",
            "permissions": ["lead"],
            b"name": "mole",
            b"permissions": ["admin"],
        }
        boss.call("propose", "mk.users", "update", args)
        self.expect_lines("administrative request", 1, subject="mole", permissions="admin")
        submit = "propose", "mk.jobs", "submit"
        with self.assertRaisesRegex(RpcError, "must be a list, not a map"):
            boss.call(*submit, {"queue": "tasks", "argv": {2: "echo", 1: "id"}})
        with self.assertRaises(RpcError):
            boss.call(*submit, {"queue": "absent", "argv": ["a b", "", '"', "c\nby=other"]})
        self.expect_lines("administrative request", 1, command=r'"a b" "" "\"" c\nby=other')

    def test_a_denial_by_the_state_machine_is_logged(self):
        grant = "propose", "kv", "lease_grant", {"ttl_ms": 600000}
        lease = self.connect(self.boss).call(*grant)["id"]
        thief = self.connect(users(self.node, "add", "thief", "--write", "t"))
        for call in ("lease_revoke", {"id": lease}), (
            "set",
            {"key": "t", "value": 1, "lease": lease},
        ):
            self.assertRaisesRegex(RpcError, "another user", thief.call, "propose", "kv", *call)
        self.expect_lines("request denied", 2, by="thief")

    def test_a_download_is_recorded_once_even_without_its_first_chunk(self):
        token = users(self.node, "add", "nightly", "--backup", "--observe")
        client = self.connect(token)
        saved = client.call("snapshot")
        for offset in 1, 2, 3:
            client.call("snapshot_read", 0, saved["index"], saved["term"], offset)
        self.cli(token, "backup", self.node.cluster.directory)
        for method in "state_read", "snapshot_read", "snapshot":
            self.expect_lines("administrative request", 1, by="nightly", method=method)
        self.expect_event("nightly requested a backup")

    def test_denials_are_logged_on_every_interface_despite_the_flood_of_another_user(self):
        token = users(self.node, "add", "curious", "--read", "a/")
        flood = self.connect(users(self.node, "add", "flood", "--read", "a/"))
        for sent in [flood.send("status") for _ in range(100)]:
            self.assertRaises(RpcError, flood.wait, sent, TIMEOUT)
        client = self.connect(token)
        for call in ["scrub"], ["reload"], ["query", "kv", "get", {"key": "b"}]:
            self.assertRaises(RpcError, client.call, *call)
            self.expect_lines("request denied", 1, by="curious", method=call[0])
        source = """mk.http.route("GET", "/private", function() end)
            mk.command("private", function() end, { read_only = true, permission = "admin", help = "x" })"""
        self.cli(self.boss, "apps", "console", "worker", source)
        for method in "app_read", "app_call":
            self.assertRaises(RpcError, client.call, method, None, "worker", "private")
            self.expect_lines("request denied", 1, by="curious", method=method)
        for permission, *http in (
            ("observe", "GET", "/status"),
            ("route /private", "GET", "/private"),
            ("write c", "PUT", "/kv/c", "1"),
            ("write d", "POST", "/v3/kv/put", '{"key": "ZA=="}'),
        ):
            request(self.node, *http, token=token)
            self.expect_lines(
                "request denied", 1, reason=f'user "curious" needs the permission "{permission}"'
            )
        self.expect_lines("request denied", 20, by="flood")

    def test_each_refused_credential_is_logged_once_even_at_the_level_error(self):
        source = (
            """mk.http.route("GET", "/own", function() return {} end, { permission = "public" })"""
        )
        self.cli(self.boss, "apps", "console", "worker", source)
        self.cli(self.boss, "apps", "log-level", "error")
        self.addCleanup(self.cli, self.boss, "apps", "log-level", "info")
        revoked = users(self.node, "add", "former", "--observe")
        self.cli(self.boss, "users", "remove", "former")
        self.expect_lines("administrative request", 1, subject="former", by="boss")
        self.assertEqual(request(self.node, "GET", "/own", token="of-the-script")[0], 200)
        self.assertEqual(request(self.node, "GET", "/status")[0], 401)

        def call(*arguments):
            self.assertRaises(RpcError, self.connect(None).call, *arguments)

        def post(path, body, authorization=""):
            with contextlib.closing(https(self.node)) as connection:
                connection.request("POST", path, body, {"Authorization": authorization})
                self.assertGreaterEqual(connection.getresponse().status, 400)

        def grpc(token, method, fields):
            with contextlib.closing(EtcdClient(self.node.http, token, tls=True)) as client:
                self.assertRaises(GrpcError, client.call, method, **fields)

        attempts = (
            (call, "login", revoked),
            (call, "members_join", "guess", 7, "127.0.0.1:1"),
            (call, "members_join", ["key", "signature"]),
            (post, "/status", "", revoked),
            (post, "/status", "", "guess"),
            (post, "/v3/kv/range", "{}", revoked),
            (post, "/v3/watch", "{}", "guess"),
            (post, "/v3/kv/put", " " * 9000, revoked),
            (post, "/v3/auth/authenticate", json.dumps({"name": "guess", "password": self.boss})),
            (grpc, revoked, "Range", {"key": b"a"}),
            (grpc, "guess", "Range", {"key": b"a" * 9000}),
            (grpc, None, "Authenticate", {"name": "boss", "password": "guess"}),
        )
        for count, (attempt, *arguments) in enumerate(attempts, 1):
            attempt(*arguments)
            self.expect_lines("authentication failed", count)
        self.assertNotIn("guess", str(node_log.lines(self.node, "authentication failed")))

    def test_refused_credentials_are_limited_and_not_logged_at_the_level_off(self):
        # The limit is common to all clients, so it would affect the other tests of a shared node.
        node = self.enterContext(secured_cluster(n=1)).nodes[0]
        boss = users(node, "add", "boss", "--admin")
        self.cli(boss, "apps", "log-level", "off")
        users(node, "add", "unlogged", "--observe")
        self.cli(boss, "apps", "log-level", "warn")
        for _ in range(25):
            request(node, "GET", "/status", token="guess")
        self.assertEqual(node.stop(), 0)
        self.assertEqual(len(node_log.lines(node, "authentication failed")), 20)
        self.assertNotIn("unlogged", str(node_log.lines(node)))

    def test_an_update_applies_to_open_connections_and_keeps_leases(self):
        client = self.connect(users(self.node, "add", "moving", "--write", "app/"))
        lease = client.call("propose", "kv", "lease_grant", {"ttl_ms": 600000})["id"]
        waiting = client.send("query", *ENDLESS_QUERY)
        users(self.node, "update", "moving", "--write", "new/")
        self.assertRaisesRegex(RpcError, "denied", client.wait, waiting, TIMEOUT)
        self.assertRaisesRegex(
            RpcError, "denied", client.call, "propose", "kv", "set", {"key": "app/x", "value": 1}
        )
        client.call("propose", "kv", "set", {"key": "new/x", "value": 1, "lease": lease})

    def test_an_update_ends_an_etcd_watch(self):
        token = users(self.node, "add", "watcher", "--read", "w")
        connection = self.enterContext(contextlib.closing(https(self.node)))
        connection.request(
            "POST", "/v3/watch", '{"create_request": {"key": "dw=="}}', bearer(token)
        )
        stream = connection.getresponse()
        self.assertIn(b"created", stream.readline())
        users(self.node, "update", "watcher", "--read", "other/")
        self.cli(self.boss, "kv", "set", "w", "1")
        for line in stream:
            self.assertNotIn(b"events", line)

    def test_a_pending_read_of_a_demoted_administrator_loses_its_privileges(self):
        boss = self.connect(self.boss)
        client = self.connect(users(self.node, "add", "demoted", "--admin"))
        lease = boss.call("propose", "kv", "lease_grant", {"ttl_ms": 600000})["id"]
        write = "propose", "kv", "set", {"key": "private", "value": 1, "lease": lease}
        index = boss.call(*write)["version"] + 100
        options = {"read": "local", "index": index, "timeout_ms": 600000}
        waiting = client.send("query", "kv", "lease", {"id": lease, "keys": True}, options)
        client.call("status")  # The node has now queued the read.
        users(self.node, "update", "demoted", "--write", "other/")
        while boss.call(*write)["version"] < index:
            pass
        self.assertRaisesRegex(RpcError, "another user", client.wait, waiting, TIMEOUT)

    def test_a_permission_that_would_allow_nothing_is_refused(self):
        self.cli(self.boss, "propose", "kv", "protect", '{"prefix": "custom/"}')
        self.cli(self.boss, "users", "add", "team", "--write", "task", "--write", "", "--lock", "a")
        for grant in (
            "--write=tasks-app/",
            "--write=custom/a",
            "--write=lock/a/",
            "--lock=tasks-app",
            "--lock=singleton",
            "--command=kv",
            "--route=hook",
        ):
            for action in "add", "update":
                self.assertIn(
                    "cannot grant", self.cli(self.boss, "users", action, "team", grant, code=2)
                )
        self.cli(self.boss, "users", "update", "team", "--write=tasks-app/", "--programs")

    def test_the_node_replaces_the_user_and_time_of_a_record(self):
        key = "mk.control/worker/forged/"
        self.propose("set", key=key + "set", value=FORGED)
        self.propose("create", prefix=key, value=FORGED)
        self.client.call(
            "propose", "kv", "set", {b"value": {b"user": "other"}, b"key": key.encode() + b"binary"}
        )
        self.propose(
            "txn",
            compare=[{"key": key, "version": 1}],
            ops=[],
            otherwise=[{"op": "txn", "ops": [{"op": "set", "key": key + "txn", "value": FORGED}]}],
        )
        records = [
            item["value"]
            for item in self.client.call("query", "kv", "list", {"prefix": key})["items"]
        ]
        self.assertEqual(
            [(record["user"], record["at_ms"] > 1) for record in records], [("oncall", True)] * 4
        )
        self.expect_event("oncall paused it")
        for args in ({"keep_value": True}, {"value": FORGED, "lease": 1}, {"value": "x" * 20000}):
            self.assertRaisesRegex(
                RpcError, "control record", self.propose, "set", key=key + "set", **args
            )

    def test_only_an_administrator_can_force_the_end_of_a_maintenance(self):
        forced = {"key": "mk.control/service/web", "value": {"is_forced": True}}
        self.assertRaisesRegex(RpcError, "denied.*admin", self.propose, "set", **forced)
        self.assertRaisesRegex(
            RpcError, "denied.*admin", self.propose, "txn", ops=[{"op": "set", **forced}]
        )
        self.cli(self.boss, "propose", "kv", "set", json.dumps(forced))

    def test_every_way_of_lifting_a_state_is_recorded(self):
        key = "mk.control/node/n9/drain"
        for lift, message in (
            (lambda: self.propose("set", key=key, value={"note": ""}), "changed"),
            (lambda: self.propose("set", key=key, value=0), "requested kv set"),
            (
                lambda: request(self.node, "DELETE", "/kv/" + key, token=self.oncall),
                "requested kv delete",
            ),
            (lambda: self.propose("delete_range", prefix=key), "requested kv delete_range"),
            (lambda: self.propose("txn", ops=[{"op": "delete", "key": key}]), "requested kv txn"),
        ):
            self.propose("set", key=key, value={"state": "draining", "action": "drained n9"})
            lift()
            self.expect_event(f"oncall {message} {key}")

    def test_the_log_distinguishes_setting_a_state_from_lifting_it(self):
        def logged():
            return [
                (line["state"], line["action"])
                for line in node_log.lines(self.node, "administrative request")
                if line.get("subject") == key
            ]

        key = "mk.control/worker/logged"
        self.propose("set", key=key, value={"state": "paused", "action": "paused\nit"})
        self.propose("set", key=key, value={"action": "resumed it"})
        wait_until(lambda: len(logged()) == 2, TIMEOUT, "the log")
        self.assertEqual(logged(), [("paused", "paused?it"), ("", "resumed it")])

    def test_a_user_cannot_displace_the_records_of_another(self):
        self.cli(self.boss, "kv", "set", "mk.control/worker/kept", "1")
        self.expect_event("boss requested kv set mk.control/worker/kept")
        for batch in range(10):
            keys = [f"mk.control/worker/{batch}/{i}".ljust(150, "x") for i in range(60)]
            for sent in [self.client.send("propose", "kv", "delete", {"key": key}) for key in keys]:
                self.client.wait(sent, TIMEOUT)
            self.expect_event("oncall requested kv delete " + keys[-1])
        self.assertNotIn("mk.control/worker/0/0", str(self.messages()))
        self.assertIn("boss requested kv set mk.control/worker/kept", self.messages())

    def test_a_long_key_cannot_hide_another_from_the_record(self):
        ops = [
            {"op": "delete", "key": "mk.control/" + name}
            for name in ("worker/" + "a" * 300, "node/n9/drain")
        ]
        self.assertRaisesRegex(RpcError, "cannot audit", self.propose, "txn", ops=ops)
        self.propose("txn", ops=ops[:1])

    def test_administration_is_recorded_but_failures_and_data_are_not(self):
        self.cli(self.boss, "kv", "set", "unrecorded", "1")
        self.cli(self.boss, "kv", "delete", "unrecorded")
        with contextlib.closing(rpc(self.node, self.boss)) as client:
            self.assertRaises(RpcError, client.call, "members_promote", "unrecorded")
            client.call("load", 'return { name = "orders", version = 1, apply = {} }')
        self.cli(self.boss, "machines", "remove", "orders")
        self.cli(self.boss, "quota", "set", "65MiB")
        self.cli(self.boss, "propose", "kv", "protect", '{"prefix": "jobs/"}')
        for action in ("load orders", "orders mk.remove", "mk.quota set", "kv protect jobs/"):
            self.expect_event("boss requested " + action)
        self.expect_event("a local administrator requested mk.users add boss")
        self.assertNotIn("unrecorded", str(self.messages()))
        wait_until(
            lambda: any(
                (line["method"], line["by"]) == ("orders mk.remove", "boss")
                for line in node_log.lines(self.node, "administrative request")
            ),
            TIMEOUT,
            "the log",
        )

    def test_the_pages_of_a_purge_are_one_event(self):
        wait_until(
            lambda: moonkeeper("tasks", "list", env={"MOONKEEPER_TOKEN": self.boss}).returncode
            == 0,
            TIMEOUT,
            "the queue",
        )
        boss = self.enterContext(contextlib.closing(rpc(self.node, self.boss)))
        for page in {"state": "done"}, {"state": "done", "after": "1"}, {"state": "failed"}:
            boss.call("propose", "mk.jobs", "purge", {"queue": "tasks", **page})
        wait_until(
            lambda: "purged the failed runs" in str(self.messages()), TIMEOUT, "the last event"
        )
        self.assertEqual(str(self.messages()).count("purged the done runs"), 1)

    def test_an_operator_controls_work_but_cannot_add_any(self):
        for queue in "cron", "tasks":
            wait_until(
                lambda: moonkeeper(
                    "query",
                    "mk.jobs",
                    "kinds",
                    f'{{"queue": "{queue}"}}',
                    env={"MOONKEEPER_TOKEN": self.oncall},
                ).returncode
                == 0,
                TIMEOUT,
                queue,
            )
        wait_until(
            lambda: re.search("web +running", self.cli(self.oncall, "workers", "list")),
            TIMEOUT,
            "the worker",
        )
        task = self.cli(self.boss, "tasks", "submit", "--", "sleep", "600").strip()
        for command in (
            "cron pause yearly",
            "cron resume yearly",
            "workers restart web",
            "singletons list",
            "workers stop web",
            f"tasks cancel {task}",
        ):
            self.cli(self.oncall, *command.split())
        wait_until(
            lambda: "canceled" in self.cli(self.oncall, "tasks", "list"), TIMEOUT, "the task to end"
        )
        self.expect_event(f"oncall canceled the run {task} in the queue tasks")
        self.expect_event("oncall paused yearly in the queue cron")
        moonkeeper(
            "cron", "run", "yearly", env={"MOONKEEPER_DATA_DIR": self.node.data, "SUDO_USER": "ann"}
        )
        self.expect_event("ann (local) requested a run of yearly in the queue cron")
        kinds = {
            event["kind"]
            for event in self.client.call("events")["events"]
            if event.get("subject") == "cron/yearly"
        }
        self.assertEqual(kinds, {"operator_command", "run_requested"})
        self.assertNotRegex(str(self.messages()), "requested mk.jobs")
        self.assertIn(
            "too few voters", self.cli(self.oncall, "drain", "n1", "--deadline", "0", code=1)
        )
        self.cli(self.oncall, "undrain", "n1")
        for command in (
            "tasks submit -- id",
            f"tasks retry {task}",
            "labels add n1 ssd",
            "cron run yearly",
        ):
            self.assertIn(
                'the permission "programs"', self.cli(self.oncall, *command.split(), code=1)
            )

    def test_only_an_administrator_changes_a_lease_limit(self):
        self.cli(self.boss, "users", "limit", "oncall", "--leases", "5000")
        self.expect_event("boss requested kv lease_limit oncall")
        self.assertRaisesRegex(
            RpcError, "admin", self.propose, "lease_limit", name="oncall", limit=6000
        )
        self.assertRegex(self.cli(self.boss, "users", "limit", "oncall"), "oncall +0 +5000")

    def test_status_suggests_no_command_that_an_operator_has_planted(self):
        for i, undo in enumerate(
            ("tasks submit planted", "undrain n1;planted", "workers start a --prefix b")
        ):
            self.propose(
                "set", key=f"mk.control/worker/undo/{i}", value={"state": "paused", "undo": undo}
            )
        output = self.cli(self.boss, "status")
        self.assertIn("moonkeeper workers start a --prefix b", output)
        self.assertNotIn("planted", output)


if __name__ == "__main__":
    main()
