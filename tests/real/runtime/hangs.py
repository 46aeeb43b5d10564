#!/usr/bin/env python3
"""Hangs each thing that apps share: a mount, DNS and systemd. An app that does not use the hung thing must
keep working, `status` must report the hang, and the node must still shut down."""
import contextlib
import os
import pathlib
import signal
import socket
import subprocess
import sys
import tempfile
import unittest
from unittest import mock

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import SHORT_ELECTION_MS, TIMEOUT, Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from hosts import in_namespaces, ip  # noqa: E402
from hung_mount import HungMount  # noqa: E402
from scheduling import suite  # noqa: E402

SECRET = "s3cr3t-t0ken"

BYSTANDER = """
mk.on("leader_elected", function(ev)
  assert(mk.fs.write("DIRECTORY/leader-of-" .. mk.info().id, ev.leader_id))
end)
mk.singleton("service", function()
  mk.exec.run { "sh", "-c", "echo $MOONKEEPER_NODE > DIRECTORY/holder; exec sleep 3600" }
end)
mk.command("probe", function()
  assert(mk.fs.write("probe", ""))
  mk.exec.run({ "true" }, { check = true })
  assert(mk.http.get "http://local.test:HTTP_PORT/readyz")
  assert(mk.net.connect("local.test", HTTP_PORT)):close()
end, { help = "Use each resource of the node" })
"""


def list_causes(node):
    return "\n".join(p["cause"] for p in node.status()["problems"])


class HangTest(unittest.TestCase):
    def start(self, n=1, **options):
        self.cluster = self.enterContext(Cluster(BINARY, n=n, **options))
        self.node = self.cluster.nodes[0]
        self.directory = pathlib.Path(self.cluster.directory)
        self.mount = self.enterContext(HungMount(self.directory / "mount"))
        self.replace_file("/etc/hosts", "127.0.0.1 localhost local.test\n")
        self.deploy("bystander", BYSTANDER)

    def run_cli(self, *arguments):
        return moonkeeper(
            *arguments,
            "--timeout",
            f"{TIMEOUT}s",
            timeout=2 * TIMEOUT,
            env={"MOONKEEPER_DATA_DIR": self.node.data},
        )

    def cli(self, *arguments):
        done = self.run_cli(*arguments)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        return done.stdout

    def expand(self, text):
        text = text.replace("MOUNT", str(self.mount.path)).replace("HTTP_PORT", str(self.node.http))
        return text.replace("DIRECTORY", str(self.directory))

    def prepare_deployment(self, name, source, settings="{}"):
        """Returns the arguments that deploy a script, or a bundled one, on all nodes."""
        script, config = self.directory / f"{name}.lua", self.directory / f"{name}-settings.lua"
        config.write_text("return " + self.expand(settings))
        if source.startswith("bundled:"):
            script = source
        else:
            script.write_text('local mk = require "moonkeeper"\n' + self.expand(source))
        return "apps", "deploy", name, script, "--config", config, "--trial", "0"

    def deploy(self, *app):
        self.cli(*self.prepare_deployment(*app))

    def evaluate(self, name, code, settings="{}"):
        """Runs the code in a new version of an app, and returns its result as text."""
        self.deploy(name, 'mk.command("run", function() %s end, { help = "Run" })' % code, settings)
        return self.cli("apps", "call", name, "run").strip()

    def check_bystander(self):
        self.cli("apps", "call", "bystander", "probe", "--all")

    def read(self, name):
        path = self.directory / name
        return path.read_text().strip() if path.exists() else ""

    def hang_dns(self):
        server = self.enterContext(socket.socket(type=socket.SOCK_DGRAM))
        server.bind(("127.0.0.1", 53))
        self.replace_file(
            "/etc/resolv.conf", "nameserver 127.0.0.1\noptions timeout:30 attempts:5\n"
        )

    def replace_file(self, path, text):
        replacement = self.directory / os.path.basename(path)
        replacement.write_text(text)
        subprocess.run(["mount", "--bind", replacement, path], check=True)
        self.addCleanup(subprocess.run, ["umount", "--lazy", path], check=True)


