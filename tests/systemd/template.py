#!/usr/bin/env python3
"""Runs the manual's templates for nginx and HAProxy, unchanged, on root's files in /etc."""
import concurrent.futures
import contextlib
import http.client
import http.server
import json
import os
import re
import signal
import ssl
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


def read_discovery(name):
    return (SOURCE / "lua/examples/discovery" / name).read_text()


def fetch_certificate(host):
    """Makes an HTTPS request, which must succeed, and returns the server's certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with contextlib.closing(
        http.client.HTTPSConnection(host.host, timeout=30, context=context)
    ) as connection:
        connection.request("GET", "/")
        certificate = connection.sock.getpeercert(binary_form=True)
        assert connection.getresponse().status == 200
    return ssl.DER_cert_to_PEM_cert(certificate).strip()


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
        self.hosts.each("systemctl start haproxy")
        self.first.sh(f"chown root:haproxy {HAPROXY_FILE}; chmod 640 {HAPROXY_FILE}")
        self.deploy(
            "register",
            'return { address = "10.0.0.254:8080" }',
            read_discovery("register.lua"),
        )
        self.deploy("haproxy", read_discovery("haproxy.lua"))
        self.expect(80, "checked")
        self.first.sh("moonkeeper kv set services/web/fixed 10.0.0.1:8080")
        self.expect(80, "checked", "n1")
        backend.health = 500
        self.expect(80, "n1")

        self.first.sh("moonkeeper kv set services/web/bad 10.0.0.1:99999")
        self.first.sh("moonkeeper kv set services/web/worse 10.0.0.256:80")
        self.first.eventually(f"grep 'malformed: services/web/worse' {HAPROXY_FILE}")
        backend.health = 200
        self.expect(80, "checked", "n1")
        self.assertEqual(self.first.sh(f"stat -c %U:%G:%a {HAPROXY_FILE}"), "root:haproxy:640")
        self.first.eventually("moonkeeper status && ! ls -A /etc/haproxy | grep mk-")

        # The check accepts a port that nginx has, and `systemctl reload` reports no failure either.
        with self.assertRaisesRegex(AssertionError, "no new worker"):
            self.hosts.deploy(
                "haproxy",
                "bundled:template",
                read_discovery("haproxy.lua").replace(":80", ":8080"),
            )
        self.assertEqual(
            sum("cannot bind" in x.journal("--unit=haproxy") for x in self.hosts.nodes), 1
        )
        self.first.sh("moonkeeper kv delete services/web/fixed")
        self.expect(80, "checked")
        # The note of an interrupted reload would make the next test's app start HAProxy.
        for x in self.hosts.nodes:
            x.eventually("! ls -A /etc/haproxy | grep mk-")

    def test_haproxy_under_a_service_has_the_current_backends_after_a_failover(self):
        def wait_for_holder(hosts):
            return poll(
                lambda: [x for x in hosts if x.succeeds("systemctl is-active haproxy")], "HAProxy"
            )

        self.hosts.each("systemctl disable --now haproxy")
        self.first.sh(
            "moonkeeper kv delete --prefix services/; moonkeeper kv set services/web/a 10.0.0.1:8080"
        )
        self.addCleanup(self.first.sh, "moonkeeper kv delete --prefix services/")
        self.deploy("haproxy", read_discovery("haproxy.lua"))
        self.hosts.each("! systemctl is-active haproxy")
        self.deploy(
            "lb",
            'return { services = { { name = "lb", units = { "haproxy.service" } } } }',
            "bundled:service",
        )
        (holder,) = wait_for_holder(self.hosts.nodes)
        standbys = self.hosts.others(holder)
        for backend in standbys:
            self.first.sh(f"moonkeeper kv set services/web/a {backend.host}:8080")
            self.expect(80, backend.name, hosts=[holder])
            for x in standbys:
                x.eventually(f"grep {backend.host} {HAPROXY_FILE}")
        self.first.eventually("moonkeeper status")
        holder.power_cut()
        (successor,) = wait_for_holder(standbys)
        self.assertEqual(poll(lambda: fetch(successor, 80), "a response"), standbys[-1].name)
        holder.boot()
        self.hosts.wait_settled()

    def test_nginx_rotates_a_certificate_and_its_key_without_a_failed_request(self):
        def publish(*names):
            self.first.sh(
                "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=site "
                "-keyout /run/key -out /run/crt"
            )
            ops = [
                {"op": "set", "key": f"tls/{x}", "value": self.first.sh(f"cat /run/{x}")}
                for x in names
            ]
            self.first.sh("moonkeeper propose kv txn -", stdin=json.dumps({"ops": ops}))
            return ops[0]["value"]

        def rotate():
            publish("crt")
            self.expect_status("site.crt and 1 more: the reload command exited with code 1")
            new = publish("crt", "key")
            poll(lambda: all(fetch_certificate(x) == new for x in self.hosts.nodes), "the rotation")

        publish("crt", "key")
        self.deploy("tls", (SOURCE / "conf/examples/tls/tls.lua").read_text())
        server = "server { listen 443 ssl; ssl_certificate site.crt; ssl_certificate_key site.key; return 200; }"
        self.hosts.each(f"echo '{server}' > /etc/nginx/conf.d/tls.conf; systemctl restart nginx")
        with concurrent.futures.ThreadPoolExecutor() as pool:
            rotation = pool.submit(rotate)
            while not concurrent.futures.wait([rotation], timeout=0.02).done:
                for x in self.hosts.nodes:
                    fetch_certificate(x)
            rotation.result()

    def test_a_unit_that_a_reload_brings_down_is_restarted_with_the_old_file(self):
        self.first.write(
            "/etc/systemd/system/fragile.service",
            "[Service]\nExecStart=sh -c 'grep good /etc/fragile && exec sleep infinity'\nRestart=always\n",
        )
        config = """return { templates = { { destination = "/etc/fragile", template = "%s", nodes = { "n1" },
            user = "root", unit = "fragile", owner = "%s", group = "adm" } } }"""
        self.deploy("fragile", config % ("good", "www-data"))
        self.first.sh("systemctl start fragile")
        with self.assertRaisesRegex(AssertionError, "fragile went down"):
            self.hosts.deploy("fragile", "bundled:template", config % ("bad", "nobody"))
        self.first.sh("systemctl is-active fragile")
        self.assertEqual(
            self.first.sh("cat /etc/fragile; stat -c :%U:%G /etc/fragile"), "good:www-data:adm"
        )

    def test_a_unit_that_moves_during_a_reload_is_not_started(self):
        for x in self.hosts.nodes:
            x.write("/etc/systemd/system/mobile.service", "[Service]\nExecStart=sleep infinity\n")
        self.deploy(
            "mobile",
            'return { services = { { name = "mobile", units = { "mobile.service" } } } }',
            "bundled:service",
        )
        (holder,) = [x for x in self.hosts.nodes if x.succeeds("systemctl is-active mobile")]
        self.deploy(
            "slow",
            """return { templates = { { destination = "/etc/mobile", user = "root", unit = "mobile",
            template = '<%= get "mobile" or "old" %>', prefixes = { "mobile" }, reload = { "sh", "-c",
              "grep old {file} || { touch /run/began; while systemctl -q is-active mobile; do sleep 0.1; done; }" },
            } } }""",
        )
        self.first.sh("moonkeeper kv set mobile new")
        holder.eventually("test -e /run/began")
        settled = "grep new /etc/mobile && ! test -e /etc/.mobile.mk-undo"
        for x in self.hosts.others(holder):
            x.eventually(settled)
        self.first.sh("moonkeeper singletons move service/mobile")
        holder.eventually(settled)
        self.assertEqual(holder.journal("--unit=mobile").count("Started"), 1)

    def test_a_unit_that_restarts_for_a_new_file_stays_with_its_holder(self):
        unit = "[Service]\nExecStartPre=sleep 1\nExecStartPre=cp /etc/plain /run/plain\nExecStart=sleep infinity\n"
        for x in self.hosts.nodes:
            x.write("/etc/systemd/system/plain.service", unit)
        self.deploy(
            "file",
            """return { templates = { { destination = "/etc/plain", user = "root", unit = "plain",
            template = '<%= get "plain" or "old" %>', prefixes = { "plain" } } } }""",
        )
        self.deploy(
            "plain",
            'return { services = { { name = "plain", units = { "plain.service" } } } }',
            "bundled:service",
        )
        (holder,) = [x for x in self.hosts.nodes if x.succeeds("systemctl is-active plain")]
        self.first.sh("moonkeeper kv set plain new")
        holder.eventually("grep new /etc/plain && ! test -e /etc/.plain.mk-undo")
        holder.sh("systemctl is-active plain && grep new /run/plain")
        self.assertNotIn("failed", self.first.sh("moonkeeper apps logs plain"))

    def test_an_ordinary_user_cannot_write_the_keys_of_services_and_addresses(self):
        def list_keys():
            return set(
                re.findall(r'"key": *"([^"]+)"', self.first.sh("moonkeeper kv list '' -o json"))
            )

        def write(key):
            return self.first.sh(
                f"curl -sk -o /dev/null -w '%{{http_code}}' -H 'Authorization: Bearer {token}' "
                f"-X PUT -d forged 'https://10.0.0.1:7119/kv/{key}'"
            )

        token = self.first.sh("moonkeeper users add ordinary --write '' --lock ''")
        self.assertEqual(write("ordinary"), "200")
        earlier = list_keys()
        for x in self.hosts.nodes:
            x.write("/etc/systemd/system/idle.service", "[Service]\nExecStart=sleep infinity\n")
        self.deploy(
            "idle",
            'return { services = { { name = "idle", units = { "idle.service" } } } }',
            "bundled:service",
        )
        self.hosts.deploy(
            "vip",
            "bundled:vip",
            'return { addresses = { { address = "10.0.0.100/24", interface = "eth0" } } }',
        )
        self.addCleanup(self.first.sh, "moonkeeper apps remove vip")
        statuses = {key: write(key) for key in list_keys() - earlier}
        self.assertEqual(set(statuses.values()), {"403"}, statuses)

    def test_a_registration_returns_after_an_outage(self):
        self.first.sh("cd /srv\n" + read_discovery("credentials.sh"))
        self.first.write("/srv/register.sh", read_discovery("register.sh"))
        self.first.sh("systemd-run --unit=register --working-directory=/srv sh register.sh")
        self.addCleanup(self.first.sh, "moonkeeper kv delete --prefix services/")
        self.addCleanup(self.first.sh, "systemctl stop register")
        self.first.eventually("moonkeeper kv get services/web/web-1")
        self.first.sh("mv /srv/ca.pem /srv/away")  # Each request now fails.
        self.first.eventually("! moonkeeper kv get services/web/web-1")
        self.first.sh("mv /srv/away /srv/ca.pem")
        self.first.eventually("moonkeeper kv get services/web/web-1")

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
