#!/usr/bin/env python3
"""Tests the life cycle of the Debian package on one host."""
import os
import subprocess
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from releases import NEWEST  # noqa: E402
from systemd_hosts import ENVIRONMENT, SOURCE, HostsTest, main, poll  # noqa: E402

DROP_INS = "/etc/systemd/system/moonkeeper.service.d"
WHO = """
local mk = require "moonkeeper"
mk.while_leader("who", function()
  local ran = mk.exec.run { "sh", "-c", "id -un; sudo -n id -un; echo x >/srv/backup/x && echo written" }
  mk.kv.set("who", ran.stdout)
end)
"""


class Package(HostsTest):
    host_count = 1

    @classmethod
    def prepare(cls):
        cls.host = cls.hosts.nodes[0]

    def test_packaging_preserves_the_links_of_the_manual(self):
        subprocess.run(
            [SOURCE / "tests/lint/installation.sh", os.environ["MK_PACKAGE"]], check=True
        )

    def test_life_cycle(self):
        self.install()
        self.start_by_hand()
        self.start_service()
        self.kill_guardian()
        self.reload()
        self.relax_sandbox()
        self.upgrade()
        self.downgrade()
        self.reboot()
        self.remove()

    def wait_for_key(self, key, *lines):
        poll(
            lambda: tuple(self.host.run(f"moonkeeper kv get -o simple {key}").stdout.split())
            == lines,
            f"{key} = {lines}",
        )

    def main_pid(self):
        return self.host.sh("systemctl show -P MainPID moonkeeper")

    def wait_restarted(self, old_pid):
        poll(lambda: self.main_pid() not in ("0", old_pid), "a new guardian")
        self.wait_for_key("color", "blue")

    def install(self):
        sh = self.host.sh
        self.host.install(version=f"{NEWEST}~0")
        sh("moonkeeper version")
        self.assertIn("\nSYNOPSIS", sh("man moonkeeper"))
        sh(
            [
                "bash",
                "-c",
                ". /usr/share/bash-completion/completions/moonkeeper && complete -p moonkeeper",
            ]
        )
        self.assertEqual(
            sh("stat -c '%a %U %G' /etc/moonkeeper /var/lib/moonkeeper"),
            "2750 root moonkeeper\n700 moonkeeper moonkeeper",
        )
        self.assertEqual(
            sh("systemctl show -P ActiveState -P UnitFileState moonkeeper"), "inactive\ndisabled"
        )
        self.assertEqual(
            sh("systemd-analyze verify moonkeeper.service moonkeeper-runner@www-data.socket 2>&1"),
            "",
        )
        # The score counts the capabilities and packet sockets that only vip.conf makes usable.
        sh("systemd-analyze security --threshold=22 moonkeeper.service")

    def start_by_hand(self):
        """Files that root creates must remain usable by the service."""
        self.host.sh(
            """umask 027
            moonkeeper init --address 10.0.0.1
            sed -i 's/apps = {/&{ script = "who.lua" },/' /etc/moonkeeper/node.lua
            cat >/etc/moonkeeper/who.lua""",
            stdin=WHO,
        )
        with subprocess.Popen(
            self.host.command(["sh", "-c", "umask 027; exec moonkeeper start"]),
            stderr=subprocess.DEVNULL,
            env=ENVIRONMENT,
        ):
            try:
                self.host.eventually("moonkeeper kv set by hand && moonkeeper kv get who")
            finally:
                self.host.sh("pkill --oldest -x moonkeeper")

    def start_service(self):
        self.host.sh("systemctl enable --now moonkeeper")
        self.host.eventually("moonkeeper kv set color blue")
        self.wait_for_key("who", "moonkeeper")

    def kill_guardian(self):
        pid = self.main_pid()
        self.host.sh(f"kill -KILL {pid}")
        self.wait_restarted(pid)

    def reload(self):
        self.host.sh("rm /bin/kill")  # The package does not depend on procps.
        self.host.sh(
            "sed -i 's/id -un;/echo reloaded;/' /etc/moonkeeper/who.lua; systemctl reload moonkeeper"
        )
        self.wait_for_key("who", "reloaded")

    def relax_sandbox(self):
        sh = self.host.sh
        sh("install -d -o moonkeeper /srv/backup")
        self.host.write(
            "/etc/sudoers.d/moonkeeper", "moonkeeper ALL=(ALL) NOPASSWD: ALL\n", mode="440"
        )
        self.host.write(f"{DROP_INS}/override.conf", "[Service]\nReadWritePaths=/srv/backup\n")
        sh("systemctl daemon-reload; systemctl restart moonkeeper")
        self.wait_for_key("who", "reloaded", "written")
        sh(f"rm {DROP_INS}/override.conf; ln -s /dev/null {DROP_INS}/hardening.conf")
        sh("systemctl daemon-reload; systemctl restart moonkeeper")
        self.wait_for_key("who", "reloaded", "root", "written")
        sh(f"rm -r {DROP_INS} /etc/sudoers.d/moonkeeper; systemctl daemon-reload")

    def upgrade(self):
        sh = self.host.sh
        pid, config = self.main_pid(), sh("cat /etc/moonkeeper/node.lua")
        self.host.install()
        self.wait_restarted(pid)
        self.assertEqual(sh("cat /etc/moonkeeper/node.lua"), config)
        sh("systemctl disable --now moonkeeper")
        self.host.install()
        self.assertEqual(sh("systemctl show -P ActiveState moonkeeper"), "inactive")

    def downgrade(self):
        """An older release may not know the guards of bundled:service, so only an upgrade keeps them."""
        guard, loaded = (
            "/etc/systemd/system/nginx.service.d/moonkeeper-guard-web.conf",
            "systemctl show -P DropInPaths nginx",
        )
        self.host.write(guard, "[Unit]\nConditionPathExists=/nonexistent\n")
        for version, expected in (None, guard), ("99", guard), (None, ""):
            self.host.install(version)
            self.assertEqual(self.host.sh(loaded), expected)

    def reboot(self):
        self.host.sh("systemctl enable --now moonkeeper moonkeeper-runner@www-data.socket")
        self.host.reboot()
        self.wait_for_key("color", "blue")
        self.host.power_cut()
        self.host.boot()
        self.wait_for_key("color", "blue")

    def remove(self):
        sh = self.host.sh
        self.hosts.deploy(
            "worker",
            "bundled:worker",
            'return { workers = { { name = "w", user = "www-data", argv = { "sleep", "infinity" } } } }',
        )
        self.host.eventually("pgrep -u www-data -x sleep")
        sh("dpkg --remove moonkeeper")
        self.assertEqual(self.host.run("pgrep -a -u moonkeeper,www-data").stdout, "")
        sh("test -e /var/lib/moonkeeper -a -e /etc/moonkeeper/node.lua")
        self.assertIn("/var/lib/moonkeeper", sh("dpkg --purge moonkeeper 2>&1"))
        self.assertEqual(
            sh("find / -xdev -name '*moonkeeper*' -not -path '/opt/*' -not -path '/var/cache/*'"),
            "",
        )


if __name__ == "__main__":
    main()
