#!/usr/bin/env python3
"""Runs the commands of "Recovering from quorum loss" in conf/guide/recovery.md as they are written."""
import collections
import os
import re
import shutil
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from systemd_hosts import SOURCE, HostsTest, main, poll  # noqa: E402

PAGE = (SOURCE / "conf/guide/recovery.md").read_text()
SECTION = re.search(r"## Recovering from quorum loss.*?\n## ", PAGE, re.S)[0]
WORKER = 'return { workers = { { name = "w", argv = { "sleep", "600" } } } }'
TAKEOVER_SECONDS = 90


def read_steps():
    """Returns a script for each prompt of each numbered step."""
    steps = []
    for text in re.split(r"(?m)^\d\. ", SECTION)[1:]:
        steps.append(collections.defaultdict(str))
        for prompt, line in re.findall(r"(?m)^ +(\w+)\$ +(.*)", text):
            steps[-1][prompt] += line + "\n"
    return steps


def run_on_terminal(host, script, typed):
    return host.run(["script", "-qec", f"set -e\n{script}", "/dev/null"], stdin=typed)


class QuorumLoss(HostsTest):
    host_count = 4

    @classmethod
    def prepare(cls):
        cls.laptop = cls.hosts.nodes.pop()
        cls.addClassCleanup(cls.hosts.nodes.append, cls.laptop)
        cls.laptop.install()
        cls.hosts.create_cluster()

    def test_survivor_former_member_and_new_host_form_a_cluster(self):
        survivor, former, new = self.hosts.nodes
        inspect, recover, join, start, refresh = read_steps()
        self.laptop.write("/token", survivor.sh("moonkeeper users add client --read '' -o simple"))
        self.hosts.deploy("worker", "bundled:worker", WORKER)
        survivor.sh("moonkeeper kv set order/1 paid")
        former.power_cut()
        new.power_cut()
        shutil.rmtree(new.root / "var/lib/moonkeeper")
        for path in (
            "moonkeeper/node.lua",
            "systemd/system/multi-user.target.wants/moonkeeper.service",
        ):
            (new.root / "etc" / path).unlink()

        declined = run_on_terminal(survivor, inspect["each"], "\n")
        self.assertRegex(declined.stdout, r"(?s)last term.*last entry.*nothing was changed")
        recovered = run_on_terminal(survivor, recover["host1"], "n1\n")
        self.assertEqual(recovered.returncode, 0, recovered.stdout)
        invitation = re.search(r"moonkeeper join (mk_\S+)", recovered.stdout)[1]
        former.boot()
        former.sh(join["host2"].replace("mk_...", invitation))
        new.boot()
        new.install()
        new.sh(join["new"].replace("mk_...", invitation))
        self.hosts.each(start["each"])
        self.hosts.wait_settled(voters=3)
        self.assertRegex(survivor.run(start["host1"]).stdout, r"(?s)n1.*n2.*n3")
        self.laptop.sh(refresh["laptop"])
        self.assertEqual(self.laptop.sh("stat --format=%a token"), "600")

        # The survivor is the only member that the client's former token named.
        survivor.power_cut()
        self.laptop.eventually("moonkeeper kv get order/1 --token-file token | grep paid")
        self.laptop.sh(f"curl --fail --cacert ca.pem https://{new.host}:{new.http}/healthz")
        running = poll(
            lambda: [x for x in (former, new) if x.succeeds("pgrep -fx 'sleep 600'")],
            "the worker",
            TAKEOVER_SECONDS,
        )
        self.assertEqual(len(running), 1)


if __name__ == "__main__":
    main()
