#!/usr/bin/env python3
"""Tests `moonkeeper template render` against a node's own rendering, and the internal `moonkeeper file`."""
import contextlib
import os
import pathlib
import subprocess
import sys
import tempfile
import unittest
import unittest.mock

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import TIMEOUT, Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402

EVERYTHING = """<%= json.encode { members = members, leader = leader.id, node = node.id, vars = vars } %>
<%= json.encode { list "k/", list "k/none", json.array {}, json.decode "[null, [], 1]" } %>
 <%= json.decode "null" or json.decode "{" or "default" %>
<%= json.decode(get "k/text").b[1] %> <%= holder "none" == nil %>"""


class Template(unittest.TestCase):
    def setUp(self):
        self.enterContext(contextlib.chdir(self.enterContext(tempfile.TemporaryDirectory())))
        self.path = pathlib.Path("out").absolute()

    def write_settings(self, template):
        pathlib.Path("settings.lua").write_text(
            f"""return {{ templates = {{ {{ destination = "{self.path}",
            prefixes = {{ "k/" }}, vars = {{ secret = {{ from_file = "{os.getcwd()}/secret" }} }},
            template = [=[{template}]=] }} }} }}"""
        )

    def test_render_prints_what_a_node_installs(self):
        node = self.enterContext(Cluster(BINARY, n=1)).wait_settled()

        def cli(*args, fails=False):
            done = moonkeeper(
                "--timeout", f"{TIMEOUT}s", *args, env={"MOONKEEPER_DATA_DIR": node.data}
            )
            self.assertEqual(done.returncode != 0, fails, done.stderr)
            return done.stderr if fails else done.stdout

        pathlib.Path("secret").write_text("hidden\n")
        cli("kv", "set", "k/table", '{"z": 0.1, "a": [], "m": {}, "n": null}', "--json")
        cli("kv", "set", "k/text", '{"b": [7]}')
        cli("labels", "add", "n1", "web")
        for template in "\n\n<% if %>", "\n\n<%= get 'k/none' %>", "\n\n<%= json.encode(0 / 0) %>":
            self.write_settings(template)
            self.assertIn("line 2:", cli("template", "render", "settings.lua", fails=True))

        self.write_settings(EVERYTHING)
        self.assertIn(
            "n9 is not a member",
            cli("template", "render", "settings.lua", "--node", "n9", fails=True),
        )
        self.assertIn(
            f"one of {self.path}", cli("template", "render", "settings.lua", "/other", fails=True)
        )
        text = cli("template", "render", "settings.lua")
        self.assertRegex(text, r'(?s)"web":true.*"secret":"hidden".* default.7 true$')
        self.assertFalse(self.path.exists())
        cli(
            "apps",
            "deploy",
            "template",
            "bundled:template",
            "--config",
            "settings.lua",
            "--trial",
            "0",
        )
        wait_until(self.path.exists, TIMEOUT, "the file")
        self.assertEqual(self.path.read_text(), text)

        self.write_settings("edited")
        command = "apps deploy template bundled:template --config settings.lua --dry-run"
        self.assertIn(f"reconfigure template.\n  restart {self.path}\n", cli(*command.split()))

    @unittest.skipUnless(os.geteuid() == 0, "requires root")
    def test_owner_and_group_are_applied_and_restored(self):
        node = self.enterContext(Cluster(BINARY, n=1)).wait_settled()

        def deploy(fields, *ids):
            pathlib.Path("settings.lua").write_text(
                f"""return {{ templates = {{ {{ destination = "{self.path}",
                reload = {{ "grep", "good", "{{file}}" }}, {fields} }} }} }}"""
            )
            command = "apps deploy own bundled:template --config settings.lua --trial 100ms"
            done = moonkeeper(
                "--timeout", f"{TIMEOUT}s", *command.split(), env={"MOONKEEPER_DATA_DIR": node.data}
            )
            self.assertEqual((self.path.stat().st_uid, self.path.stat().st_gid), ids)
            return done.stderr

        deploy('template = "good", owner = "nobody"', 65534, 0)
        deploy('template = "good", group = "4242"', 65534, 4242)
        self.assertIn("exited with code 1", deploy('template = "bad", owner = "7"', 65534, 4242))
        self.assertIn(
            "the group missing does not exist",
            deploy('template = "good 2", group = "missing"', 65534, 4242),
        )

    @unittest.skipUnless(os.geteuid() == 0, "requires root")
    def test_update_reads_only_the_files_that_differ(self):
        paths = [pathlib.Path(f"{i}.conf").absolute() for i in range(8)]
        for path in paths:
            path.write_text("initial")
            path.chmod(0o640)
            os.chown(path, 65534, -1)
        # Every file operation is a shell command, which this stand-in records.
        shell, commands = pathlib.Path("bin/sh").absolute(), pathlib.Path("commands").absolute()
        shell.parent.mkdir()
        shell.write_text(f"""#!/bin/sh\necho "$*" >>{commands}\nexec /bin/sh "$@"\n""")
        shell.chmod(0o755)
        search_path = f"{shell.parent}:{os.environ['PATH']}"
        self.enterContext(unittest.mock.patch.dict(os.environ, PATH=search_path))
        node = self.enterContext(Cluster(BINARY, n=1)).wait_settled()
        templates = ", ".join(
            f"""{{ destination = "{path}", prefixes = {{ "k/" }}, delay_ms = 0, mode = "0640",
            owner = "nobody", template = [[<%= get "k/{i}" or "initial" %>]] }}"""
            for i, path in enumerate(paths)
        )
        pathlib.Path("settings.lua").write_text(f"return {{ templates = {{ {templates} }} }}")

        def run(command):
            done = moonkeeper(*command.split(), env={"MOONKEEPER_DATA_DIR": node.data})
            self.assertEqual(done.returncode, 0, done.stderr)
            return done.stdout

        def count_accesses(path):
            return sum(path.name in line for line in commands.read_text().splitlines())

        def describe(path):
            with contextlib.suppress(FileNotFoundError):
                return path.read_text(), path.stat().st_mode & 0o777, path.stat().st_uid

        run("apps deploy own bundled:template --config settings.lua --trial 100ms")
        paths[1].write_text("edited!")  # The size stays the same.
        paths[2].chmod(0o600)
        os.chown(paths[3], 0, 0)
        paths[4].unlink()
        run("kv set k/0 changed")
        expected = [(text, 0o640, 65534) for text in ["changed"] + 7 * ["initial"]]
        wait_until(lambda: list(map(describe, paths)) == expected, TIMEOUT, "the repairs")
        self.assertGreater(count_accesses(paths[0]), 0)
        self.assertEqual(count_accesses(paths[7]), 0)

    @unittest.skipUnless(os.geteuid() == 0, "requires root")
    def test_root_ignores_what_other_accounts_have_planted(self):
        node = self.enterContext(Cluster(BINARY, n=1)).wait_settled()
        os.chmod(".", 0o755)

        def deploy(path, text):
            pathlib.Path("settings.lua").write_text(
                f"""return {{ templates = {{ {{ destination = "{path.absolute()}",
                template = "{text}", reload = {{ "grep", "good", "{{file}}" }} }} }} }}"""
            )
            command = "apps deploy own bundled:template --config settings.lua --trial 100ms"
            return moonkeeper(
                "--timeout", f"{TIMEOUT}s", *command.split(), env={"MOONKEEPER_DATA_DIR": node.data}
            ).stderr

        for name, owner, mode in ("owned", 65534, 0o755), ("shared", 0, 0o775):
            os.mkdir(name)
            os.chmod(name, mode)
            os.chown(name, owner, 65534)
            path = pathlib.Path(name, "file")
            path.write_text("good")
            path.with_name(".file.mk-undo").write_text("mode=0666\ngood, but planted")
            self.assertIn("exited with code 1", deploy(path, "bad"))
            self.assertEqual((path.read_text(), path.stat().st_uid), ("good", 0))

        self.path.write_text("private")
        for link in pathlib.Path("owned/link"), pathlib.Path("shared/link"):
            link.symlink_to(self.path)
            self.assertIn("could have planted", deploy(link, "good"))
        self.assertEqual(self.path.read_text(), "private")

    def test_incomplete_input_does_not_replace_a_file(self):
        for data, code in (b"first", 0), (b"sec", 1):
            done = subprocess.run(
                [BINARY, "file", "write", self.path, "5"],
                input=data,
                capture_output=True,
                check=False,
            )
            self.assertEqual((done.returncode, self.path.read_text()), (code, "first"))


