#!/usr/bin/env python3
"""Tests which requests of mk.http share a connection, and that no other request is ever sent twice."""
import http.server
import os
import pathlib
import shutil
import ssl
import sys
import threading
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import SHORT_ELECTION_MS, TIMEOUT, Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from scheduling import slow  # noqa: E402
from self_signed import make_certificate  # noqa: E402

POOLS_MAX, IDLE_MAX, LIFETIME_SECONDS = 16, 16, 30
BURST = 2 * IDLE_MAX
APP = """local mk = require "moonkeeper"
function send(path, opts)
  opts = opts or {}
  opts.url, opts.ca_file, opts.timeout_ms = "https://localhost:%d/" .. path, "%s", 120000
  local response, err = mk.http.request(opts)
  return response and response.status or err.code
end"""


class Handler(http.server.BaseHTTPRequestHandler):
    """Serves one connection. It closes it after reading the first request for each path below /drop."""

    protocol_version = "HTTP/1.1"

    def handle(self):
        self.server.open.add(self)
        try:
            super().handle()
        except OSError:
            pass  # The client has closed the connection or rejected the certificate.
        finally:
            self.server.open.remove(self)

    def do_GET(self):
        connections = self.server.connections.setdefault(self.path[1:], [])
        connections.append(self)
        if self.path == "/burst":
            self.server.barrier.wait(TIMEOUT)
        if self.path.startswith("/drop") and len(connections) == 1:
            self.close_connection = True
        else:
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

    do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = do_PURGE = do_GET


class Server(http.server.ThreadingHTTPServer):
    request_queue_size = BURST

    def __init__(self, cert, key):
        super().__init__(("127.0.0.1", 0), Handler)
        self.open, self.connections, self.barrier = set(), {}, threading.Barrier(BURST)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(cert, key)
        self.socket = context.wrap_socket(
            self.socket, server_side=True, do_handshake_on_connect=False
        )


class Reuse(unittest.TestCase):
    def setUp(self):
        self.cluster = self.enterContext(Cluster(BINARY, n=1, election_ms=SHORT_ELECTION_MS))
        self.cert, key = make_certificate(self.cluster.directory, "localhost")
        self.server = self.enterContext(Server(self.cert, key))
        threading.Thread(target=self.server.serve_forever, args=(0.01,), daemon=True).start()
        self.addCleanup(self.server.shutdown)
        self.cluster.wait_leader()
        self.deploy("app")

    def cli(self, *arguments):
        done = moonkeeper(
            *arguments,
            "--timeout",
            f"{TIMEOUT}s",
            timeout=2 * TIMEOUT,
            env={"MOONKEEPER_DATA_DIR": self.cluster.nodes[0].data},
        )
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        return done.stdout

    def deploy(self, name):
        script = pathlib.Path(self.cluster.directory, "app.lua")
        script.write_text(APP % (self.server.server_port, self.cert))
        self.cli("apps", "deploy", name, str(script), "--trial", "0")

    def run_lua(self, source, app="app"):
        return self.cli("apps", "console", app, source)

    def count_connections(self, path):
        return len(set(self.server.connections[path]))

    def test_only_safe_requests_share_a_connection_and_are_repeated(self):
        self.run_lua(
            'send "a" send("a", { method = "HEAD" }) '
            'send("a", { method = "POST", headers = { ["Idempotency-Key"] = "1" } })'
        )
        self.assertEqual((len(self.server.connections["a"]), self.count_connections("a")), (3, 1))
        self.assertIn("200", self.run_lua('send "a" return send "drop"'))
        unsafe = [f'method = "{method}"' for method in ("POST", "PUT", "PATCH", "DELETE", "PURGE")]
        unsafe += [
            'method = "POST", headers = { ["idempotency-key"] = "" }',
            'headers = { connection = "close" }',
        ]
        for i, options in enumerate(unsafe):
            result = self.run_lua(
                f'send "a" send("a", {{ {options} }}) return send("drop{i}", {{ {options} }})'
            )
            self.assertIn("unreachable", result, options)
            self.assertEqual(len(self.server.connections[f"drop{i}"]), 1, options)

    def test_apps_and_credentials_share_no_connection(self):
        self.deploy("other")
        cert, key = make_certificate(self.cluster.directory, "client")
        for app in "app", "other":
            self.run_lua(
                'for _ = 1, 2 do send "a" send("a", { headers = { authorization = "x" } }) '
                f'send("a", {{ cert_file = "{cert}", key_file = "{key}" }}) end',
                app,
            )
        self.assertEqual(self.count_connections("a"), 6)
        shutil.copy(cert, self.cert)
        self.assertIn(
            "unreachable",
            self.run_lua('return send "a"'),
            "the replaced CA file must apply at once",
        )

    @slow
    def test_connections_are_bounded_in_number_and_age(self):
        self.run_lua(
            f'mk.task.scope(function() for _ = 1, {BURST} do mk.task.spawn(send, "burst") end end)'
        )
        wait_until(
            lambda: len(self.server.open) <= IDLE_MAX,
            LIFETIME_SECONDS / 2,
            "the surplus to be closed",
        )
        self.run_lua(
            f'for i = 1, {2 * POOLS_MAX} do send("a", {{ headers = {{ authorization = i }} }}) end'
        )
        wait_until(
            lambda: len(self.server.open) <= POOLS_MAX,
            LIFETIME_SECONDS / 2,
            "old pools to be closed",
        )
        self.run_lua(
            'mk.task.spawn_daemon(function() while send "busy" do mk.task.sleep(200) end end) send "busy"'
        )
        old = set(self.server.open)
        wait_until(
            lambda: not old & self.server.open and self.count_connections("busy") > 1,
            LIFETIME_SECONDS + TIMEOUT,
            "all connections to be replaced",
        )


if __name__ == "__main__":
    main()
