#!/usr/bin/env python3
"""init on one host, join on the others: what their operators type, with the files that it writes.

    tests/real/joining.py build/moonkeeper
"""
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import unittest
import unittest.mock

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import free_base, wait_until  # noqa: E402

BINARY = None
OK, ERROR = 0, 1


class Host:
    def __init__(self, folder, name):
        self.folder = os.path.join(folder, name)
        os.mkdir(self.folder)
        self.port = free_base(1)
        self.files = ["-c", os.path.join(self.folder, "node.lua"), "--data-dir", self.data()]
        self.process = None

    def data(self):
        return os.path.join(self.folder, "data")

    def type(self, verb, *arguments):
        """init or join, as on a host of its own."""
        return run(verb, *arguments, "--address", "127.0.0.1", "--port", self.port, *self.files)

    def ask(self, *arguments):
        return run(*arguments, "-e", f"127.0.0.1:{self.port}")

    def start(self):
        with open(os.path.join(self.folder, "log"), "ab") as log:
            self.process = subprocess.Popen([BINARY, "start", *self.files[:2]], stdout=log, stderr=log)

    def log(self):
        with open(os.path.join(self.folder, "log")) as log:
            return log.read()

    def status(self):
        done = self.ask("status", "-o", "json", "--timeout", "1s")
        return json.loads(done.stdout) if done.stdout else {}

    def kill(self):
        if self.process is not None and self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
            self.process.wait(20)


def run(*arguments):
    return subprocess.run([BINARY, *map(str, arguments)], capture_output=True, text=True, timeout=60)