class Files(HangTest):
    def test_writes_stay_in_order_across_deployments(self):
        self.start()
        append = 'mk.task.with_timeout(50, mk.fs.append, "DIRECTORY/log", "%s")'
        self.evaluate("app", 'mk.task.with_timeout(50, mk.fs.read, "MOUNT/a") ' + append % "old")
        self.evaluate("app", append % "new")
        self.check_bystander()
        self.assertEqual(self.read("log"), "")
        self.mount.release()
        wait_until(lambda: self.read("log") == "oldnew", TIMEOUT, "both writes")

    def test_open_file_delays_no_program(self):
        """A child process would inherit the descriptor, and block when it closes it."""
        self.start()
        self.evaluate("app", 'mk.task.with_timeout(50, mk.fs.read, "MOUNT/a")')
        self.mount.hang_after_open()
        self.check_bystander()

    def test_node_shuts_down_although_a_thread_is_unkillable(self):
        self.start(election_ms=SHORT_ELECTION_MS)
        self.evaluate("app", 'mk.task.with_timeout(50, mk.fs.read, "MOUNT/a")')
        self.mount.hang_after_open()
        self.assertEqual(self.node.stop(TIMEOUT), 0)
        self.node.start()
        self.cluster.wait_settled()

    @suite("long")
    def test_node_restarts_although_a_thread_is_unkillable(self):
        self.start(election_ms=SHORT_ELECTION_MS, auto_restart=True)
        code = """
          mk.timer.after(0, function()
            mk.lock.with("lock", function()
              mk.exec.defer { "touch", "DIRECTORY/cleaned" }
              mk.fs.read "MOUNT/a"
            end)
          end)"""
        self.evaluate("app", code)
        self.mount.hang_after_open()
        self.node.kill()
        wait_until((self.directory / "cleaned").exists, TIMEOUT, "the cleanup command")
        wait_until(
            lambda: self.node.status() and "cannot be killed" in list_causes(self.node),
            TIMEOUT,
            "the restart",
        )

    def test_secret_delays_no_other_deployment(self):
        self.start()
        (self.directory / "token").write_text(SECRET)
        (self.directory / "link").symlink_to("token")
        self.deploy("app", "", '{ token = { from_file = "DIRECTORY/link" } }')
        (self.directory / "link").unlink()
        (self.directory / "link").symlink_to("mount/token")
        self.node.process.send_signal(signal.SIGHUP)  # A reload reads the file again.
        self.mount.hang_after_open()
        settings = '{ token = { from_file = "DIRECTORY/token" } }'
        self.assertIn(
            str(len(SECRET)), self.evaluate("other", "return #mk.config.get 'token'", settings)
        )

    def test_certificate_or_socket_delays_no_other_request(self):
        self.start()
        code = """
          local ca = { ca_file = "MOUNT/ca.pem" }
          local calls = {
            { mk.http.get, "https://localhost:HTTP_PORT/", { timeout_ms = 200, ca_file = ca.ca_file } },
            { mk.net.connect, "localhost:HTTP_PORT", { timeout_ms = 200, tls = ca } },
            { mk.http.get, "http://localhost/", { timeout_ms = 200, unix_socket = "MOUNT/socket" } },
            { mk.net.connect, "unix:MOUNT/socket", { timeout_ms = 200 } },
          }
          return table.concat(mk.task.map(calls, #calls, function(call)
            return select(2, call[1](call[2], call[3])).code
          end), " ")"""
        self.assertIn("timeout timeout timeout timeout", self.evaluate("app", code))
        self.check_bystander()

    def test_socket_is_looked_up_only_once(self):
        """A second lookup, after a check of the path, would happen on a thread that all apps share."""
        self.start()
        self.mount.hang_after_lookup()
        self.enterContext(HungMount(self.directory / "second")).hang_after_lookup()
        code = """
          local _, http = mk.http.get("http://localhost/", { unix_socket = "MOUNT/socket" })
          local _, net = mk.net.connect "unix:DIRECTORY/second/socket"
          return http.message .. net.message"""
        self.assertRegex(
            self.evaluate("app", code), "mount/socket: No such.*second/socket: No such"
        )

    def test_certificate_is_opened_only_once(self):
        """A second access would happen on a thread that all apps share."""
        self.start()
        self.mount.hang_after_close()
        self.enterContext(HungMount(self.directory / "second")).hang_after_close()
        code = """
          local _, http = mk.http.get("https://localhost:HTTP_PORT/", { ca_file = "MOUNT/ca.pem" })
          local _, net = mk.net.connect("localhost:HTTP_PORT", { tls = { ca_file = "DIRECTORY/second/ca.pem" } })
          return http.message .. net.message"""
        self.assertRegex(self.evaluate("app", code), "cannot set up TLS.*cannot load ca_file")


