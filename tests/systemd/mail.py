#!/usr/bin/env python3
"""Runs the mail recipe of scripts/notify.md with Exim, the default mail server of Debian."""
import os
import re
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from systemd_hosts import SOURCE, HostsTest, main  # noqa: E402

PACKAGES = ["exim4-daemon-light", "bsd-mailx"]
PAGE = (SOURCE / "scripts/notify.md").read_text()
RECIPE = re.search(r"## Mailing the output.*?\n## ", PAGE, re.S)[0]
COMMANDS = "\n".join(re.findall(r"^    (\w.*)", RECIPE, re.M))
SETTINGS = re.search(r"```lua\n(.*?)```", RECIPE, re.S)[1]
JOBS = """return { jobs = {
  { name = "dump", schedule = "@yearly", argv = { "sh", "-c", "echo out of tapes; exit 1" } },
} }"""


class Mail(HostsTest):
    host_count = 1

    def test_output_of_a_failed_job_reaches_the_mailbox(self):
        (host,) = self.hosts.nodes
        host.sh(["apt-get", "install", "-y", "--no-install-recommends", *PACKAGES], timeout=300)
        host.sh("useradd --create-home ops")
        host.sh(COMMANDS)
        self.hosts.deploy("cron", "bundled:cron", JOBS)
        self.hosts.deploy("notify", "bundled:notify", SETTINGS.replace("example.com", "localhost"))
        host.sh("moonkeeper cron run dump")
        host.eventually("grep 'out of tapes' /var/mail/ops")


if __name__ == "__main__":
    main(downloads=PACKAGES)
