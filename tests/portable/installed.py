#!/usr/bin/env python3
"""Tests the life cycle of the archive $MK_ARCHIVE under systemd, beside two packaged nodes."""
import os
import shutil
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from systemd_hosts import HostsTest, main  # noqa: E402

UNPACK = """cd /opt; rm -rf moonkeeper-*/; umask 077
    sha256sum --check moonkeeper-*.tar.gz.sha256
    runuser -u nobody -- tar -xf moonkeeper-*.tar.gz"""
INSTALL = "umask 077; /opt/moonkeeper-*/install.sh"
# Turns the unpacked archive into another version.
EDIT = "cd /opt/moonkeeper-*/; {}; find */ -type f | xargs sha256sum >SHA256SUMS"
LIST_INSTALLED = "find /usr/local -type f | sort | xargs sha256sum"
WORKER = """return { workers = {
  { name = "w", nodes = { "n1" }, user = "www-data", argv = { "sleep", "infinity" } },
} }"""


def install_with(program, script):
    """Returns a command for an installer that runs a script before each call of a program."""
    return f"""cd $(mktemp -d -p /opt)
        printf '%s\\n' '#!/bin/sh -e' '{script}' 'exec /bin/{program} "$@"' >{program}
        chmod +x {program}; PATH=$PWD:$PATH; {INSTALL}"""


class Installed(HostsTest):
    @classmethod
    def prepare(cls):
        cls.host, cls.packaged, _ = cls.hosts.nodes
        for host in cls.host, cls.packaged:
            for suffix in "", ".sha256":
                shutil.copy(os.environ["MK_ARCHIVE"] + suffix, host.root / "opt")
            host.sh(f"chown nobody /opt; {UNPACK}")
        cls.hosts.create_cluster(lambda x: x.sh(INSTALL) if x is cls.host else x.install())

    def assert_refused(self, host, script, message):
        result = host.run(script)
        self.assertNotEqual(result.returncode, 0)
        self.assertIn(message, result.stderr)

    def test_life_cycle(self):
        self.check_installation()
        self.refuse_both_on_one_host()
        self.run_worker()
        self.fail_to_upgrade()
        self.upgrade()
        self.host.reboot()
        self.wait_for_worker()
        self.replace_with_package()

    def wait_for_worker(self):
        self.host.eventually("pgrep -u www-data -x sleep", seconds=60)

    def check_installation(self):
        for script in (
            "man moonkeeper",
            "stat -c '%a %U %G' /etc/moonkeeper /var/lib/moonkeeper",
            "systemctl show -p User,ProtectSystem,KillMode moonkeeper",
            "cat /etc/needrestart/conf.d/moonkeeper.conf",
        ):
            self.assertEqual(self.host.sh(script), self.packaged.sh(script))
        self.assertEqual(self.host.sh("find /usr/local ! -user root -o ! -perm -o=r"), "")
        self.host.sh("cd /usr/local/share/doc/moonkeeper/licenses; grep '^libevent 2' VERSIONS")

    def refuse_both_on_one_host(self):
        self.assert_refused(self.packaged, INSTALL, "has the Debian package")
        self.assert_refused(self.host, "dpkg --install /opt/moonkeeper.deb", "install.sh --remove")

    def run_worker(self):
        self.host.sh("systemctl enable --now moonkeeper-runner@www-data.socket")
        self.hosts.deploy("worker", "bundled:worker", WORKER)
        self.wait_for_worker()

    def fail_to_upgrade(self):
        """A failed upgrade changes no file, and does not restart the node."""
        before = self.host.sh(LIST_INSTALLED), self.host.guardian_pid()
        self.assert_refused(
            self.host, install_with("sync", "/opt/moonkeeper-*/install.sh --remove"), "cannot lock"
        )
        self.assert_refused(self.host, install_with("sync", "kill -HUP $PPID"), "interrupted")
        self.host.sh("mount -t tmpfs -o size=4k tmpfs /usr/local/src")
        self.host.sh("ln -s ../src /usr/local/share/small")
        for damage, message in (
            ("truncate -s 1M /opt/moonkeeper-*/bin/moonkeeper", "damaged"),
            (EDIT.format("cp /bin/false bin/moonkeeper"), "cannot run"),
            (
                EDIT.format("echo >>bin/moonkeeper; install -D /bin/sh share/small/file"),
                "No space left",
            ),
        ):
            self.host.sh(damage)
            self.assert_refused(self.host, INSTALL, message)
            self.assertEqual((self.host.sh(LIST_INSTALLED), self.host.guardian_pid()), before)
            self.host.sh(UNPACK)

    def upgrade(self):
        """An upgrade restarts the node and its runners, and deletes the files that it lacks."""
        units = "moonkeeper.service", "moonkeeper-runner@www-data.service"
        old_pids = set(map(self.host.main_pid, units))
        self.host.sh(EDIT.format("mv share/moonkeeper/meta share/moonkeeper/renamed"))
        self.host.sh(install_with("mv", "kill -HUP $PPID"))  # too late to interrupt it
        self.wait_for_worker()
        self.assertFalse(old_pids & set(map(self.host.main_pid, units)))
        self.host.sh("cd /usr/local/share/moonkeeper; test -d renamed; test ! -e meta")

    def replace_with_package(self):
        """The removal keeps the data, so the node remains a member."""
        self.host.write("/etc/systemd/system/nginx.service.d/moonkeeper-guard-web.conf", "")
        stop_halfway = install_with("rm", "test -e /usr/local/libexec/moonkeeper/postrm")
        self.assertNotEqual(self.host.run(f"{stop_halfway} --remove").returncode, 0)
        self.host.sh(f"{INSTALL} --remove")
        self.assertEqual(self.host.run("pgrep -a -u moonkeeper,www-data").stdout, "")
        self.assertEqual(self.host.sh("find /usr /etc -name '*moonkeeper*'"), "/etc/moonkeeper")
        self.host.install()
        self.host.sh("systemctl enable --now moonkeeper-runner@www-data.socket moonkeeper")
        self.wait_for_worker()


if __name__ == "__main__":
    main()
