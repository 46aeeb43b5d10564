#!/usr/bin/env python3
"""Runs the Ansible role with the playbook of conf/guide/automation.md."""
import json
import os
import pathlib
import re
import shlex
import shutil
import subprocess
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from hosts import skip  # noqa: E402
from releases import NEWEST, released_package, write_next_package  # noqa: E402
from systemd_hosts import ENVIRONMENT, SOURCE, HostsTest, main  # noqa: E402

PLAYBOOK = re.search(r"```yaml\n(.*?)```", (SOURCE / "conf/guide/automation.md").read_text(), re.S)[
    1
]
JOBS = 'return { jobs = { { name = "job", schedule = "@yearly", argv = { "echo", { from_file = "/etc/hostname" } } } } }'
# Replaces ssh, whose last argument is the command.
SSH = '#!/bin/sh\nfor last; do :; done\nexec {} "$last"\n'


class RoleTest(HostsTest):
    @classmethod
    def prepare(cls):
        cls.hosts.each(
            lambda x: x.sh("apt-get install -y --no-install-recommends python3-apt", timeout=300)
        )
        cls.directory = pathlib.Path(cls.hosts.directory, "controller")
        (cls.directory / "apps").mkdir(parents=True)
        (cls.directory / "apps/jobs.lua").write_text(JOBS)
        (cls.directory / "site.yml").write_text(PLAYBOOK)

    def play(self, *options, unreachable=(), succeeds=True):
        """Returns the number of changes."""
        inventory = "[moonkeeper]\n"
        for x in self.hosts.nodes:
            ssh = self.directory / f"ssh-{x.name}"
            ssh.write_text(
                SSH.format(
                    "sh -c 'exit 255'" if x in unreachable else shlex.join(x.command(["sh", "-c"]))
                )
            )
            ssh.chmod(0o755)
            inventory += f"{x.name} moonkeeper_address={x.host} ansible_ssh_executable={ssh}\n"
        (self.directory / "inventory").write_text(inventory)
        settings = {
            "ROLES_PATH": SOURCE / "conf/integrations/ansible",
            "PIPELINING": 1,
            "SSH_TRANSFER_METHOD": "piped",
            "SSH_ARGS": "",
            "GATHERING": "explicit",
            "PYTHON_INTERPRETER": "/usr/bin/python3",
            "HOME": self.directory,
        }
        done = subprocess.run(
            ["ansible-playbook", "-vvv", "-i", "inventory", "site.yml", *options],
            cwd=self.directory,
            env=ENVIRONMENT | {f"ANSIBLE_{key}": str(value) for key, value in settings.items()},
            input="",
            capture_output=True,
            text=True,
            timeout=600,
            check=False,
        )
        self.output = done.stdout + done.stderr
        self.assertEqual(done.returncode == 0, succeeds, self.output[-5000:])
        self.assertNotRegex(
            self.output + "".join(x.journal() for x in self.hosts.nodes), r"mk_\S+@"
        )
        return sum(map(int, re.findall(r" changed=(\d+) ", done.stdout)))


class Installation(RoleTest):
    def test_exactly_one_cluster_is_created(self):
        first, _, third = self.hosts.nodes
        shutil.copy(os.environ["MK_PACKAGE"], self.directory / "moonkeeper.deb")
        for options, unreachable in (["--limit", "n1,n2"], []), ([], [third]):
            self.assertEqual(self.play(*options, unreachable=unreachable, succeeds=False), 0)
            self.assertIn("No member has answered", self.output)
        self.play()
        self.hosts.wait_settled(voters=3)
        self.assertEqual(
            first.sh("moonkeeper members -o simple | sort").split(), ["n1", "n2", "n3"]
        )
        self.assertEqual(self.play(), 0)
        (self.directory / "apps/jobs.lua").write_text(JOBS.replace("yearly", "monthly"))
        self.assertEqual(self.play("--check"), 1)
        self.assertIn("@yearly", third.sh("moonkeeper cron list"))
        self.assertTrue(
            json.loads(first.sh(f"moonkeeper announce {first.host} eth0 -o json"))["changed"]
        )

        # The host that created the cluster is reinstalled.
        first.sh("systemctl stop moonkeeper; rm -r /etc/moonkeeper/node.lua /var/lib/moonkeeper/*")
        third.eventually("moonkeeper members remove n1")
        self.assertEqual(self.play("--limit", "n1", succeeds=False), 0)
        first.sh(f"moonkeeper init --address {first.host} >/dev/null")
        self.play(succeeds=False)
        self.assertIn("n2 and n1 are in different clusters", self.output)
        first.sh("systemctl stop moonkeeper; rm -r /etc/moonkeeper/node.lua /var/lib/moonkeeper/*")
        self.play()
        self.hosts.wait_settled(voters=3)


