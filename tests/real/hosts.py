#!/usr/bin/env python3
"""Three hosts with networks, files and clocks of their own: what happens when a link, a machine or a clock fails, or the program is
replaced. Only root can run this."""
import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from command import BINARY, failure, main, moonkeeper  # noqa: E402
from cluster import ELECTION  # noqa: E402
from hosts import Hosts, in_namespaces, wait_until  # noqa: E402
from persistent import Persistent  # noqa: E402

SOURCE = os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..")

NOBODY = 65534

# The first commit whose data and messages today's program understands.
OLDEST = "28c8a3b"


def older():
    """That program, built if need be; MK_OLDER names another one."""
    if "MK_OLDER" in os.environ:
        return os.path.abspath(os.environ["MK_OLDER"])
    if subprocess.run(["git", "-C", SOURCE, "cat-file", "-e", OLDEST], stderr=subprocess.DEVNULL, check=False).returncode:
        raise unittest.SkipTest(f"this checkout has no commit {OLDEST} to upgrade from")
    folder = os.path.join(os.path.dirname(BINARY), "older")
    build = os.path.join(folder, OLDEST)
    if not os.path.exists(os.path.join(build, "moonkeeper")):
        shutil.rmtree(folder, ignore_errors=True)
        source = os.path.join(folder, "source")
        os.makedirs(source)
        subprocess.run(f"git -C '{SOURCE}' archive {OLDEST} | tar -x -C '{source}'", shell=True, check=True)
        for step in (["-S", source, "-B", build, "-G", "Ninja", "-DCMAKE_BUILD_TYPE=Debug"],
                     ["--build", build, "--target", "moonkeeper"]):
            subprocess.run(["cmake", *step], check=True, stdout=subprocess.DEVNULL)
    return os.path.join(build, "moonkeeper")


class Writer(threading.Thread):
    """Writes one number after the other; knows the longest that it waited for one."""

    def __init__(self, hosts):
        super().__init__(daemon=True)
        self.client, self.stopping = Persistent(hosts.nodes), threading.Event()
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
        assert not self.is_alive(), f"a write has waited for long: {self.client.vain}"