@unittest.skipUnless(os.geteuid() == 0, "requires root")
class OtherAccounts(unittest.TestCase):
    NOBODY, GROUP = 65534, 4242

    def setUp(self):
        self.top = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.top.chmod(0o755)
        self.directory = self.top / "service/conf"
        self.directory.mkdir(parents=True)
        for path in self.directory, self.directory.parent:
            os.chown(path, self.NOBODY, self.NOBODY)

    def access(self, operation, path, data=b""):
        return subprocess.run(
            [BINARY, "file", operation, path, str(len(data))],
            input=data,
            capture_output=True,
            check=False,
        )

    def test_root_does_not_lend_its_access_to_the_owner_of_a_directory(self):
        secret = self.top / "secret"
        secret.write_text("swordfish")
        secret.chmod(0o600)
        (self.directory / "file").symlink_to(secret)
        (self.directory.parent / "directory").symlink_to(self.top)
        (self.top / "file").symlink_to("service/conf/file")
        (self.top / "conf").symlink_to(self.directory)
        for name in "service/conf/file", "service/directory/secret", "file", "conf/file":
            path = self.top / name
            self.assertIn(b"Permission denied (as user 65534", self.access("read", path).stdout)
            self.assertIn(b"Permission denied", self.access("write", path, b"replaced").stdout)
        self.assertEqual(secret.read_text(), "swordfish")
        self.assertEqual(self.access("write", self.directory / "new", b"text").returncode, 0)
        self.assertEqual((self.directory / "new").stat().st_uid, self.NOBODY)

    def make_directory(self, name, mode):
        path = self.top / name
        path.mkdir()
        path.chmod(mode)
        return path

    def test_root_follows_only_links_that_nobody_else_could_have_planted(self):
        secret = self.top / "secret"
        secret.write_text("swordfish")
        self.make_directory("group", 0o775)
        self.make_directory("sticky", 0o1757)
        for name in "group/file", "sticky/file", "foreign", "trusted":
            (self.top / name).symlink_to(secret)
        os.lchown(self.top / "foreign", self.NOBODY, self.NOBODY)
        (self.top / "group/up").symlink_to("..")
        (self.top / "indirect").symlink_to("group/file")
        for name in "group/file", "sticky/file", "foreign", "group/up/secret", "indirect":
            for operation in "read", "write", "stat", "inspect":
                self.assertIn(b"could have planted", self.access(operation, self.top / name).stdout)
        self.assertEqual(self.access("remove", self.top / "group/up/secret").returncode, 1)
        self.assertEqual(self.access("remove", self.top / "group/file").returncode, 0)
        self.assertIn(b"swordfish", self.access("read", self.top / "trusted").stdout)

    def test_a_path_is_exposed_if_another_account_can_change_any_component(self):
        for name, mode in ("group", 0o775), ("sticky", 0o1777):
            self.make_directory(name, mode)
            self.make_directory(f"{name}/private", 0o700)
        true, false = b"\xc3", b"\xc2"  # MessagePack
        for name in "group", "group/private", "sticky", "sticky/missing", "service/conf":
            self.assertEqual(self.access("is_exposed", self.top / name / "f").stdout, true, name)
        for name in ".", "missing", "sticky/private":
            self.assertEqual(self.access("is_exposed", self.top / name / "f").stdout, false, name)

    def test_links_that_appear_after_the_check_are_not_followed(self):
        secret = self.top / "secret"
        secret.write_text("swordfish")
        self.make_directory("group", 0o775)
        data = bytes(2 << 20)
        for operation, code in ("read", 1), ("write", 0):
            directory = self.make_directory(f"group/{operation}", 0o775)
            with subprocess.Popen(
                [BINARY, "file", operation, directory / "secret", str(len(data))],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
            ) as process:
                # The process reads its input after the check, and the data exceeds the pipe's capacity.
                process.stdin.write(data)
                (directory / "secret").symlink_to(secret)
                directory.rename(directory.with_suffix(".moved"))
                directory.symlink_to(self.top)
            self.assertEqual((process.returncode, secret.read_text()[:20]), (code, "swordfish"))

    def test_a_loop_of_links_is_an_error(self):
        (self.top / "loop").symlink_to("loop")
        self.assertIn(b"too many levels", self.access("write", self.top / "loop").stdout)

    def test_the_owner_of_a_directory_cannot_inspect_the_process(self):
        with subprocess.Popen(
            [BINARY, "file", "write", self.directory / "new", "0"], stdin=subprocess.PIPE
        ) as process:
            # The process reads its input after the switch, and this write exceeds the capacity of the pipe.
            process.stdin.write(bytes(1 << 20))
            done = subprocess.run(
                ["cat", f"/proc/{process.pid}/environ"],
                user=self.NOBODY,
                group=self.NOBODY,
                capture_output=True,
                check=False,
            )
            self.assertIn(b"Permission denied", done.stderr)
            process.kill()

    def test_a_file_keeps_its_group_although_it_cannot_keep_its_owner(self):
        path = self.directory / "shared"
        path.touch()
        os.chown(path, 0, self.GROUP)
        with open(BINARY, "rb") as binary:  # The account may have no access to the build directory.
            subprocess.run(
                [f"/proc/self/fd/{binary.fileno()}", "file", "write", path, "0"],
                input=b"",
                check=True,
                pass_fds=[binary.fileno()],
                user=self.NOBODY,
                group=self.NOBODY,
                extra_groups=[self.GROUP],
            )
        self.assertEqual((path.stat().st_uid, path.stat().st_gid), (self.NOBODY, self.GROUP))


if __name__ == "__main__":
    main()