class Preparation(RoleTest):
    def set_variables(self, name, **variables):
        (self.directory / "host_vars").mkdir(exist_ok=True)
        (self.directory / f"host_vars/{name}.json").write_text(json.dumps(variables))

    def test_hosts_are_prepared_and_a_failed_deployment_ends_the_play(self):
        first, second, third = self.hosts.nodes
        shutil.copy(os.environ["MK_PACKAGE"], self.directory / "moonkeeper.deb")
        (self.directory / "apps/vip.lua").write_text(
            'return { addresses = { { address = "10.0.0.100/24", interface = "eth0", labels = { "front" } } } }'
        )
        (self.directory / "apps/web.lua").write_text(
            'return { workers = { { name = "web", argv = { "sleep", "infinity" }, user = "www-data" } } }'
        )
        (self.directory / "apps/bad.lua").write_text('error "a typo"')
        apps = [
            {"name": "vip", "source": "bundled:vip", "config": "vip.lua", "trial": "3s"},
            {"name": "web", "source": "bundled:worker", "config": "web.lua", "trial": "3s"},
        ]
        self.set_variables("n1", moonkeeper_vip=True, moonkeeper_runners=["www-data"])
        self.set_variables("n3", moonkeeper_witness=True)
        self.play(
            "-e",
            json.dumps({"moonkeeper_apps": [{"name": "bad", "source": "bad.lua"}, *apps]}),
            succeeds=False,
        )
        self.assertIn("a typo", self.output)
        self.assertEqual(first.sh("moonkeeper apps list -o simple").split(), [])
        self.assertIn("witness remove n3", third.sh("moonkeeper status"))

        # Only the node that runs without the drop-in is restarted.
        before = self.hosts.each("systemctl show --property MainPID moonkeeper")
        self.set_variables("n2", moonkeeper_vip=True, moonkeeper_labels=["front", "zone=east"])
        options = "-e", json.dumps({"moonkeeper_apps": apps})
        self.play(*options)
        after = self.hosts.each("systemctl show --property MainPID moonkeeper")
        self.assertEqual([old == new for old, new in zip(before, after)], [True, False, True])
        second.eventually("ip address show eth0 | grep 10.0.0.100")
        first.eventually("pgrep -u www-data sleep")
        self.assertEqual(self.play(*options), 0)


class Upgrade(RoleTest):
    def test_an_interrupted_upgrade_stops_and_can_be_continued(self):
        first, second, _ = self.hosts.nodes
        shutil.copy(released_package(NEWEST), self.directory / "moonkeeper.deb")
        self.play()
        self.hosts.deploy(
            "tasks", "bundled:tasks", 'return { kinds = { ok = { argv = { "true" } } } }'
        )
        # No other node can take over this job, which must not hold up the upgrade.
        job = '{ name = "local", schedule = "0 0 29 2 *", nodes = { "n1" }, argv = { "true" } }'
        self.hosts.deploy("cron", "bundled:cron", f"return {{ jobs = {{ {job} }} }}")
        first.sh("moonkeeper kv set color blue")

        write_next_package(os.environ["MK_PACKAGE"], self.directory / "moonkeeper.deb")
        second.write("/etc/dpkg/dpkg.cfg.d/broken", "pre-invoke=false\n")
        self.play(succeeds=False)
        versions = self.hosts.each("dpkg-query -W -f '${Version}' moonkeeper")
        self.assertEqual([version == "99" for version in versions], [True, False, False])
        # This task waits for the drained node, which must not hold up that node's upgrade.
        first.sh(f"moonkeeper tasks submit ok --nodes {second.name}")
        second.sh("rm /etc/dpkg/dpkg.cfg.d/broken")
        self.play()
        self.assertEqual(self.hosts.each("dpkg-query -W -f '${Version}' moonkeeper"), ["99"] * 3)
        self.assertIn("blue", second.sh("moonkeeper kv get color"))
        first.eventually("moonkeeper status && moonkeeper tasks list --state done | grep -w ok")
        self.assertEqual(json.loads(first.sh("moonkeeper status -o json"))["operator_states"], [])
        self.assertEqual(self.play(), 0)


if __name__ == "__main__":
    if not shutil.which("ansible-playbook"):
        skip("requires ansible-core")
    try:
        # The build may install packages, which requires the machine's network.
        released_package(NEWEST)
    except unittest.SkipTest as reason:
        skip(reason)
    main(downloads=["python3-apt"], older_packages=[released_package(NEWEST)])