class Code(HangTest):
    def test_require_pauses_other_apps_only_once(self):
        self.start()
        code = """
          package.path = "MOUNT/?.lua"
          local _, first = pcall(require, "module")
          local start_ms = mk.time.now_ms()
          for i = 1, 200 do
            assert(not pcall(require, "module" .. i))
          end
          assert(mk.time.now_ms() - start_ms < 10000)
          return first"""
        self.assertIn("mount/module.lua: the file system does not", self.evaluate("app", code))
        self.check_bystander()
        self.assertLess(len(os.listdir(f"/proc/{self.node.node_pid()}/task")), 50)
        (self.directory / "module.lua").write_text("return 'moved'")
        code = 'package.path = "DIRECTORY/?.lua" return (require "module")'
        self.assertIn("moved", self.evaluate("app", code))

    def test_local_app_on_a_hung_mount_fails_only_its_own_load(self):
        self.start(election_ms=SHORT_ELECTION_MS)
        script = self.directory / "local" / "app.lua"
        script.parent.mkdir()
        script.write_text("")
        self.cluster.set_apps(f'{{ name = "app", script = "{script}" }}')
        self.cli("apps", "reload")
        saved = pathlib.Path(self.node.data, "files", ".mk-apps", "app")
        wait_until(saved.exists, TIMEOUT, "the saved copy")
        mount = self.enterContext(HungMount(script.parent))
        done = self.run_cli("apps", "reload")
        self.assertIn("app.lua: the file system does not respond", done.stdout + done.stderr)
        self.check_bystander()
        self.node.kill(guardian=True)
        self.node.start()
        self.cluster.wait_settled()
        wait_until(
            lambda: self.run_cli("apps", "call", "bystander", "probe").returncode == 0,
            TIMEOUT,
            "the other app",
        )
        wait_until(lambda: str(script) in list_causes(self.node), TIMEOUT, "the report")
        mount.release()
        wait_until(lambda: self.run_cli("apps", "reload").returncode == 0, TIMEOUT, "the reload")


class Programs(HangTest):
    def test_deployment_warns_about_a_missing_program_despite_a_hung_one(self):
        self.start()
        settings = self.directory / "kinds.lua"
        settings.write_text(
            "return { kinds = { a = { argv = { '%s/a' } }, b = { argv = { '%s/z/b' } } } }"
            % (self.mount.path, self.directory)
        )
        done = self.run_cli(
            "apps", "deploy", "tasks", "bundled:tasks", "--config", str(settings), "--trial", "0"
        )
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertIn("/z/b does not exist", done.stderr)
        self.assertNotIn("/mount/a", done.stderr)

    def test_template_reports_a_systemctl_that_does_not_start(self):
        programs = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(mock.patch.dict(os.environ, PATH=f"{programs}:{os.environ['PATH']}"))
        self.start()
        (programs / "systemctl").symlink_to(self.mount.path / "systemctl")
        settings = """{ templates = {
          { destination = "DIRECTORY/a.conf", template = "", unit = "web.service", timeout_ms = 2000 },
        } }"""
        self.deploy("template", "bundled:template", settings)
        expected = "cannot inspect web.service: systemctl did not start in time"
        wait_until(lambda: expected in list_causes(self.node), TIMEOUT, "the report")

    def test_blocked_start_times_out_and_leaves_no_process(self):
        self.start()
        code = """
          local timed_out = mk.task.map({
            { argv = { "MOUNT/program" } },
            { argv = { "true" }, cwd = "MOUNT/directory" },
            { argv = { "cat" }, stdin_file = "MOUNT/input" },
          }, 3, function(job)
            local options = { cwd = job.cwd, stdin_file = job.stdin_file, timeout_ms = 100 }
            return tostring(mk.exec.run(job.argv, options).timed_out)
          end)
          return table.concat(timed_out, " ")"""
        wait_until(lambda: self.read("holder"), TIMEOUT, "the service")
        before = count_supervisors()
        self.assertIn("true true true", self.evaluate("app", code))
        self.assertEqual(count_supervisors(), before)

    def test_unkillable_program_leaves_the_node_ready(self):
        self.start()
        self.deploy(
            "app",
            """local process = mk.exec.spawn { "cat", "MOUNT/a" }
               mk.command("kill", function() process:kill() end, { help = "Kill" })""",
        )
        self.mount.hang_after_open()
        self.cli("apps", "call", "app", "kill")
        wait_until(lambda: "exit of cat" in list_causes(self.node), TIMEOUT, "the report")
        self.assertTrue(self.node.status()["ready"])
        self.mount.release()
        wait_until(lambda: not list_causes(self.node), TIMEOUT, "the end of the report")

    @suite("long")
    def test_unkillable_program_under_a_lease_leaves_the_node_ready(self):
        self.start()
        self.deploy(
            "app",
            """local process
               mk.singleton("reader", function()
                 process = mk.exec.spawn { "cat", "MOUNT/a" }
                 process:wait()
               end)
               mk.command("kill", function() process:kill() end, { help = "Kill" })""",
        )
        self.mount.hang_after_open()
        self.cli("apps", "call", "app", "kill")
        wait_until(lambda: "cannot be killed" in list_causes(self.node), TIMEOUT, "the report")
        self.assertTrue(self.node.status()["ready"])
        self.check_bystander()


def count_supervisors():
    return subprocess.run(["pgrep", "-c", "mk-supervisor"], capture_output=True).stdout


