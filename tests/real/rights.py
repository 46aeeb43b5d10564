#!/usr/bin/env python3
"""Who may do what: every method and every HTTP path, asked without a token and with each right; what the node's own
user may on its host; what a user may do to keys, locks and leases."""
import base64
import hashlib
import http.client
import json
import os
import re
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from msgpack_rpc import Client, RpcError  # noqa: E402

NOBODY = 65534
USERS = os.path.join(os.path.dirname(os.path.abspath(__file__)), "../../lua/moonkeeper/machines/users.sm.lua")
RIGHTS = ["admin", "observe", "lead", "programs", "read a/", "write a/", "lock a", "command jobs", "query jobs", "route /r",
          "backup"]
ROUTES = """
local mk = require "moonkeeper"
local function who(req)
  return { body = (req.user or "nobody") .. " " .. (req.headers.authorization and "told" or "kept") }
end
mk.http.route("GET", "/r/closed", who)
mk.http.route("GET", "/r/public", who, { right = "public" })
mk.http.route("GET", "/r/observe", who, { right = "observe" })
mk.http.route("GET", "/r/program", function()
  return { body = mk.exec.run({ "sh", "-c", '"$MOONKEEPER_PROGRAM" users list -o simple' }).stdout }
end)
mk.http.route("GET", "/r/as_user", function()
  local function read()
    local _, err = mk.kv.get "a/1"
    return err and err.code or "read"
  end
  return { body = read() .. " " .. mk.task.spawn(read):join() }
end, { right = "public", as_user = true })
local writes = mk.task.channel()
local function write()
  local _, err = mk.kv.set("a/deferred", 1)
  writes:send(err and err.code or "written")
end
mk.http.route("GET", "/r/deferred", function()
  mk.timer.after(0, write)
  mk.on("test.write", write, { once = true })
  assert(not pcall(mk.http.route, "GET", "/r/new", write) and not pcall(mk.cluster.handle, "new", write))
  return { body = writes:recv() }
end, { right = "public", as_user = true })
mk.http.route("GET", "/r/emit", function()
  mk.emit "test.write"
  return { body = writes:recv() }
end, { right = "public" })
mk.http.route("GET", "/r/watch", function()
  return { body = function(send)
    local changes = mk.kv.watch "a/"
    send "begun\\n"
    for change in changes do send(change.key) end
  end }
end, { right = "public" })
mk.http.route("GET", "/r/watch_as_user", function(req)
  local changes, err = mk.kv.watch("a/", { from = tonumber(req.query.from) })
  if not changes then return { body = err.code } end
  return { body = function(send)
    send "begun\\n"
    for change in changes do send(change.key) end
  end }
end, { right = "public", as_user = true })
mk.http.route("GET", "/r/slow", function()
  return { body = function(send) for _ = 1, 15 do send "x" mk.task.sleep(100) end end }
end, { right = "public" })
mk.http.route("GET", "/r/long", function()
  return { body = function(send) for _ = 1, 100 do send "x" mk.task.sleep(100) end end }
end, { right = "observe" })
"""
OPEN_PATHS = "/healthz", "/livez", "/readyz", "/leader", "/follower"  # for load balancers
JOBS = """return { name = "jobs", version = 1, init = function(st) st.n = 0 end,
  apply = { add = function(st, _, meta) st.n = st.n + 1; return meta.user end },
  query = { count = function(st) return st.n end } }"""


def table(topic):
    """What the node's own table has, by name: the right that it needs."""
    rows = json.loads(moonkeeper("help", topic, "-o", "json").stdout)
    return {name: re.search(r"Right: (\w+)$", text).group(1) for name, _, text in rows}


def as_nobody(ask):
    """What ask() returns, an int below 256, in a process of another user."""
    pid = os.fork()
    if pid == 0:
        status = 255
        try:
            os.setgroups([])
            os.setgid(NOBODY)
            os.setuid(NOBODY)
            status = ask()
        finally:
            os._exit(status)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def add_user(client, name, *rights):
    """Its token."""
    client.call("propose", "mk.users", "add", {
        "name": name, "hash": hashlib.sha256(f"secret of {name}".encode()).digest(), "rights": rights})
    return f"secret of {name}"


