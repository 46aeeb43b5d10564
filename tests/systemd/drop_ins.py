#!/usr/bin/env python3
"""Runs all bundled scripts together, on hosts that have every drop-in that the manual offers.

Each program and cleanup command runs under each kind of account, and reports only if it can run
MOONKEEPER_PROGRAM."""
import concurrent.futures
import os
import pathlib
import re
import signal
import sys
import textwrap

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
import web_service  # noqa: E402
from hosts import HTTP  # noqa: E402
from systemd_hosts import SOURCE, HostsTest, main, poll  # noqa: E402

DROP_INS = "/etc/systemd/system/moonkeeper.service.d"
SHARED = "/srv/shared"
VIP = "10.0.0.101"
ACCOUNTS = {"moonkeeper": "", "batch": 'user = "batch"', "root": 'user = "root"'}
# Usage: report NAME [COMMAND...]
REPORT = f"""#!/bin/sh -e
"$MOONKEEPER_PROGRAM" version
touch "{SHARED}/$1-$(id -un)"
shift
exec "$@"
"""


def report(*arguments):
    return "{ %s }" % ", ".join(f'"{word}"' for word in ("/opt/report", *arguments))


def jobs(template, script, *command, has_cleanup=True):
    """Returns one job for each account. The template has the placeholders NAME and FIELDS."""
    fields = f"argv = {report(script, *command)}"
    if has_cleanup:
        fields += f", cleanup = {report(script + '-cleanup')}"
    return ", ".join(
        template.replace("NAME", name).replace("FIELDS", f"{fields}, {user}")
        for name, user in ACCOUNTS.items()
    )


NAMED = '{ name = "NAME", FIELDS }'
CHECK = f"check = {{ argv = {report('check')} }}"
APPS = {
    "backup": f'directory = "{SHARED}", argv = {report("upload")}, user = "batch"',
    "cron": "jobs = { %s }" % jobs('{ name = "NAME", schedule = "@yearly", FIELDS }', "cron"),
    "demo": "",
    "etcd": "",
    "leader": "programs = { %s }" % jobs(NAMED, "leader", "sleep", "infinity", has_cleanup=False),
    "notify": f"argv = {report('notify')}",
    "request": 'path = "/req"',
    "tasks": "kinds = { %s }" % jobs("NAME = { FIELDS }", "tasks"),
    "template": "templates = { %s }"
    % ", ".join(
        f'{{ destination = "/srv/{name}/leader", template = "<%= leader.id %>", '
        f'reload = {report("template")}, {user} }}'
        for name, user in ACCOUNTS.items()
    ),
    "vip": f'addresses = {{ {{ address = "{VIP}/24", interface = "eth0", {CHECK} }} }}',
    "worker": "workers = { %s }"
    % jobs('{ name = "NAME", prefer = { "n1" }, FIELDS }', "worker", "sleep", "infinity"),
}
PROGRAMS = "cron cron-cleanup tasks tasks-cleanup leader worker worker-cleanup template".split()
REPORTS = {
    *(f"{program}-{account}" for program in PROGRAMS for account in ACCOUNTS),
    *("upload-batch", "notify-moonkeeper", "check-moonkeeper"),
}


def install(host):
    host.install()
    web_service.install(host)
    host.write("/opt/report", REPORT, mode="755")
    # The drop-ins of conf/systemd/hardening.conf, and of maintenance.md and other-users.md.
    host.write(
        f"{DROP_INS}/override.conf",
        f"[Unit]\nAfter=systemd-user-sessions.service\n[Service]\nReadWritePaths={SHARED} /srv/moonkeeper\n",
    )
    page = (SOURCE / "conf/guide/other-users.md").read_text()
    limits = re.search(r"(?m)^    \[Service\]\n(    .+\n)+", page)[0]
    host.write(
        "/etc/systemd/system/moonkeeper-runner@batch.service.d/override.conf",
        textwrap.dedent(limits),
    )
    host.sh(
        f"""cp /usr/share/doc/moonkeeper/conf/systemd/vip.conf {DROP_INS}
        useradd --system --create-home batch
        for account in {" ".join(ACCOUNTS)}; do install -d -o $account /srv/$account; done
        systemctl daemon-reload
        systemctl enable --now moonkeeper-runner@root.socket moonkeeper-runner@batch.socket"""
    )


class WithSandbox(HostsTest):
    @classmethod
    def prepare_disks(cls):
        cls.shared = pathlib.Path(cls.hosts.directory, "shared")
        cls.shared.mkdir()
        cls.shared.chmod(0o777)
        for host in cls.hosts.nodes:
            host.mount(cls.shared, SHARED)

    @classmethod
    def prepare(cls):
        cls.hosts.create_cluster(install)

    def deploy(self, name):
        self.hosts.deploy(name, "bundled:" + name, f"return {{ {APPS[name]} }}")

    def list_missing_reports(self):
        return sorted(REPORTS - {path.name for path in self.shared.iterdir()})

    def wait_for_addresses(self):
        for address in VIP, web_service.ADDRESS:
            poll(
                lambda address=address: any(self.hosts.each(f"ip -o address show to {address}")),
                f"a holder of {address}",
            )
        poll(lambda: web_service.find_holder(self.hosts), "nginx")

    def test_all_bundled_scripts_work(self):
        first, second, _ = self.hosts.nodes
        self.assertEqual({*APPS, "service"}, {x.stem for x in SOURCE.glob("scripts/*.lua")})
        web_service.deploy(self.hosts)
        with concurrent.futures.ThreadPoolExecutor(4) as pool:
            list(pool.map(self.deploy, APPS))
        self.wait_for_addresses()
        for name in ACCOUNTS:
            first.sh(f"moonkeeper cron run {name}; moonkeeper tasks submit {name}")
        token = first.sh("moonkeeper users add client --admin")
        curl = f"curl -fsSk -H 'Authorization: Bearer {token}' https://{first.host}:{HTTP}"
        first.sh(f'{curl}/req -d hello; {curl}/v3/kv/put -d \'{{"key": "Zm9v"}}\'')
        first.eventually("moonkeeper kv get demo/progress")
        first.eventually("moonkeeper kv get backup/last | grep completed")
        first.sh(f"moonkeeper backup --verify {SHARED}/*.backup")
        for name in ACCOUNTS:
            first.eventually(f"moonkeeper singletons move worker/{name} n1")
        poll(
            lambda: all(
                "worker-cleanup" in x or "notify" in x for x in self.list_missing_reports()
            ),
            "the reports of the programs",
        )
        first.eventually("moonkeeper status")

        # After a crash, the cleanup commands run without the node, and a failover is reported.
        for path in self.shared.glob("worker-cleanup-*"):
            path.unlink()
        os.kill(first.node_pid(), signal.SIGKILL)
        poll(lambda: not self.list_missing_reports(), "the reports after the crash")
        self.wait_for_addresses()
        second.eventually("moonkeeper status")
        for host in self.hosts.nodes:
            for line in host.journal("--unit=moonkeeper").splitlines():
                # During a join, a node rejects a member that it does not know yet. Both log that.
                if not re.search("cannot authenticate peer|no link to peer", line):
                    self.assertNotRegex(line, "script error|denied")


class WithoutSandbox(WithSandbox):
    @classmethod
    def prepare(cls):
        cls.hosts.each(f"mkdir -p {DROP_INS}; ln -s /dev/null {DROP_INS}/hardening.conf")
        super().prepare()


if __name__ == "__main__":
    main()