class Lookups(HangTest):
    def test_one_app_cannot_use_up_the_lookups(self):
        self.start()
        self.hang_dns()
        code = """
          for round = 1, 12 do
            local names = {}
            for i = 1, 50 do
              names[i] = ("host-%d-%d.test"):format(round, i)
            end
            mk.task.map(names, #names, function(name)
              mk.net.connect(name, 80, { timeout_ms = 50 })
              return true
            end)
          end"""
        self.evaluate("app", code)
        self.check_bystander()


class Systemd(HangTest):
    def test_guardian_does_not_wait_for_systemd(self):
        name = "\0frozen-systemd"
        frozen = self.enterContext(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        frozen.bind(name)
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            with contextlib.suppress(BlockingIOError):
                while True:
                    sender.sendto(b"", socket.MSG_DONTWAIT, name)
        os.environ["NOTIFY_SOCKET"] = name.replace("\0", "@")
        self.addCleanup(os.environ.pop, "NOTIFY_SOCKET")
        self.start(auto_restart=True)
        pid = self.node.kill()
        wait_until(
            lambda: self.node.node_pid() not in (pid, None) and self.node.status(),
            TIMEOUT,
            "the restart",
        )
        frozen.settimeout(TIMEOUT)
        while frozen.recv(100) != b"READY=1":
            pass
        self.assertEqual(self.node.stop(TIMEOUT), 0)


def keep_calling(call):
    return "mk.timer.every(100, function() %s end)" % call


# By app, its script, its settings, and the text by which `status` must identify the hang.
HANGS = {
    "file": (
        keep_calling('mk.fs.read("MOUNT/" .. mk.config.get "token" .. "/ids")'),
        '{ token = { from_file = "DIRECTORY/token" } }',
        "fs.read MOUNT/<secret>/ids",
    ),
    "module": (
        keep_calling(
            'package.path = "MOUNT/" .. mk.config.get "token" .. "/?.lua" pcall(require, "m")'
        ),
        '{ token = { from_file = "DIRECTORY/token" } }',
        "the read of MOUNT/<secret>/m.lua",
    ),
    "unix": (keep_calling('mk.net.connect "unix:MOUNT/db"'), "{}", "connection to MOUNT/db"),
    "unix-http": (
        keep_calling('mk.http.get("http://localhost/", { unix_socket = "MOUNT/api" })'),
        "{}",
        "connection to MOUNT/api",
    ),
    "program": (keep_calling('mk.exec.run { "MOUNT/check" }'), "{}", "MOUNT/check"),
    "directory": (
        keep_calling('mk.exec.run({ "true" }, { cwd = "MOUNT/work", timeout_ms = 1000 })'),
        "{}",
        "MOUNT/work",
    ),
    "template": (
        "bundled:template",
        '{ templates = { { destination = "MOUNT/a.conf", template = "" } } }',
        "MOUNT/a.conf",
    ),
    "backup": ("bundled:backup", '{ directory = "MOUNT/backups/" }', "MOUNT/backups"),
    "http": (keep_calling('mk.http.get "http://api.test/"'), "{}", "lookup of api.test"),
    "socket": (keep_calling('mk.net.connect("db.test", 5432)'), "{}", "lookup of db.test"),
}


class Everything(HangTest):
    @suite("long")
    def test_other_app_fails_over_and_status_names_each_hang(self):
        self.start(n=3)
        self.hang_dns()
        (self.directory / "token").write_text(SECRET)
        for name, (source, settings, _) in HANGS.items():
            self.deploy(name, source, settings)
        leader = self.cluster.leader()
        for name, (_, _, text) in HANGS.items():
            wait_until(
                lambda: self.expand(text) in list_causes(leader),
                TIMEOUT,
                f"the hang of {name}",
            )
        status = self.run_cli("status")
        self.assertEqual(status.returncode, 1)
        self.assertNotIn(SECRET, status.stdout)
        self.assertNotIn("bystander", list_causes(leader))
        self.check_bystander()

        holder = next(x for x in self.cluster.nodes if x.name == self.read("holder"))
        self.cli("transfer", holder.name)
        self.assertEqual(holder.stop(TIMEOUT), 0)
        others = [x for x in self.cluster.nodes if x is not holder]
        leader = self.cluster.wait_leader(among=others)
        wait_until(lambda: self.read("holder") not in ("", holder.name), TIMEOUT, "the failover")
        wait_until(
            lambda: all(self.read(f"leader-of-{x.name}") == leader.name for x in others),
            TIMEOUT,
            "the election hooks",
        )

        self.mount.release()
        wait_until(
            lambda: not any(
                p["code"] == "call_blocked" and str(self.mount.path) in p["cause"]
                for p in leader.status()["problems"]
            ),
            TIMEOUT,
            "the end of the reports",
        )


if __name__ == "__main__":
    in_namespaces()
    ip("link", "set", "lo", "up")
    main()
