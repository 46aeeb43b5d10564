#!/usr/bin/env python3
"""Runs nginx and HAProxy, with the files in conf/integrations/proxy, in front of three hosts. Requires root."""
import contextlib
import http.client
import os
import pathlib
import re
import shutil
import signal
import ssl
import subprocess
import sys
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests" / "lib"))
os.environ["PATH"] += ":/usr/sbin"
from command import BINARY, failure, main  # noqa: E402
from hosts import Hosts, in_namespaces, wait_until  # noqa: E402

TIMEOUT = 30
STREAM_TIMEOUT = 10  # shorter than the keepalive interval of /changes
NGINX, HAPROXY_LEADER, HAPROXY_READY, NGINX_DEFAULTS = 8080, 8081, 7119, 8082
PORTS = NGINX, NGINX_DEFAULTS, HAPROXY_READY, HAPROXY_LEADER
EXAMPLES = ROOT / "lua/examples"
# The second server uses nginx's defaults: HTTP/1.0, buffering, and the upstream's name as the Host.
NGINX_MAIN = (
    """
daemon off; master_process off; pid nginx.pid; events {}
http {
    access_log off;
    client_body_temp_path spool; proxy_temp_path spool; fastcgi_temp_path spool;
    uwsgi_temp_path spool; scgi_temp_path spool;
    include site.conf;
    server { listen 127.0.0.1:%d; location / { proxy_pass https://moonkeeper; } }
}
"""
    % NGINX_DEFAULTS
)


def read_example(path):
    return (EXAMPLES / path).read_text()


def stop_group(process):
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