def add_first_user(node):
    owner = Client(node.address())
    with open(USERS) as f:
        owner.call("load", f.read())
    token = add_user(owner, "first", "observe")
    owner.close()
    return token


class Tokens(unittest.TestCase):
    """A node that asks for tokens, as one does that other machines reach."""
    @classmethod
    def setUpClass(cls):
        cls.cluster = Cluster(BINARY, n=1, extra="tokens = true,")
        script = os.path.join(cls.cluster.folder, "routes.lua")
        with open(script, "w") as f:
            f.write(ROUTES)
        cls.cluster.set_apps(f'{{ script = "{script}" }}')
        cls.cluster.__enter__()
        cls.node = cls.cluster.wait_leader()
        cls.owner = Client(cls.node.address())
        with open(USERS) as f:
            cls.owner.call("load", f.read())
        cls.owner.call("load", JOBS)
        cls.tokens = {right: add_user(cls.owner, f"u{i}", right) for i, right in enumerate(RIGHTS)}

    @classmethod
    def tearDownClass(cls):
        cls.cluster.__exit__(None, None, None)

    def connect(self, right=None):
        client = Client(f"127.0.0.1:{self.node.client}")
        self.addCleanup(client.close)
        if right:
            client.call("login", self.tokens[right])
        return client

    def is_denied(self, client, method, *params):
        try:
            client.call(method, *params)
        except RpcError as e:
            return e.code == "denied"
        return False

    def get(self, path, right=None, header=None, **more):
        connection = http.client.HTTPConnection("127.0.0.1", self.node.http, timeout=10)
        self.addCleanup(connection.close)
        header = header or right and f"Bearer {self.tokens[right]}"
        connection.request("GET", path, headers={**({"Authorization": header} if header else {}), **more})
        return connection.getresponse()

    def test_each_method_needs_its_right(self):
        for method, needed in table("methods").items():
            if needed == "none":
                self.assertIn(method, ("login", "members_join"))  # these take tokens themselves
                continue
            with self.subTest(method=method):
                self.assertTrue(self.is_denied(self.connect(), method))
                for right in RIGHTS:
                    may = right == "admin" or needed in ("any", right)
                    # Without parameters: those of the machines are another test's.
                    self.assertEqual(not self.is_denied(self.connect(right), method), may, right)
        wait_until(lambda: self.node.status()["role"] == "leader", 10, "it leads again")

    def test_each_path_needs_its_right(self):
        for path, needed in table("http").items():
            with self.subTest(path=path):
                self.assertEqual(self.get(path).status == 401, needed != "none")
                self.assertEqual(needed == "none", path in OPEN_PATHS)
                for right in RIGHTS:
                    if path != "/events" or right not in ("admin", "observe"):  # that one has no end
                        may = right == "admin" or needed in ("any", "none", right)
                        status = self.get(path, right).status
                        self.assertTrue(status != 401 and (may or status == 403), (right, status))

    def test_why_a_node_is_not_ready_is_for_who_may_observe_it(self):
        cluster = Cluster(BINARY, n=1, extra="tokens = true,")
        script = os.path.join(cluster.folder, "fails.lua")
        with open(script, "w") as f:
            f.write('error("because of this")')
        cluster.set_apps(f'{{ script = "{script}" }}')
        with cluster:
            node = cluster.wait_leader()
            token = add_first_user(node)
            connection = http.client.HTTPConnection("127.0.0.1", node.http, timeout=10)
            for header, is_told in ({}, False), ({"Authorization": f"Bearer {token}"}, True):
                connection.request("GET", "/readyz", headers=header)
                answer = connection.getresponse()
                self.assertEqual((answer.status, b"because of this" in answer.read()), (503, is_told))
            connection.close()

    def test_strangers_hear_nothing_of_what_there_is(self):
        for path in "/", "/nothing", "/r/closed", "/kv/a", "/lease/1/2":
            answer = self.get(path)
            self.assertEqual(answer.status, 401)
            self.assertIn("Basic", answer.getheader("WWW-Authenticate"))
            self.assertNotIn(b"there is no", answer.read())
        self.assertTrue(self.is_denied(self.connect(), "nothing"))
        self.assertTrue(self.is_denied(self.connect(), "login", "a guess"))
        self.assertEqual(self.get("/status", header="Bearer a guess").status, 401)

    def test_machines(self):
        for method, name in ("propose", "add"), ("query", "count"):
            for right in RIGHTS:
                may = right in ("admin", "command jobs") or (method == "query" and right == "query jobs")
                self.assertEqual(not self.is_denied(self.connect(right), method, "jobs", name), may, right)
                self.assertEqual(not self.is_denied(self.connect(right), method, "mk.users", "list"), right == "admin")
        self.assertEqual(self.connect("command jobs").call("propose", "jobs", "add"), "u7")

    def test_keys(self):
        writer, reader = self.connect("write a/"), self.connect("read a/")
        writer.call("propose", "kv", "set", {"key": "a/1", "value": 1})
        self.assertEqual(reader.call("query", "kv", "get", {"key": "a/1"})["value"], 1)
        self.assertTrue(self.is_denied(reader, "propose", "kv", "set", {"key": "a/1", "value": 1}))
        for args in ({"ops": [{"op": "set", "key": "a/2", "value": 1}, {"op": "get", "key": "b"}]},
                     {"ops": [{"op": "txn", "ops": [{"op": "delete", "key": "b"}]}]},
                     {"compare": [{"key": "b", "version": 0}], "ops": []},
                     {"ops": [], "otherwise": [{"op": "delete_range", "prefix": ""}]}):
            self.assertTrue(self.is_denied(writer, "propose", "kv", "txn", args), args)
        with self.assertRaisesRegex(RpcError, 'the right "write b/c"'):
            writer.call("propose", "kv", "set", {"key": "b/c", "value": 1})
        with self.assertRaisesRegex(RpcError, 'the right "programs"'):
            writer.call("propose", "kv", "create", {"prefix": "tasks/task/", "value": 1})
        self.connect("programs").call("propose", "kv", "create", {"prefix": "tasks/task/", "value": 1})

    def test_keys_over_http(self):
        def send(method, path, body, right="write a/"):
            connection = http.client.HTTPConnection("127.0.0.1", self.node.http, timeout=10)
            self.addCleanup(connection.close)
            connection.request(method, path, body, {"Authorization": f"Bearer {self.tokens[right]}"})
            return connection.getresponse().status
        for key, status in ("a/http", 200), ("b/http", 403), ("tasks/http", 403):
            proposal = {"machine": "kv", "command": "set", "args": {"key": key, "value": 1}}
            self.assertEqual(send("PUT", f"/kv/{key}", "x"), status)
            self.assertEqual(send("POST", "/propose", json.dumps(proposal)), status)
            self.assertEqual(send("PUT", f"/kv/{key}", "x", "read a/"), 403)

    def test_changes_of_keys(self):
        reader = self.connect("read a/")
        reader.call("changes", "a/b", 1, 0)
        for prefix in "", "a", "b/":
            self.assertTrue(self.is_denied(reader, "changes", prefix, 1, 0))

    def changes(self, token, prefix):
        """The key of the next change that this user is sent; None: the stream has ended."""
        answer = self.get(f"/changes?prefix={prefix}", header=f"Bearer {token}")
        self.assertEqual(answer.status, 200)

        def read():
            for line in answer:
                if line.startswith(b"data: "):
                    return json.loads(line[6:])["key"]
            return None
        self.assertTrue(answer.readline().startswith(b"id: "))
        return read

    def test_who_has_fewer_rights_is_sent_no_more(self):
        """The next change, an instant later, is not for them any more, by whatever way they wait for it."""
        def replace(name, secret, rights):
            self.owner.call("propose", "mk.users", "remove", {"name": name})
            if rights:
                token = hashlib.sha256(secret.encode()).digest()
                self.owner.call("propose", "mk.users", "add", {"name": name, "hash": token, "rights": rights})
        cases = ((["read a/", "observe"], ["read b/"], None), (["read a/"], [], None), (["admin"], ["read b/"], None),
                 (["admin"], [], None), (["read a/"], ["read a/"], "another"))
        for i, (had, has, secret) in enumerate(cases):
            with self.subTest(had=had, has=has):
                name = f"fewer{i}"
                token, client = add_user(self.owner, name, *had), self.connect()
                client.call("login", token)
                index = self.owner.call("propose", "kv", "set", {"key": "a/next", "value": 0})["index"]
                stream, route = self.changes(token, "a/"), self.get("/r/watch", header=f"Bearer {token}")
                self.assertEqual(route.readline(), b"begun\n")
                waiting = [client.send("changes", "a/", index + 1, 20000),
                           client.send("query", "kv", "get", {"key": "a/next"}, {"changed_from": index, "timeout_ms": 20000})]
                replace(name, secret or token, has)
                self.owner.call("propose", "kv", "set", {"key": "a/next", "value": 1})
                self.assertIsNone(stream())
                with self.assertRaises(http.client.IncompleteRead) as broken:
                    route.read()
                self.assertEqual(broken.exception.partial, b"")
                for call in waiting:
                    with self.assertRaisesRegex(RpcError, "denied"):
                        client.wait(call)

    def test_other_users_are_sent_on(self):
        stream = self.changes(self.tokens["read a/"], "a/b")
        add_user(self.owner, "other", "observe")
        self.owner.call("propose", "mk.users", "remove", {"name": "other"})
        self.owner.call("propose", "kv", "set", {"key": "a/bc", "value": 1})
        self.assertEqual(stream(), "a/bc")
        for prefix in "", "a", "b/":
            self.assertEqual(self.get(f"/changes?prefix={prefix}", "read a/").status, 403)

    def test_leases_and_locks(self):
        writer, holder = self.connect("write a/"), self.connect("lock a")
        lease = writer.call("propose", "kv", "lease_grant", {"ttl_ms": 60000})["id"]
        for command in "lease_keep", "lease_revoke":
            self.assertTrue(self.is_denied(holder, "propose", "kv", command, {"id": lease}))
        ticket = {"prefix": "lock/a/", "value": 1}
        self.assertTrue(self.is_denied(holder, "propose", "kv", "create", {**ticket, "lease": lease}))
        holder.call("propose", "kv", "create", ticket)
        holder.call("propose", "kv", "fence", {"name": "a", "token": 1})
        self.assertTrue(self.is_denied(writer, "propose", "kv", "create", ticket))
        self.assertTrue(self.is_denied(writer, "propose", "kv", "set", {
            "key": "a/3", "value": 1, "fence": {"name": "a", "token": 1 << 40}}))
        writer.call("propose", "kv", "lease_revoke", {"id": lease})

    def test_what_one_sends_under_a_key_answers_no_other(self):
        first = self.connect("write a/").call("propose", "kv", "create", {"prefix": "a/", "value": 1}, {"id": "x"})
        again = self.connect("write a/").call("propose", "kv", "create", {"prefix": "a/", "value": 1}, {"id": "x"})
        other = self.connect("programs").call("propose", "kv", "create", {"prefix": "tasks/", "value": 1}, {"id": "x"})
        self.assertEqual(first, again)
        self.assertTrue(other["key"].startswith("tasks/"))

    def test_routes_of_scripts(self):
        for path, rights in ("/r/closed", ["admin", "route /r"]), ("/r/observe", ["admin", "observe"]):
            for right in RIGHTS:
                self.assertEqual(self.get(path, right).status, 200 if right in rights else 403)
        self.assertEqual(self.get("/r/public").read(), b"nobody kept")
        self.assertEqual(self.get("/r/public", "observe").read(), b"u1 kept")
        self.assertEqual(self.get("/r/public", header="Bearer of the script").read(), b"nobody told")
        self.assertEqual(self.get("/r/closed", header="Bearer of the script").status, 401)

    def test_who_shows_a_token_of_the_script_is_sent_all(self):
        self.assertEqual(self.get("/r/slow", header="Bearer of the script").read(), b"x" * 15)

    def test_programs_of_scripts_need_no_token(self):
        self.assertIn(b"u0\n", self.get("/r/program", "admin").read())

    def test_a_route_may_have_the_rights_of_who_asks(self):
        for right in [None] + RIGHTS:
            may = right in ("admin", "read a/", "write a/")
            self.assertEqual(self.get("/r/as_user", right).read(), b"read read" if may else b"denied denied", right)

    def test_timers_and_hooks_keep_the_permissions_of_the_user(self):
        for right, expected in ("read a/", b"denied"), ("write a/", b"written"):
            self.assertEqual(self.get("/r/deferred", right).read(), expected)
            self.assertEqual(self.get("/r/emit").read(), expected)
        token = add_user(self.owner, "temporary", "write a/")
        self.assertEqual(self.get("/r/deferred", header=f"Bearer {token}").read(), b"written")
        self.owner.call("propose", "mk.users", "remove", {"name": "temporary"})
        self.assertEqual(self.get("/r/emit").read(), b"denied")

    def test_watches_of_routes_have_the_rights_of_who_asks(self):
        index = self.owner.call("propose", "kv", "set", {"key": "a/watch", "value": 0})["index"]
        for query in "", f"?from={index}":
            path = "/r/watch_as_user" + query
            for right in "observe", "read a/", "admin":
                answer = self.get(path, right)
                if right == "observe":
                    self.assertEqual(answer.read(), b"denied")
                    continue
                self.assertEqual(answer.readline(), b"begun\n")
                self.owner.call("propose", "kv", "set", {"key": "a/watch", "value": 1})
                self.assertEqual(answer.read(7), b"a/watch")

    def test_browsers_ask_for_a_password(self):
        pair = base64.b64encode(f"me:{self.tokens['observe']}".encode()).decode()
        self.assertEqual(self.get("/", header=f"Basic {pair}").status, 200)
        # They would send it along for any page that they show.
        foreign = {"Sec-Fetch-Site": "cross-site"}
        self.assertEqual(self.get("/r/observe", header=f"Basic {pair}", **foreign).status, 401)

    def test_who_is_removed_is_out_at_once(self):
        client, token = self.connect(), add_user(self.owner, "gone", "observe", "read a/")
        client.call("login", token)
        client.call("status")
        events = self.get("/events", header=f"Bearer {token}")
        stream = self.get("/r/long", header=f"Bearer {token}")
        self.owner.call("propose", "kv", "delete", {"key": "a/watched"})
        watch = client.send("query", "kv", "get", {"key": "a/watched"}, {"changed_from": 0, "timeout_ms": 20000})
        self.owner.call("propose", "mk.users", "remove", {"name": "gone"})
        self.assertTrue(self.is_denied(client, "status"))
        events.read()  # it ends
        with self.assertRaises(http.client.IncompleteRead):
            stream.read()
        self.owner.call("propose", "kv", "set", {"key": "a/watched", "value": 1})
        with self.assertRaisesRegex(RpcError, "denied"):
            client.wait(watch)

    def test_many_users(self):
        """More than the node is told in one answer."""
        names = [f"many{i:03}" for i in range(250)]
        tokens = [add_user(self.owner, name, "observe") for name in names]
        listed = moonkeeper("users", "list", "-o", "simple", env={"MOONKEEPER_DATA_DIR": self.node.data}).stdout.split()
        self.assertEqual([name for name in listed if name in names], names)
        for i in 0, 99, 100, 249:
            self.assertEqual(self.connect().call("login", tokens[i])["user"], names[i])

    def test_strangers_keep_nobody_out(self):
        with Cluster(BINARY, n=1, extra="tokens = true, limits = { clients = 8 },") as cluster:
            node = cluster.wait_leader()
            token = add_first_user(node)
            known = Client(f"127.0.0.1:{node.client}")
            known.call("login", token)
            strangers = [Client(f"127.0.0.1:{node.client}") for _ in range(30)]
            self.assertTrue(self.is_denied(strangers[-1], "status"))
            known.call("status")
            for client in known, *strangers:
                client.close()

    def test_no_token_is_in_the_log_of_the_node(self):
        self.is_denied(self.connect(), "login", "a guess")
        self.connect("admin")
        with open(self.node.log) as f:
            log = f.read()
        self.assertNotIn("secret of", log)
        self.assertNotIn("a guess", log)


