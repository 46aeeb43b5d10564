#!/usr/bin/env python3
"""Tests `moonkeeper init`, `join` and `invite`, using the configuration files that they
generate."""
import json
import os
import pwd
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import unittest
import unittest.mock

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import free_port_base, wait_until  # noqa: E402
from command import BINARY, main  # noqa: E402

OK, ERROR = 0, 1


class Host:
    def __init__(self, directory, name):
        self.directory = os.path.join(directory, name)
        os.mkdir(self.directory)
        self.port = free_port_base(1)
        self.files = ["-c", os.path.join(self.directory, "node.lua"), "--data-dir", self.data()]
        self.process = None

    def data(self):
        return os.path.join(self.directory, "data")

    def set_up(self, subcommand, *arguments):
        """Runs init or join with this host's paths and ports."""
        return run(
            subcommand, *arguments, "--address", "127.0.0.1", "--port", self.port, *self.files
        )

    def cli(self, *arguments):
        return run(*arguments, "-e", f"127.0.0.1:{self.port}")

    def start(self):
        with open(os.path.join(self.directory, "log"), "ab") as log:
            self.process = subprocess.Popen(
                [BINARY, "start", *self.files[:2]], stdout=log, stderr=log
            )

    def log(self):
        with open(os.path.join(self.directory, "log")) as log:
            return log.read()

    def status(self):
        done = self.cli("status", "-o", "json", "--timeout", "1s")
        return json.loads(done.stdout) if done.stdout else {}

    def kill(self):
        if self.process is not None and self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
            self.process.wait(20)


def run(*arguments):
    return subprocess.run(
        [BINARY, *map(str, arguments)], capture_output=True, text=True, timeout=60
    )


