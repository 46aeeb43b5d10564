#!/usr/bin/env python3
"""Tests restore and recover after the loss of most or all hosts of a cluster that was created
with init and join. Requires root."""
import os
import re
import shutil
import stat
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from command import BINARY, failure, main  # noqa: E402
from hosts import Hosts, in_namespaces, wait_until  # noqa: E402

USER = 4711  # an unused UID


class Disaster(unittest.TestCase):
    def setUp(self):
        self.hosts = Hosts(BINARY)
        first, *others = self.hosts.nodes
        self.join(self.init(first), others)
        for host in self.hosts.nodes:
            host.start()
        self.hosts.wait_settled(voters=3)
        self.run_on(first, "kv", "set", "color", "blue")
        self.hosts.wait_settled()  # Any host may be the only survivor.

    def tearDown(self):
        self.hosts.__exit__(*failure(self))

    def run_on(self, host, *arguments):
        """Runs a moonkeeper command as root on the host and returns its output."""
        done = host.run([BINARY, *arguments])
        self.assertEqual(done.returncode, 0, f"{arguments}: {done.stdout}{done.stderr}")
        return done.stdout

    def init(self, host):
        return self.run_on(host, "init", "--address", host.host, "--name", host.name)

    def join(self, output, hosts):
        """Joins the hosts with the invitation in the output of init or invite."""
        token = re.search(r"moonkeeper join (\S+)", output)[1]
        for host in hosts:
            self.run_on(host, "join", token, "--name", host.name)

    def lose(self, hosts):
        """Replaces the hosts with empty ones."""
        for host in hosts:
            host.crash()
            host.wipe_disk()
            os.remove(host.config)
            host.heal()

    def assert_recovered(self):
        self.hosts.wait_settled(voters=3)
        for host in self.hosts.nodes:
            self.assertEqual(
                self.run_on(host, "kv", "get", "color", "-o", "simple").strip(), "blue"
            )

    def test_restore_after_losing_all_hosts(self):
        first, *others = self.hosts.nodes
        file = os.path.join(self.hosts.directory, "cluster.backup")
        self.run_on(others[0], "backup", file)
        self.lose(self.hosts.nodes)
        output = self.init(first)
        self.run_on(first, "restore", file)
        self.join(output, others)
        for host in self.hosts.nodes:
            host.start()
        self.assert_recovered()

    def test_host_initialized_again_warns_about_its_former_cluster(self):
        first, *others = self.hosts.nodes
        self.lose([first])
        self.init(first)
        first.start()
        wait_until(
            lambda: all(host.host in first.moonkeeper("status").stdout for host in others),
            30,
            "a warning that names both hosts",
        )
        self.assertIn("another cluster", self.run_on(first, "status"))

    def test_new_data_directory_is_owned_by_the_service_user(self):
        """The node also runs as that user when root starts it."""
        first, second, third = self.hosts.nodes
        os.chmod(self.hosts.directory, 0o711)
        users = os.path.join(self.hosts.directory, "passwd")
        with open("/etc/passwd", encoding="utf-8") as known, open(
            users, "w", encoding="utf-8"
        ) as file:
            file.writelines(line for line in known if not line.startswith("moonkeeper:"))
            file.write(f"moonkeeper:x:{USER}:{USER}::/:/bin/false\n")
        backup = os.path.join(self.hosts.directory, "cluster.backup")
        self.run_on(first, "backup", backup)
        token = self.run_on(first, "invite").split()[2]
        self.lose([second, third])
        for host in (second, third):
            host.run(["mount", "--bind", users, "/etc/passwd"], check=True)
            host.data = os.path.join(self.hosts.directory, host.name, "new", "data")
        self.run_on(second, "join", token, "--data-dir", second.data)
        self.run_on(third, "init", "--address", third.host, "--data-dir", third.data)
        shutil.rmtree(os.path.dirname(third.data))
        self.run_on(third, "restore", backup)
        for host in (second, third):
            for directory in (host.data, os.path.dirname(host.data)):
                found = os.stat(directory)
                self.assertEqual(
                    (found.st_uid, found.st_gid, stat.S_IMODE(found.st_mode)), (USER, USER, 0o700)
                )
        third.start()
        self.hosts.wait_leader(among=[third])
        self.assertEqual(os.stat(f"/proc/{third.node_pid()}").st_uid, USER)

    def test_restore_without_configuration_suggests_init(self):
        host = self.hosts.nodes[0]
        os.remove(host.config)
        rejected = host.moonkeeper("restore", "/any/file")
        self.assertEqual(rejected.returncode, 1)
        self.assertIn("moonkeeper init to create the configuration", rejected.stderr)

    def test_recover_from_one_survivor(self):
        *lost, survivor = self.hosts.nodes
        self.run_on(survivor, "users", "add", "billing", "--observe")
        self.hosts.wait_settled()
        self.assertEqual(survivor.stop(), 0)
        self.lose(lost)
        advice = survivor.moonkeeper("recover", "--yes", check=True).stderr
        self.assertRegex(advice, "users refresh.*ca.pem.*\nUsers: billing")
        # Repeating the recovery must preserve the data and the key.
        self.assertIn("last entry", self.run_on(survivor, "recover", "--yes"))
        survivor.start()
        self.hosts.wait_leader(among=[survivor])
        self.join(self.run_on(survivor, "invite", "--hosts", "2"), lost)
        for host in lost:
            host.start()
        self.assert_recovered()


if __name__ == "__main__":
    in_namespaces()
    main()