class CommandLine(unittest.TestCase):
    def run_as(self, env, code, *args):
        done = moonkeeper(*args, env=env)
        self.assertEqual(done.returncode, code, done.stderr)
        return done

    def test_a_token_has_all_that_is_needed_elsewhere(self):
        with Cluster(BINARY, n=2, extra="tokens = true,") as cluster:
            cluster.wait_leader()
            here = {"MOONKEEPER_DATA_DIR": cluster.nodes[0].data}  # root, or the node's own user, on the host
            self.assertIn("2 of 2 nodes answer", self.run_as(here, 0, "status").stdout)
            self.assertEqual(self.run_as(here, 0, "users", "list", "-o", "json").stdout, "[]\n")
            added = self.run_as(here, 0, "users", "add", "deploy", "--write", "a/", "--write=b/", "--lock", "deploy")
            token = added.stdout.strip()
            for node in cluster.nodes:
                self.assertIn(f"127.0.0.1:{node.client}", token)
            there = {"MOONKEEPER_TOKEN": token}
            cluster.nodes[0].stop()
            cluster.nodes[0].start()
            for key in "a/1", "b/1":
                self.run_as(there, 0, "kv", "put", key, "x")
            self.run_as(there, 0, "lock", "deploy", "--", "true")
            self.assertIn('user "deploy" needs the right "write c"', self.run_as(there, 1, "kv", "put", "c", "x").stderr)
            self.assertIn('the right "lock other"', self.run_as(there, 1, "lock", "other", "--", "true").stderr)
            self.assertIn('the right "admin"', self.run_as(there, 1, "users", "list").stderr)
            path = os.path.join(cluster.folder, "token")
            with open(path, "w") as f:
                f.write(added.stdout)
            self.assertEqual(self.run_as({}, 0, "kv", "get", "a/1", "--token-file", path, "-o", "simple").stdout, "x")
            self.assertIn("is empty", self.run_as(there, 2, "kv", "get", "a/1", "--token-file", os.devnull).stderr)
            nightly = self.run_as(here, 0, "users", "add", "nightly", "--backup", "--observe").stdout.strip()
            self.run_as({"MOONKEEPER_TOKEN": nightly}, 0, "backup", cluster.folder)
            self.assertIn('the right "backup"', self.run_as(there, 1, "backup", os.path.join(cluster.folder, "b")).stderr)
            self.assertIn("users remove", self.run_as(here, 1, "users", "add", "deploy", "--admin").stderr)
            self.run_as(here, 0, "users", "remove", "deploy")
            self.assertIn("token is not known", self.run_as(there, 1, "kv", "get", "a/1").stderr)