class ThreeHosts(unittest.TestCase):
    def setUp(self):
        self.hosts = Hosts(BINARY)

    def start(self, extra=ELECTION, **how):
        self.hosts.configure(extra)
        return self.hosts.start(**how)

    def tearDown(self):
        self.hosts.__exit__(*failure(self))

    def write(self, host, key, value):
        done = host.moonkeeper("kv", "put", key, value, "--timeout", "20s")
        self.assertEqual(done.returncode, 0, done.stderr)

    def assert_all_have(self, key, value):
        for host in self.hosts.nodes:
            wait_until(lambda h=host: h.moonkeeper("kv", "get", key, "-o", "simple").stdout.strip() == value, 20,
                       f"{value} on {host.name}")

    def test_a_leader_that_is_cut_off_is_replaced_and_follows_when_it_is_back(self):
        leader = self.start()
        leader.cut()
        new = self.hosts.wait_leader(among=self.hosts.others(leader))
        self.write(new, "colour", "blue")
        lost = f'msg="link to peer lost" node={new.name} peer={leader.name} reason='
        wait_until(lambda: lost in new.log_text(), 20, "the link is lost")
        self.assertIn(lost + "silent", new.log_text())
        leader.heal()
        self.hosts.wait_settled()
        self.assert_all_have("colour", "blue")

    def test_a_machine_that_dies_is_replaced_and_catches_up(self):
        leader = self.start()
        self.write(leader, "colour", "red")
        leader.die()
        new = self.hosts.wait_leader(among=self.hosts.others(leader))
        self.write(new, "colour", "blue")
        leader.heal()
        leader.start()
        self.hosts.wait_settled()
        self.assert_all_have("colour", "blue")

    def test_clocks_ten_years_ahead_change_nothing(self):
        leader = self.start()
        self.write(leader, "colour", "blue")
        for host in self.hosts.nodes:
            self.assertEqual(host.stop(), 0)
        self.hosts.start(years_ahead=10)
        self.assert_all_have("colour", "blue")
        for host in self.hosts.nodes:
            self.assertGreater(host.log_text().splitlines()[-1], f"ts={time.gmtime().tm_year + 9}-")

    def test_a_clock_that_differs_is_told(self):
        self.start()
        odd = self.hosts.nodes[1]
        self.assertEqual(odd.stop(), 0)
        odd.start(years_ahead=1)
        self.hosts.wait_settled()
        for host in self.hosts.nodes:
            self.assertRegex(host.moonkeeper("status").stdout,
                             r"(?m)^n2: its clock is 3155\d+ s ahead of those of the others")
            self.assertEqual(host.moonkeeper("status").stdout.count("its clock is"), 1)

    def test_a_start_by_root_leaves_the_data_to_its_owner(self):
        for host in self.hosts.nodes:
            os.chown(host.data, NOBODY, NOBODY)
        self.start()
        for host in self.hosts.nodes:
            owners = {os.stat(os.path.join(folder, name)).st_uid
                      for folder, _, names in os.walk(host.data) for name in names}
            self.assertEqual(owners, {NOBODY})
            self.assertEqual(os.stat(f"/proc/{host.node_pid()}").st_uid, NOBODY)

    def test_http_that_others_do_not_reach_is_not_told(self):
        leader = self.start(f'{ELECTION} http = "127.0.0.1:7119",')
        self.assertEqual({member["http"] for member in leader.status()["members"]}, {""})
        self.assertIn("no node has an HTTP address that other hosts reach", leader.moonkeeper("run", "--", "true").stderr)

    def test_a_service_is_not_left_watching_a_host_that_is_gone(self):
        self.start(f'{ELECTION} apps = {{ {{ script = "bundled:etcd" }} }},')
        first, second, _ = self.hosts.nodes
        token = first.moonkeeper("users", "add", "a", "--write", "a").stdout.split("@")[0]
        watch = subprocess.Popen(second.command(
            [BINARY, "run", "--", "curl", "-sN", "-H", f"Authorization: {token}", "-d", '{"create_request": {"key": "YQ=="}}',
             "http://{http}/v3/watch"]), stdout=subprocess.PIPE)
        self.assertIn(b"created", watch.stdout.readline())
        first.cut()  # it is asked first
        watch.communicate(timeout=20)

    def test_a_rolling_upgrade_holds_no_write_up(self):
        self.start("election_ms = { 4000, 5000 },", binary=older())
        writer = Writer(self.hosts)
        for host in self.hosts.nodes:
            self.assertEqual(host.stop(), 0)
            host.start()
            self.hosts.wait_settled()
            wait_until(lambda n=writer.written: writer.written > n + 10, 20, "writes go on")
        writer.end()
        print(f"{writer.written} writes, {writer.longest * 1000:.0f} ms for the longest")
        self.assertLess(writer.longest, 4, "somebody waited for an election timeout")


class SmallDisks(unittest.TestCase):
    def setUp(self):
        self.hosts = Hosts(BINARY, n=0)
        for i in range(1, 4):
            folder = os.path.join(self.hosts.folder, f"n{i}")
            os.mkdir(folder)
            subprocess.run(["mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs", folder], check=True)
            self.hosts.add()

    def tearDown(self):
        for host in self.hosts.nodes:
            subprocess.run(["umount", "--lazy", os.path.dirname(host.data)], check=False)
        self.hosts.__exit__(*failure(self))

    def test_where_most_disks_are_full_the_status_says_that_nothing_can_be_written(self):
        self.hosts.configure(f"{ELECTION} limits = {{ segment_bytes = 1048576 }},")
        leader = self.hosts.start()
        self.assertEqual(leader.moonkeeper("status").returncode, 0)
        full = self.hosts.others(leader)
        for host in full:
            with open(os.path.join(host.data, "ballast"), "wb", buffering=0) as ballast:
                with self.assertRaises(OSError):
                    while True:
                        ballast.write(bytes(4096))

        def are_full():
            leader.moonkeeper("kv", "put", "k", "x" * 100000, "--timeout", "1s")
            return all(host.status()["disk"]["full"] for host in full)
        wait_until(are_full, 30, "the disks of two are full")
        done = leader.moonkeeper("status")
        self.assertIn("nothing can be written: the disks of 2 of 3 voters are full", done.stdout)
        self.assertEqual(done.returncode, 1)
        for host in full:
            os.remove(os.path.join(host.data, "ballast"))
        wait_until(lambda: leader.moonkeeper("kv", "put", "k", "v").returncode == 0, 20, "there is room again")
        wait_until(lambda: leader.moonkeeper("status").returncode == 0, 20, "all is well")


