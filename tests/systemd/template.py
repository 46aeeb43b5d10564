#!/usr/bin/env python3
"""Runs the manual's templates for nginx and HAProxy, unchanged, on root's files in /etc."""
import contextlib
import http.client
import http.server
import os
import re
import signal
import sys
import threading

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from systemd_hosts import SOURCE, HostsTest, main, poll  # noqa: E402

HAPROXY_FILE = "/etc/haproxy/haproxy.cfg"
GREETING_FILE = "/etc/nginx/conf.d/greeting.conf"
# While /run/hold exists, the reload waits after the file has been replaced.
GREETING = (
    """return { templates = { {
  destination = "%s", user = "root", mode = "0640", prefixes = { "greeting" }, serial = true,
  reload = { "sh", "-c", "cat {file} >> /run/tried; while [ -e /run/hold ]; do sleep 0.1; done; systemctl reload nginx" },
  template = 'server { listen 8001; return 200 <%%= get "greeting" %%>; }\\n',
} } }"""
    % GREETING_FILE
)


def read_example(page, name):
    return re.search(rf"(?s)```lua\n(-- {name}\.lua\n.*?)```", (SOURCE / page).read_text())[1]


def fetch(host, port):
    with contextlib.suppress(OSError, http.client.HTTPException), contextlib.closing(
        http.client.HTTPConnection(host.host, port, timeout=5)
    ) as connection:
        connection.request("GET", "/")
        return connection.getresponse().read().decode()
    return None


