#!/usr/bin/env python3
"""Per-user shares of commands and HTTP resources, and permissions that change during a request."""
import contextlib
import http.client
import os
import sys
import tempfile
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, failure, main  # noqa: E402
from grpc_client import Channel, GrpcError, prefixed  # noqa: E402
from msgpack_rpc import Client, RpcError  # noqa: E402
from secured import TIMEOUT, bearer, users  # noqa: E402

PENDING, HTTP_CONNECTIONS = 16, 64
SCRIPT = """
local mk = require "moonkeeper"
local reports, resume = mk.task.channel(), mk.task.event()
local function route(path, fn)
  mk.http.route("GET", path, function() return { body = fn() or "" } end, { as_user = true })
end
mk.http.route("GRPC", "/r/:method", function() resume:wait() return {} end, { timeout_ms = 600000 })
route("/r/resume", function() resume:set() end)
route("/r/report", function() return reports:recv() end)
route("/r/watch", function()
  mk.timer.after(0, function()
    local watch = mk.kv.watch "a/"
    reports:send "watching"
    repeat
      local event, err = watch:next()
      reports:send(event and event.key or err.code)
    until err
  end)
end)
route("/r/write_later", function()
  mk.timer.after(0, function()
    resume:wait()
    local _, err = mk.kv.set("a/late", 1)
    reports:send(err and err.code or "written")
  end)
end)
"""


def outcome(client, request):
    try:
        client.wait(request)
        return "ok"
    except RpcError as error:
        return error.code


