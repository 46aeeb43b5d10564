#!/usr/bin/env python3
"""Follows conf/integrations/README.md on one host, and then runs the tests in tests/interop
against the etcd and Patroni packages of that host's Debian release."""
import os
import shutil
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from systemd_hosts import SOURCE, HostsTest, main  # noqa: E402

PATRONI, ETCD = ["patroni", "python3-etcd", "postgresql"], ["etcd-server", "python3-etcd3gw"]
PATRONICTL = "patronictl -c /etc/patroni/patroni.yml"
POSTMASTER_PID = "head -n 1 /var/lib/postgresql/patroni/postmaster.pid"
PG_CTL = "runuser -u postgres -- /usr/lib/postgresql/*/bin/pg_ctl -D /var/lib/postgresql/patroni"
SET_UP = r"""
sed -i 's/apps = {/&{ script = "bundled:etcd" },/' /etc/moonkeeper/node.lua
systemctl reload moonkeeper
version=$(ls /usr/lib/postgresql)
pg_dropcluster --stop "$version" main
moonkeeper users add patroni --write /service/ >/etc/patroni/token
cd /usr/share/doc/moonkeeper/conf/integrations/patroni
sed -e "s|postgresql/17|postgresql/$version|" \
    -e "s/password: mk_\.\.\./password: $(sed 's/@.*//' /etc/patroni/token)/" \
    -e 's/password: \.\.\./password: secret/' patroni.yml >/etc/patroni/patroni.yml
cp patroni.service /etc/systemd/system/
chown postgres /etc/patroni/token /etc/patroni/patroni.yml
chmod 600 /etc/patroni/token /etc/patroni/patroni.yml
systemd-analyze verify --man=no patroni.service
systemctl enable --now patroni
"""


class Patroni(HostsTest):
    host_count = 1

    def test_guide(self):
        self.host = self.hosts.nodes[0]
        self.apt_install(PATRONI)
        self.host.sh(SET_UP)
        self.wait_for_primary()
        self.host.sh("runuser -u postgres -- psql -c 'create table kept as select 1'")
        self.crash()
        self.start_by_hand()
        self.run_interop_tests()

    def apt_install(self, packages):
        self.host.sh(
            ["apt-get", "install", "-q", "-y", "--no-install-recommends", *packages], timeout=600
        )

    def wait_for_primary(self):
        self.host.eventually(f"{PATRONICTL} list | grep -E 'pg1 .* Leader .* running'")

    def crash(self):
        sh = self.host.sh
        postmaster, patroni = sh(POSTMASTER_PID), sh("pgrep -x patroni")
        sh("pkill -KILL -x patroni")
        self.host.eventually(f"pgrep -x patroni | grep -vx {patroni}")
        self.wait_for_primary()
        self.assertEqual(sh(POSTMASTER_PID), postmaster)

        sh("systemctl kill -s KILL patroni")
        self.host.eventually(f"{POSTMASTER_PID} | grep -vx {postmaster}")
        self.wait_for_primary()
        sh("runuser -u postgres -- psql -c 'select * from kept'")

    def start_by_hand(self):
        sh = self.host.sh
        sh(f"{PATRONICTL} pause --wait; systemctl stop patroni; ! pgrep -u postgres")
        sh(f"{PG_CTL} -l /dev/null start")
        self.assertFalse(self.host.succeeds("systemctl start patroni"))
        self.assertIn("stop it first", self.host.journal("--unit=patroni"))
        sh(f"{PG_CTL} stop")
        self.host.eventually(f"{PATRONICTL} list | grep pg1")
        sh(f"{PATRONICTL} resume")
        self.wait_for_primary()
        sh("systemctl disable --now patroni; ! pgrep -u postgres")

    def run_interop_tests(self):
        self.apt_install(ETCD)
        for name in "tests/lib", "tests/interop", "src/script/protobuf":
            shutil.copytree(SOURCE / name, self.host.root / "srv" / name)
        self.host.sh("ln -s /usr/share/doc/moonkeeper/conf /srv/conf")
        for name in "etcd", "patroni", "patroni_hosts":
            self.host.sh(f"python3 /srv/tests/interop/{name}.py /usr/bin/moonkeeper", timeout=600)


if __name__ == "__main__":
    main(downloads=PATRONI + ETCD)