class ByOneCommandEach(unittest.TestCase):
    """What operators type, on each host, and nothing else."""

    def setUp(self):
        self.hosts = Hosts(BINARY)

    def tearDown(self):
        self.hosts.__exit__(*failure(self))

    def type(self, host, *arguments):
        done = host.run([BINARY, *arguments])
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout

    def join(self, host, said):
        """Type the line that another host has shown, and start the node."""
        self.type(host, *re.search(r"moonkeeper (join \S+)", said).group(1).split())
        host.start()

    def wait_members(self, **voters):
        def members():
            return {m["id"]: m["voter"] for m in json.loads(self.type(self.hosts.nodes[1], "members", "-o", "json"))
                    if not m["invited"]}
        wait_until(lambda: members() == voters, 30, f"the members to be {voters}")

    def test_three_hosts_then_a_fourth_then_the_first_has_a_new_disk(self):
        first, second, third = self.hosts.nodes
        said = self.type(first, "init", "--address", first.host)
        first.start()
        self.join(second, said)
        wait_until(second.status, 20, "the second host has joined")
        self.join(third, said)
        self.wait_members(n1=True, n2=True, n3=True)
        self.type(third, "kv", "put", "colour", "blue")

        self.join(self.hosts.add(), self.type(second, "invite"))
        self.wait_members(n1=True, n2=True, n3=True, n4=False)  # four voters stand no more deaths than three
        first.die()
        token = wait_until(lambda: second.run([BINARY, "members", "replace", "n1"]).stdout, 20, "the place of n1")
        self.wait_members(n2=True, n3=True, n4=True)

        first.new_disk()
        first.heal()
        with open(first.config, "a", encoding="utf-8") as config:
            config.write("-- its operator's settings\n")
        self.join(first, token)
        self.wait_members(n1=False, n2=True, n3=True, n4=True)
        wait_until(first.status, 20, "it is back")
        self.assertEqual(self.type(first, "kv", "get", "colour", "-o", "simple").strip(), "blue")
        self.assertNotIn("refused", first.log_text())
        self.assertNotIn('leader=""', first.log_text())
        with open(first.config, encoding="utf-8") as config:
            self.assertIn("its operator's settings", config.read())

    def test_a_user_elsewhere_needs_one_token(self):
        first, second, third = self.hosts.nodes
        said = self.type(first, "init", "--address", first.host)
        first.start()
        self.join(second, said)
        self.join(third, said)
        wait_until(second.status, 20, "the second host has joined")
        self.wait_members(n1=True, n2=True, n3=True)
        token = self.type(first, "users", "add", "deploy", "--write", "deploy/").strip()
        for verb in (["reload", "--all"], ["hooks"], ["certificates"]):  # root needs no token, wherever its node is
            self.type(first, *verb)
        self.type(first, "backup", "/var/lib/moonkeeper/file", "--endpoints", f"{second.host}:7117,{third.host}:7117")
        with open(os.path.join(self.hosts.folder, "ca.pem"), "w", encoding="utf-8") as pem:
            pem.write(self.type(first, "certificates"))
        watcher = self.type(first, "users", "add", "prometheus", "--observe").strip()
        for x in self.hosts.nodes:
            done = subprocess.run(["curl", "-sSf", "--noproxy", "*", "--cacert", pem.name, "-H", f"Authorization: Bearer {watcher}",
                                   f"https://{x.host}:7119/metrics"], capture_output=True, text=True, check=False)
            self.assertEqual((done.returncode, done.stderr), (0, ""))
        first.die()
        wait_until(lambda: "the node of this host is not running" in first.run([BINARY, "status"]).stderr, 10,
                   "its sockets are closed")
        done = moonkeeper("kv", "put", "deploy/version", "12", "--timeout", "20s", env={"MOONKEEPER_TOKEN": token})
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertEqual(self.type(second, "kv", "get", "deploy/version", "-o", "simple"), "12")
        for verb in (["status"], ["kv", "get", "deploy/version"], ["users", "list"]):
            done = moonkeeper(*verb, "--endpoints", f"{second.host}:7117", "--keys", token.split("#")[1])
            self.assertIn("wants a token", done.stderr)


if __name__ == "__main__":
    in_namespaces()
    main()