@unittest.skipUnless(
    shutil.which("nginx") and shutil.which("haproxy"), "nginx or haproxy is not installed"
)
class Proxies(unittest.TestCase):
    def setUp(self):
        self.hosts = Hosts(BINARY)
        self.addCleanup(lambda: self.hosts.__exit__(*failure(self)))
        self.directory = pathlib.Path(self.hosts.directory)
        first, *others = self.hosts.nodes
        token = re.search(r"mk_\S+", self.run_on(first, "init", "--address", first.host))[0]
        for host in others:
            self.run_on(host, "join", token, "--name", host.name)
        self.hosts.start()
        self.hosts.wait_settled(voters=3)
        self.live_hosts = self.hosts.nodes
        self.tokens = {
            name: self.run_on(
                first, "users", "add", name, "--write", f"{name}/", "--observe"
            ).strip()
            for name in ("a", "b")
        }
        self.hosts.wait_applied(first)
        self.certificates = self.directory / "members.pem"
        self.certificates.write_text(self.run_on(first, "certificates"))

        self.install("nginx.conf", "site.conf")
        (self.directory / "nginx.conf").write_text(NGINX_MAIN)
        self.spawn("nginx", "-e", "stderr", "-p", self.directory, "-c", "nginx.conf")
        self.spawn("haproxy", "-db", "-q", "-f", self.install("haproxy.cfg", "haproxy.cfg"))
        self.wait_for_routes()

    def run_on(self, host, *arguments):
        done = host.moonkeeper(*arguments)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout

    def install(self, source, name):
        text = (ROOT / "conf/integrations/proxy" / source).read_text()
        (self.directory / name).write_text(
            text.replace("/etc/moonkeeper/members.pem", str(self.certificates))
        )
        return self.directory / name

    def spawn(self, *argv):
        self.addCleanup(self.enterContext(subprocess.Popen(argv)).kill)

    def connect(self, port, timeout=TIMEOUT):
        if port == HAPROXY_READY:
            context = ssl.create_default_context(cafile=self.certificates)
            return contextlib.closing(
                http.client.HTTPSConnection("localhost", port, timeout=timeout, context=context)
            )
        return contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=timeout))

    def headers(self, user):
        return {
            "Host": "keeper.example",
            **({"Authorization": f"Bearer {self.tokens[user]}"} if user else {}),
        }

    def request(self, port, method, path, body=None, user=None):
        """Returns the HTTP status, or None if the connection fails."""
        with self.connect(port) as connection, contextlib.suppress(
            OSError, http.client.HTTPException
        ):
            connection.request(method, path, body, self.headers(user))
            return connection.getresponse().status
        return None

    def wait_for_routes(self):
        """Requires consecutive successes, because the proxies rotate through the nodes."""
        for port, path in (
            (NGINX, "/readyz"),
            (NGINX_DEFAULTS, "/readyz"),
            (HAPROXY_READY, "/readyz"),
            (HAPROXY_LEADER, "/leader"),
        ):
            wait_until(
                lambda: all(self.request(port, "GET", path) == 200 for _ in range(4)),
                TIMEOUT,
                f"{path} on port {port}",
            )

    def check_users_are_kept_apart(self, port):
        self.assertEqual(
            self.request(port, "PUT", "/kv/a/large", '"%s"' % ("x" * 500000), "a"), 200
        )
        for user, status in (("a", 200), ("b", 403), (None, 401)) * 2:
            self.assertEqual(self.request(port, "GET", "/kv/a/large", user=user), status)

    def check_changes_are_streamed(self, port):
        with self.connect(port, STREAM_TIMEOUT) as connection:
            connection.request("GET", "/changes?prefix=b/", headers=self.headers("b"))
            stream = connection.getresponse()
            self.assertEqual(stream.status, 200)
            self.assertEqual(self.request(port, "PUT", "/kv/b/key", f'"via {port}"', "b"), 200)
            self.assertTrue(any(f"via {port}".encode() in line for line in stream))

    def check_nginx_avoids_a_suspended_node(self):
        """The kernel still accepts connections and data for a suspended process."""

        def visit_each_node():
            for _ in range(2 * len(self.hosts.nodes)):
                self.assertEqual(self.request(NGINX, "GET", "/status", user="a"), 200)

        pid = self.hosts.others(self.hosts.wait_settled())[0].node_pid()
        visit_each_node()  # This opens any connections that nginx keeps.
        os.kill(pid, signal.SIGSTOP)
        try:
            visit_each_node()
        finally:
            os.kill(pid, signal.SIGCONT)

    def get(self, key):
        return self.wait_for_leader().moonkeeper("kv", "get", key).stdout.strip()

    def wait_for_leader(self):
        return self.hosts.wait_leader(among=self.live_hosts)

    def start_recipe(self, text, port, *arguments):
        """Runs a shell script of the manual with a proxy in place of the nodes."""
        scheme = "https" if port == HAPROXY_READY else "http"
        url = r"(https://\$node|localhost):7119"
        script = re.sub(url, f"{scheme}://localhost:{port}", text)
        environment = {"PATH": os.environ["PATH"], "CURL_HOME": self.directory}
        process = subprocess.Popen(
            ["sh", "-c", script, "sh", *arguments],
            cwd=self.directory,
            env=environment,
            start_new_session=True,
        )
        self.addCleanup(stop_group, process)
        return process

    def stop_leader(self):
        leader = self.wait_for_leader()
        self.live_hosts = self.hosts.others(leader)
        self.assertEqual(leader.stop(), 0)

    def prepare_recipes(self):
        permissions = "--write", "config/", "--write", "services/", "--route", "/limits/"
        token = self.run_on(self.hosts.nodes[0], "users", "add", "web", *permissions).strip()
        self.hosts.wait_applied(self.hosts.nodes[0])
        header = f"Authorization: Bearer {token}"
        (self.directory / "token").write_text(token)
        (self.directory / "auth").write_text(header)
        shutil.copy(self.certificates, self.directory / "ca.pem")
        self.write_curlrc(header)

    def write_curlrc(self, header=None):
        lines = ['cacert = "ca.pem"', *([f'header = "{header}"'] if header else [])]
        (self.directory / ".curlrc").write_text("\n".join(lines))

    def test_recipe_for_an_atomic_update_loses_no_name(self):
        self.prepare_recipes()
        names = []
        for is_node_down in False, True:
            writers = {}
            for port in PORTS * 3:
                name = f"host{len(names) + len(writers)}"
                writers[name] = self.start_recipe(read_example("curl/add-host.sh"), port, name)
            if is_node_down:
                self.stop_leader()
            self.assertEqual({writer.wait(60) for writer in writers.values()}, {0})
            names += writers
            self.assertCountEqual(self.get("config/hosts").split(), names)

    def test_recipes_for_registration_and_validation_work_with_a_node_down(self):
        self.prepare_recipes()
        self.write_curlrc()  # These recipes send the token themselves.
        script = EXAMPLES / "limits/limits.lua"
        self.run_on(self.hosts.nodes[0], "apps", "deploy", "limits", script, "--trial", "0")
        set_limit = re.search(r"\$ (curl .* -d 50 .*/limits/api)", script.read_text())[1]
        self.stop_leader()
        self.wait_for_routes()
        for port in PORTS:
            with self.subTest(port=port):
                self.start_recipe(set_limit.replace("/api", f"/{port}"), port).wait(TIMEOUT)
                self.assertEqual(self.get(f"limits/{port}"), "50")
                self.start_recipe(
                    read_example("discovery/register.sh").replace("web-1", str(port)), port
                )
                wait_until(lambda: self.get(f"services/web/{port}"), TIMEOUT, "the registration")

    def test_requests_streams_and_failover(self):
        for port in PORTS:
            with self.subTest(port=port):
                self.check_users_are_kept_apart(port)
                self.check_changes_are_streamed(port)
        self.check_nginx_avoids_a_suspended_node()
        self.assertEqual(self.hosts.wait_settled().stop(), 0)
        self.wait_for_routes()
        for port in (NGINX, HAPROXY_READY, HAPROXY_LEADER):
            self.assertEqual(self.request(port, "PUT", "/kv/a/after", "1", "a"), 200)


if __name__ == "__main__":
    in_namespaces()
    main()