class Joining(unittest.TestCase):
    def setUp(self):
        self.folder = tempfile.mkdtemp(prefix="moonkeeper-")
        self.hosts = []

    def tearDown(self):
        for host in self.hosts:
            host.kill()
        shutil.rmtree(self.folder, ignore_errors=True)

    def host(self):
        self.hosts.append(Host(self.folder, f"host{len(self.hosts) + 1}"))
        return self.hosts[-1]

    def found(self):
        """The first host of a cluster, and the token for the others."""
        host = self.host()
        done = host.type("init")
        self.assertEqual(done.returncode, OK, done.stderr)
        host.start()
        wait_until(lambda: host.status().get("leader"), 20, "its leadership")
        return host, re.search(r"moonkeeper join (\S+)", done.stdout).group(1)

    def join(self, token, *flags):
        host = self.host()
        done = host.type("join", token, *flags)
        self.assertEqual(done.returncode, OK, done.stderr)
        host.start()
        return host

    def members(self, host):
        done = host.ask("members", "-o", "json")
        return {m["id"]: m["voter"] for m in json.loads(done.stdout) if not m["invited"]} if done.stdout else {}

    def wait_members(self, host, expected):
        wait_until(lambda: self.members(host) == expected, 20, f"{expected}")

    def test_three_hosts_are_three_voters(self):
        first, token = self.found()
        self.join(token)
        self.wait_members(first, {"n1": True, "n2": False})  # with two voters, either death would stop the cluster
        third = self.join(token, "--name", "backup")
        self.wait_members(first, {"n1": True, "n2": True, "backup": True})
        self.assertEqual(first.ask("kv", "put", "a", "1").returncode, OK)
        self.assertIn("1", third.ask("kv", "get", "a").stdout)
        third.kill()
        third.start()  # its directory says who it is
        wait_until(lambda: third.status().get("leader"), 20, "its return")
        self.assertNotIn(token.split("@")[0], third.log())
        self.assertFalse(os.path.exists(os.path.join(third.data(), "join")))

    def test_a_name_under_which_the_node_would_not_start_is_refused(self):
        token = self.found()[1]
        done = self.host().type("join", token, "--name", "node one")
        self.assertNotEqual(done.returncode, OK)
        self.assertIn("a name has 1 to 63 letters", done.stderr)

    def test_a_first_node_with_such_a_name_leaves_no_files(self):
        for wrong in ("--name", "n 1"), ("--cluster", "my cluster"):
            host = self.host()
            before = sorted(os.listdir(host.folder))
            done = host.type("init", *wrong)
            self.assertIn("a name has 1 to 63 letters", done.stderr)
            self.assertEqual(sorted(os.listdir(host.folder)), before)

    def test_the_order_of_starts_does_not_matter(self):
        first = self.host()
        token = re.search(r"moonkeeper join (\S+)", first.type("init").stdout).group(1)
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
            systemd.settimeout(20)
            systemd.bind(os.path.join(self.folder, "notify"))
            with unittest.mock.patch.dict(os.environ, NOTIFY_SOCKET=systemd.getsockname()):
                second = self.join(token)
            self.assertEqual(systemd.recv(100), b"READY=1")  # it does not hold up the start of its machine
        wait_until(lambda: "cannot join the cluster yet" in second.log(), 20, "a word of its waiting")
        first.start()
        self.wait_members(first, {"n1": True, "n2": False})

    def test_a_token_is_good_for_so_many_hosts_and_can_be_revoked(self):
        first, token = self.found()
        self.assertEqual(first.ask("members", "remove", "init").returncode, OK)
        late = self.join(token)
        self.assertEqual(late.process.wait(20), ERROR)
        self.assertIn("moonkeeper invite", late.log())
        done = first.ask("invite")
        self.assertEqual(done.returncode, OK, done.stderr)
        token = done.stdout.split()[2]
        self.assertEqual(late.type("join", token).returncode, OK)  # anew, over what did not come about
        late.start()
        self.wait_members(first, {"n1": True, "n2": False})
        other = self.join(token)
        self.assertEqual(other.process.wait(20), ERROR)
        self.assertIn("used up", other.log())

    def test_a_lost_disk_is_replaced_under_its_old_name_and_address(self):
        first, token = self.found()
        second, _ = self.join(token), self.join(token)
        self.wait_members(first, {"n1": True, "n2": True, "n3": True})
        done = first.ask("members", "replace", "n2")
        self.assertEqual(done.returncode, 6, done.stderr)
        self.assertIn("is alive", done.stderr)
        name = "n2" if "as=n2" in second.log() else "n3"
        second.kill()
        shutil.rmtree(second.data())
        wait_until(lambda: first.ask("members", "replace", name).returncode == OK, 20, "its place to be free")
        with open(second.files[1]) as f:
            config = f.read().replace("return {", f'return {{ id = "{name}", cluster = "moonkeeper",')
        with open(second.files[1], "w") as f:
            f.write(config)
        second.start()
        self.wait_members(first, {"n1": True, "n2": True, "n3": True})
        # The log still has the one that was replaced, at the same address: two links there would end each other.
        self.assertEqual(first.ask("snapshot", "save").returncode, OK)
        first.kill()
        before = len(first.log())
        first.start()
        for peer in ("n2", "n3"):
            wait_until(lambda p=peer: f'"link to peer up" node=n1 peer={p}' in first.log()[before:], 20, f"a link to {peer}")
        wait_until(lambda: first.status().get("leader"), 20, "its return")
        self.assertNotIn("another data directory", first.log()[before:])

    def test_a_log_without_its_identity_is_not_taken_for_a_new_directory(self):
        first, token = self.found()
        first.kill()
        os.remove(os.path.join(first.data(), "identity"))
        for done in (first.type("init"), first.type("join", token)):
            self.assertEqual(done.returncode, ERROR, done.stdout)
            self.assertIn("has lost its file identity", done.stderr)

    def test_the_first_node_has_not_the_name_of_the_token(self):
        done = self.host().type("init", "--name", "init")
        self.assertEqual(done.returncode, 2, done.stdout)
        self.assertIn("the name of the token", done.stderr)

    def test_what_is_there_is_not_overwritten(self):
        first, token = self.found()
        for done in (first.type("init"), first.type("join", token)):
            self.assertEqual(done.returncode, ERROR, done.stdout)
            self.assertIn("has the data of a node already", done.stderr)
            self.assertIn("moonkeeper invite", done.stderr)  # who lost the token with the terminal
        done = self.host().type("join", "mk_nonsense")
        self.assertEqual(done.returncode, ERROR)
        self.assertIn("moonkeeper invite", done.stderr)


if __name__ == "__main__":
    BINARY = os.path.abspath(sys.argv.pop(1))
    unittest.main()