@unittest.skipUnless(os.geteuid() == 0, "only root can become another user")
class OnThisHost(unittest.TestCase):
    """A node that listens on loopback alone asks nobody for a token, but for what runs programs or changes the
    cluster: that is for root and its own user."""
    def asks(self, method, *params):
        """0: done; 1: refused for who asks."""
        client = Client(f"127.0.0.1:{self.node.client}")
        try:
            client.call(method, *params)
            return 0
        except RpcError as e:
            return 1 if e.code == "denied" else 2

    def puts(self, key):
        connection = http.client.HTTPConnection("127.0.0.1", self.node.http, timeout=10)
        connection.request("PUT", f"/kv/{key}", "x")
        return {200: 0, 403: 1}.get(connection.getresponse().status, 2)

    def test_nobody_else_runs_programs(self):
        with Cluster(BINARY, n=1) as cluster:
            self.node = cluster.wait_leader()
            for who, refused in (lambda ask: ask(), 0), (as_nobody, 1):
                self.assertEqual(who(lambda: self.asks("propose", "kv", "set", {"key": "t", "value": 1})), 0)
                self.assertEqual(who(lambda: self.puts("t")), 0)
                self.assertEqual(who(lambda: self.asks("status")), 0)
                self.assertEqual(who(lambda: self.asks("propose", "kv", "set", {"key": "tasks/x", "value": 1})), refused)
                self.assertEqual(who(lambda: self.puts("tasks/x")), refused)
                self.assertEqual(who(lambda: self.asks("snapshot")), refused)
                self.assertEqual(who(lambda: self.asks("load", JOBS)), refused)


if __name__ == "__main__":
    main()