class Backend(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(self.server.health if self.path == "/health" else 200)
        self.end_headers()
        self.wfile.write(b"checked")

    def log_message(self, *args):
        pass


class Template(HostsTest):
    @classmethod
    def prepare(cls):
        super().prepare()
        for x in cls.hosts.nodes:
            x.write(
                "/etc/nginx/sites-enabled/default",
                f"server {{ listen 8080; return 200 {x.name}; }}",
            )
        cls.hosts.each(
            "apt-get install -qy --no-install-recommends haproxy; "
            "systemctl enable --now nginx moonkeeper-runner@root.socket"
        )
        cls.first = cls.hosts.nodes[0]

    def deploy(self, name, config, script="bundled:template"):
        self.hosts.deploy(name, script, config)
        self.addCleanup(self.first.sh, f"moonkeeper apps remove {name}")

    def expect(self, port, *bodies, hosts=None):
        for x in hosts or self.hosts.nodes:
            poll(
                lambda: {fetch(x, port) for _ in range(8)} == set(bodies),
                f"{x.name} to serve {bodies}",
            )

    def expect_status(self, pattern):
        poll(
            lambda: re.search(
                pattern, " ".join(self.first.run("moonkeeper status").stdout.split())
            ),
            pattern,
        )

    def test_nginx_follows_the_leader(self):
        self.deploy("nginx", read_example("scripts/template.md", "nginx"))
        leader = self.hosts.wait_settled()
        self.expect(8000, leader.name)
        self.first.sh(
            "moonkeeper template render /opt/nginx-config.lua | cmp - /etc/nginx/conf.d/leader.conf"
        )
        leader.power_cut()
        for x in self.hosts.others(leader):
            poll(
                lambda: fetch(x, 8000) in [y.name for y in self.hosts.others(leader)],
                "the new leader",
            )
        leader.boot()
        self.expect(8000, self.hosts.wait_settled().name)

    def test_haproxy_follows_health_and_never_gets_an_invalid_file(self):
        backend = self.enterContext(http.server.ThreadingHTTPServer(("10.0.0.254", 8080), Backend))
        backend.health, backend.handle_error = (
            200,
            lambda *args: None,
        )  # HAProxy's checks reset their connections.
        threading.Thread(target=backend.serve_forever).start()
        self.addCleanup(backend.shutdown)
        self.first.sh(f"chown root:haproxy {HAPROXY_FILE}; chmod 640 {HAPROXY_FILE}")
        self.deploy(
            "register",
            'return { address = "10.0.0.254:8080" }',
            read_example("lua/RECIPES.md", "register"),
        )
        self.deploy("haproxy", read_example("lua/RECIPES.md", "haproxy"))
        self.expect(80, "checked")
        self.first.sh("moonkeeper kv set services/web/fixed 10.0.0.1:8080")
        self.expect(80, "checked", "n1")
        backend.health = 500
        self.expect(80, "n1")

        self.first.sh("moonkeeper kv set services/web/bad 10.0.0.1:99999")
        self.expect_status("the check command exited with code 1: .*99999")
        self.hosts.each(f"! grep 99999 {HAPROXY_FILE}")
        self.first.sh("moonkeeper kv set services/web/bad 10.0.0.1")
        self.expect_status("services/web/bad needs a plain name and the value HOST:PORT")
        self.first.sh("moonkeeper kv delete services/web/bad")
        backend.health = 200
        self.expect(80, "checked", "n1")
        self.assertEqual(self.first.sh(f"stat -c %U:%G:%a {HAPROXY_FILE}"), "root:haproxy:640")
        self.first.eventually("moonkeeper status && ! ls -A /etc/haproxy | grep mk-")

        # The check accepts a port that nginx has, and `systemctl reload` reports no failure either.
        with self.assertRaisesRegex(AssertionError, "no new worker"):
            self.hosts.deploy(
                "haproxy",
                "bundled:template",
                read_example("lua/RECIPES.md", "haproxy").replace(":80", ":8080"),
            )
        self.assertEqual(
            sum("cannot bind" in x.journal("--unit=haproxy") for x in self.hosts.nodes), 1
        )
        self.first.sh("moonkeeper kv delete services/web/fixed")
        self.expect(80, "checked")

    def test_a_bad_value_reaches_one_host_and_an_interrupted_reload_is_repeated(self):
        def list_tried(text):
            return [x for x in self.hosts.nodes if x.succeeds(f"grep '{text}' /run/tried")]

        self.first.sh("moonkeeper kv set greeting hello")
        self.deploy("greeting", GREETING)
        self.expect(8001, "hello")
        self.assertEqual(self.first.sh(f"stat -c %a {GREETING_FILE}"), "640")

        self.first.sh("moonkeeper kv set greeting 'too many words'")
        self.expect_status("keeps the turn")
        (victim,) = list_tried("too many words")
        self.expect_status(f"{victim.name} keeps the turn")
        self.first.sh("moonkeeper kv set greeting hello")
        victim.eventually(f"moonkeeper status && grep hello {GREETING_FILE} && nginx -t")

        self.hosts.each("touch /run/hold")
        self.first.sh("moonkeeper kv set greeting welcome")
        (victim,) = poll(lambda: list_tried("welcome"), "a reload to begin")
        os.kill(victim.node_pid(), signal.SIGKILL)
        victim.eventually("[ $(grep -c welcome /run/tried) -gt 1 ]")
        self.hosts.each("rm /run/hold")
        self.expect(8001, "welcome")

    def test_without_a_user_the_sandbox_applies(self):
        config = 'return { templates = { { destination = "%s", template = "text" } } }'
        self.deploy("plain", config % "/run/moonkeeper/plain")
        self.assertEqual(self.first.sh("stat -c %U:%a /run/moonkeeper/plain"), "moonkeeper:644")
        with self.assertRaisesRegex(AssertionError, "systemd sandbox"):
            self.hosts.deploy("plain", "bundled:template", config % "/etc/plain")

    def test_another_account_has_only_its_own_permissions(self):
        self.hosts.each(
            "install -d -o www-data /srv/www; systemctl enable --now moonkeeper-runner@www-data.socket"
        )
        config = 'return { templates = { { destination = "%s", user = "www-data", template = "<%%= (\'x\'):rep(4000000) %%>" } } }'
        self.deploy("own", config % "/srv/www/large")
        self.assertEqual(self.first.sh("stat -c %U:%s /srv/www/large"), "www-data:4000000")
        with self.assertRaisesRegex(AssertionError, "Permission denied"):
            self.hosts.deploy("own", "bundled:template", config % "/etc/large")


if __name__ == "__main__":
    main(downloads=["haproxy"])
