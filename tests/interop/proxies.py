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

    def test_requests_streams_and_failover(self):
        for port in (NGINX, NGINX_DEFAULTS, HAPROXY_READY, HAPROXY_LEADER):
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