class Joining(unittest.TestCase):
    def setUp(self):
        self.directory = tempfile.mkdtemp(prefix="moonkeeper-")
        self.hosts = []

    def tearDown(self):
        for host in self.hosts:
            host.kill()
        shutil.rmtree(self.directory, ignore_errors=True)

    def host(self):
        self.hosts.append(Host(self.directory, f"host{len(self.hosts) + 1}"))
        return self.hosts[-1]

    def bootstrap(self):
        """Bootstraps a cluster. Returns the first host and the invitation token."""
        host = self.host()
        done = host.set_up("init")
        self.assertEqual(done.returncode, OK, done.stderr)
        host.start()
        wait_until(lambda: host.status().get("leader"), 20, "a leader")
        return host, re.search(r"moonkeeper join (\S+)", done.stdout).group(1)

    def join(self, token, *flags):
        host = self.host()
        done = host.set_up("join", token, *flags)
        self.assertEqual(done.returncode, OK, done.stderr)
        host.start()
        return host

    def members(self, host):
        done = host.cli("members", "-o", "json")
        return (
            {m["id"]: m["voter"] for m in json.loads(done.stdout) if not m["invited"]}
            if done.stdout
            else {}
        )

    def wait_members(self, host, expected):
        wait_until(lambda: self.members(host) == expected, 20, f"{expected}")

    def test_init_ignores_the_service_variables_of_container_runtimes(self):
        links = {"MOONKEEPER_PORT": "tcp://10.96.0.7:7117", "MOONKEEPER_NAME": "/web/moonkeeper"}
        with unittest.mock.patch.dict(os.environ, links):
            done = run("init", "--address", "127.0.0.1", *Host(self.directory, "a").files)
        self.assertEqual(done.returncode, OK, done.stderr)
        self.assertIn("n1 is the first node", done.stdout)
        self.assertIn("@127.0.0.1:7117", done.stdout)

    def test_three_hosts_become_voters(self):
        first, token = self.bootstrap()
        self.join(token)
        self.wait_members(first, {"n1": True, "n2": False})  # Two voters would tolerate no failure.
        third = self.join(token, "--name", "backup")
        self.wait_members(first, {"n1": True, "n2": True, "backup": True})
        self.assertEqual(first.cli("kv", "set", "a", "1").returncode, OK)
        self.assertIn("1", third.cli("kv", "get", "a").stdout)
        third.kill()
        third.start()  # The identity comes from the data directory.
        wait_until(lambda: third.status().get("leader"), 20, "the node to rejoin")
        self.assertNotIn(token.split("@")[0], third.log())
        self.assertFalse(os.path.exists(os.path.join(third.data(), "join")))
        fourth = self.join(token)  # The token from init admits only two hosts.
        self.assertEqual(fourth.process.wait(20), ERROR)
        self.assertIn("used up", fourth.log())

    def test_join_rejects_an_invalid_name(self):
        token = self.bootstrap()[1]
        done = self.host().set_up("join", token, "--name", "node one")
        self.assertNotEqual(done.returncode, OK)
        self.assertIn("a name must consist of 1 to 63 letters", done.stderr)

    def test_init_with_an_invalid_name_creates_no_files(self):
        for wrong in ("--name", "n 1"), ("--cluster", "my cluster"):
            host = self.host()
            before = sorted(os.listdir(host.directory))
            done = host.set_up("init", *wrong)
            self.assertIn("a name must consist of 1 to 63 letters", done.stderr)
            self.assertEqual(sorted(os.listdir(host.directory)), before)

    def test_init_names_the_account_that_cannot_write_a_directory(self):
        host = self.host()
        user = pwd.getpwnam("nobody") if os.geteuid() == 0 else pwd.getpwuid(os.geteuid())
        ids = {"user": user.pw_uid, "group": user.pw_gid} if os.geteuid() == 0 else {}
        os.chmod(os.path.dirname(host.directory), 0o755)
        os.chmod(host.directory, 0o777)
        os.mkdir(host.data(), 0o555)
        binary = shutil.copy(BINARY, host.directory)
        for config, data in (
            (f"{host.data()}/a.lua", host.data()),
            (f"{host.directory}/b.lua", host.data()),
            (f"{host.directory}/c.lua", f"{host.data()}/new"),
        ):
            argv = [binary, "init", "--address", "127.0.0.1", "-c", config, "--data-dir", data]
            done = subprocess.run(argv, capture_output=True, text=True, timeout=60, **ids)
            self.assertEqual(done.returncode, ERROR)
            self.assertIn(f"denied. The account {user.pw_name} (UID {user.pw_uid},", done.stderr)

    def test_init_with_an_invalid_address_creates_no_files(self):
        host = self.host()
        before = sorted(os.listdir(host.directory))
        done = host.cli(
            "init",
            "--address=--help",
            "-c",
            os.path.join(host.directory, "new.lua"),
            "--data-dir",
            os.path.join(host.directory, "new"),
        )
        self.assertIn("invalid --address", done.stderr)
        self.assertEqual(sorted(os.listdir(host.directory)), before)

    def test_the_order_of_starts_does_not_matter(self):
        first = self.host()
        token = re.search(r"moonkeeper join (\S+)", first.set_up("init").stdout).group(1)
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
            systemd.settimeout(20)
            systemd.bind(os.path.join(self.directory, "notify"))
            with unittest.mock.patch.dict(os.environ, NOTIFY_SOCKET=systemd.getsockname()):
                second = self.join(token)
            self.assertEqual(
                systemd.recv(100), b"READY=1"
            )  # A pending join must not block the boot.
        wait_until(lambda: "cannot join the cluster yet" in second.log(), 20, "the log message")
        first.start()
        self.wait_members(first, {"n1": True, "n2": False})

    def test_invitation_has_limited_uses_and_can_be_revoked(self):
        first, token = self.bootstrap()
        self.assertEqual(first.cli("members", "remove", "init").returncode, OK)
        late = self.join(token)
        self.assertEqual(late.process.wait(20), ERROR)
        self.assertIn("moonkeeper invite", late.log())
        done = first.cli("invite")
        self.assertEqual(done.returncode, OK, done.stderr)
        token = done.stdout.split()[2]
        self.assertEqual(
            late.set_up("join", token).returncode, OK
        )  # Overwrites the failed attempt.
        late.start()
        self.wait_members(first, {"n1": True, "n2": False})
        other = self.join(token)
        self.assertEqual(other.process.wait(20), ERROR)
        self.assertIn("used up", other.log())

    def test_a_lost_disk_is_replaced_under_its_old_name_and_address(self):
        first, token = self.bootstrap()
        second, _ = self.join(token), self.join(token)
        self.wait_members(first, {"n1": True, "n2": True, "n3": True})
        done = first.cli("members", "replace", "n2")
        self.assertEqual(done.returncode, 6, done.stderr)
        self.assertIn("is still running", done.stderr)
        name = "n2" if "as=n2" in second.log() else "n3"
        second.kill()
        shutil.rmtree(second.data())
        wait_until(
            lambda: first.cli("members", "replace", name).returncode == OK,
            20,
            "the replacement to be accepted",
        )
        with open(second.files[1]) as f:
            config = f.read().replace(
                "return {", f'return {{ id = "{name}", cluster = "moonkeeper",'
            )
        with open(second.files[1], "w") as f:
            f.write(config)
        second.start()
        self.wait_members(first, {"n1": True, "n2": True, "n3": True})
        # The log still lists the replaced member at the same address. Two links to that address
        # would keep closing each other.
        self.assertEqual(first.cli("snapshot", "save").returncode, OK)
        first.kill()
        before = len(first.log())
        first.start()
        for peer in ("n2", "n3"):
            wait_until(
                lambda p=peer: f'"link to peer up" node=n1 peer={p}' in first.log()[before:],
                20,
                f"a link to {peer}",
            )
        wait_until(lambda: first.status().get("leader"), 20, "the node to rejoin")
        self.assertNotIn("data directory does not match", first.log()[before:])

    def test_missing_identity_file_is_detected(self):
        first, token = self.bootstrap()
        first.kill()
        for name in ("identity", "identity.copy"):
            os.remove(os.path.join(first.data(), name))
        for done in (first.set_up("init"), first.set_up("join", token)):
            self.assertEqual(done.returncode, ERROR, done.stdout)
            self.assertIn("contains a log but no identity file", done.stderr)

    def test_node_name_init_is_reserved(self):
        done = self.host().set_up("init", "--name", "init")
        self.assertEqual(done.returncode, 2, done.stdout)
        self.assertIn("reserved for the initial join token", done.stderr)

    def test_existing_data_is_not_overwritten(self):
        first, token = self.bootstrap()
        for done in (
            first.set_up("init", "--name", "other"),
            first.set_up("join", token, "--name", "other"),
        ):
            self.assertEqual(done.returncode, ERROR, done.stdout)
            self.assertIn("already contains a node", done.stderr)
            self.assertIn("moonkeeper invite", done.stderr)  # Explains how to get a new token.
        done = self.host().set_up("join", "mk_nonsense")
        self.assertEqual(done.returncode, ERROR)
        self.assertIn("moonkeeper invite", done.stderr)

    def test_node_whose_files_were_moved_aside_must_be_stopped_first(self):
        first, token = self.bootstrap()
        self.assertEqual(first.set_up("init").returncode, OK)
        for path in first.data(), first.files[1]:
            os.rename(path, path + ".old")
        for done in first.set_up("init"), first.set_up("join", token):
            self.assertEqual(done.returncode, ERROR, done.stdout)
            self.assertRegex(done.stderr, r"(?s)still running as process \d+.*systemctl stop")
        self.assertCountEqual(os.listdir(first.directory), ["data.old", "node.lua.old", "log"])
        self.assertEqual(self.host().set_up("join", token).returncode, OK)
        first.kill()
        self.assertEqual(first.set_up("join", token).returncode, OK)


if __name__ == "__main__":
    main()