class UserIsolation(unittest.TestCase):
    def start(self, n=1, limits=""):
        script = self.enterContext(tempfile.NamedTemporaryFile("w", suffix=".lua"))
        script.write(SCRIPT)
        script.flush()
        self.cluster = Cluster(
            BINARY,
            n=n,
            apps=f'{{ name = "app", script = "{script.name}" }}',
            extra=f"tokens = true, limits = {{ pending = {PENDING}, {limits} }},",
        )
        self.cluster.__enter__()
        self.node = self.cluster.wait_settled()
        self.admin = users(self.node, "add", "boss", "--admin")
        self.user, self.other = self.add_user("user"), self.add_user("other")
        wait_until(
            lambda: self.get("/readyz", self.admin)[0] == 200, TIMEOUT, "the script to start"
        )

    def tearDown(self):
        self.cluster.__exit__(*failure(self))

    def add_user(self, name):
        return users(self.node, "add", name, "--write", "a/", "--route", "/r/")

    def login(self, token):
        client = Client(f"127.0.0.1:{self.node.client}")
        self.addCleanup(client.close)
        client.call("login", token)
        return client

    def send(self, path, token):
        connection = http.client.HTTPConnection("127.0.0.1", self.node.http, timeout=TIMEOUT)
        self.addCleanup(connection.close)
        connection.request("GET", path, headers=bearer(token))
        return connection

    def get(self, path, token):
        """Returns the status and body. The connection stays open."""
        response = self.send(path, token).getresponse()
        return response.status, response.read().decode()

    def report(self):
        return self.get("/r/report", self.admin)[1]

    def stop_followers(self):
        """Keeps all further commands pending. Returns the stopped nodes."""
        followers = [node for node in self.cluster.nodes if node is not self.node]
        for node in followers:
            node.stop()
        return followers

    def propose(self, client, command, **args):
        """Returns a request ID once the node has authorized the command."""
        request = client.send("propose", "kv", command, args, {"timeout_ms": TIMEOUT * 1000})
        client.call("members")
        return request

    def test_a_user_gets_half_of_the_pending_commands(self):
        self.start(n=3)
        clients = [self.login(self.user)] * (PENDING // 2 + 1) + [
            self.login(self.other),
            self.login(self.admin),
        ]
        followers = self.stop_followers()
        requests = [self.propose(client, "set", key="a/1", value=1) for client in clients]
        followers[0].start()
        self.assertEqual(
            list(map(outcome, clients, requests)), ["ok"] * (PENDING // 2) + ["busy", "ok", "ok"]
        )

    def test_a_backlog_of_commands_does_not_delay_another_user(self):
        self.start(n=3)
        greedy, other = self.login(self.user), self.login(self.other)
        followers = self.stop_followers()
        backlog = [self.propose(greedy, "set", key="a/1", value="x" * 1500000) for _ in range(6)]
        late = self.propose(other, "set", key="a/2", value=1)
        followers[0].start()
        indexes = [greedy.wait(request, TIMEOUT)["index"] for request in backlog]
        self.assertEqual(indexes, sorted(indexes))
        self.assertLess(other.wait(late, TIMEOUT)["index"], indexes[2])

    def test_a_short_timeout_does_not_reopen_the_window(self):
        self.start(n=3)
        client = self.login(self.user)
        self.stop_followers()
        calls = [
            ("propose", "kv", "set", {"key": "a/1", "value": "x" * 1500000}, {"timeout_ms": 20})
        ] * 3
        outcomes = [outcome(client, client.send(*call)) for call in calls]
        self.assertIn(outcomes[2], ("timeout", "not_leader"), outcomes)  # It was never sent.

    def test_a_user_gets_half_of_the_http_connections(self):
        self.start(limits=f"http_clients = {HTTP_CONNECTIONS}")
        tokens = [self.user] * (HTTP_CONNECTIONS // 2 + 1) + [self.other, self.admin]
        statuses = [self.get("/kv/a/missing", token)[0] for token in tokens]
        self.assertEqual((set(statuses[:-3]), statuses[-3:]), ({404}, [503, 404, 404]))
        with contextlib.closing(
            http.client.HTTPConnection("127.0.0.1", self.node.http, timeout=TIMEOUT)
        ) as connection:
            connection.request(
                "PUT", "/kv/a/large", "1" * 10000, {"Authorization": f"Bearer {self.user}"}
            )
            self.assertEqual(connection.getresponse().status, 503)

    def test_requests_to_scripts_are_queued_within_the_memory_budget(self):
        self.start(limits="client_bytes = 32 << 20")
        client = self.enterContext(contextlib.closing(Channel(self.node.http, timeout=TIMEOUT)))
        metadata = {
            "token": self.user,
            "padding": "x" * 12000,
        }  # About 900 such calls fill the queue.
        calls = []
        for i in range(1200):  # A connection starts only 128 calls of each method at a time.
            calls.append(client.open(f"/r/{i // 100}", metadata))
            calls[-1].write(prefixed(b""), end=True)
        while not (rejected := [call for call in calls if call.ended]):
            client.read_frame()
        with self.assertRaisesRegex(GrpcError, "status 14: .*limits.client_bytes"):
            rejected[0].receive()
        self.assertEqual(self.get("/r/resume", self.other)[0], 200)
        self.assertEqual([call.receive() for call in calls[:500]], [None] * 500)

    def test_a_write_in_flight_cannot_enter_a_protected_prefix(self):
        self.start(n=3)
        clients = self.login(self.admin), self.login(self.user)
        followers = self.stop_followers()
        requests = (
            self.propose(clients[0], "protect", prefix="a/jobs/"),
            self.propose(clients[1], "set", key="a/jobs/planted", value=1),
        )
        followers[0].start()
        self.assertEqual(list(map(outcome, clients, requests)), ["ok", "denied"])

    def test_a_watch_survives_a_rotation_but_not_the_removal_of_its_user(self):
        self.start()
        admin = self.login(self.admin)
        self.get("/r/watch", self.user)
        self.assertEqual(self.report(), "watching")
        for change, expected in ("rotate", "a/1"), ("remove", "denied"):
            users(self.node, change, "user")
            admin.call("propose", "kv", "set", {"key": "a/1", "value": 1})
            self.assertEqual(self.report(), expected)

    def test_removing_a_user_ends_its_idle_watches(self):
        self.start()
        self.get("/r/watch", self.user)
        self.assertEqual(self.report(), "watching")
        users(self.node, "remove", "user")
        self.assertEqual(self.report(), "denied")

    def test_a_task_does_not_pass_to_a_new_user_with_the_same_name(self):
        self.start()
        self.get("/r/write_later", self.user)
        users(self.node, "remove", "user")
        self.add_user("user")
        self.get("/r/resume", self.admin)
        self.assertEqual(self.report(), "denied")


if __name__ == "__main__":
    main()
