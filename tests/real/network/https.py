#!/usr/bin/env python3
"""Tests certificates, host name checks, Unix sockets and proxy variables in the mk.http client."""
import http.server
import os
import shutil
import socket
import socketserver
import ssl
import subprocess
import sys
import tempfile
import threading
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import reserve_port, wait_until  # noqa: E402
from command import BINARY, environment, main  # noqa: E402
from self_signed import make_certificate  # noqa: E402

SCRIPT = """
local mk = require "moonkeeper"
for _, request in ipairs(mk.config.get "requests") do
  local url = request.url
  request.timeout_ms = 20000
  local r, err = mk.http.request(request)
  mk.log.info("asked", { url = url, got = r and r.status .. " " .. r.body or tostring(err) })
end
mk.log.info("all asked")
"""

CONFIG = """
return { cluster = "https", id = "n1", members = { { id = "n1", peer = "127.0.0.1:%d" } },
  client = "127.0.0.1:%d", http = false, data_dir = "%s",
  apps = { { name = "ask", script = "%s/ask.lua", config = { requests = { %s } } } } }
"""


class Hello(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Length", "5")
        self.end_headers()
        self.wfile.write(b"hello")

    def log_message(self, *args):
        pass


class Proxy(http.server.BaseHTTPRequestHandler):
    """Records requests and tunnels every CONNECT to `self.server.target`."""

    def record(self):
        self.server.requests.append((self.command, self.path, self.headers["Proxy-Authorization"]))

    def do_GET(self):
        self.record()
        self.send_response(200)
        self.send_header("Content-Length", "5")
        self.end_headers()
        self.wfile.write(b"proxy")

    def do_CONNECT(self):
        self.record()
        if not self.server.target:
            self.send_error(403)
            return
        upstream = socket.create_connection(self.server.target)
        self.wfile.write(b"HTTP/1.1 200 Connection established\r\nVia: us\r\n\r\n")

        def forward(source, sink):
            while data := source.recv(65536):
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)

        back = threading.Thread(target=forward, args=(upstream, self.connection), daemon=True)
        back.start()
        forward(self.connection, upstream)
        back.join()

    def log_message(self, *args):
        pass


class Https(unittest.TestCase):
    def setUp(self):
        self.directory = tempfile.mkdtemp(prefix="moonkeeper-")
        self.addCleanup(shutil.rmtree, self.directory, True)
        self.cert, key = make_certificate(self.directory, "localhost")
        self.server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hello)
        self.context = context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.cert, key)
        self.server.socket = context.wrap_socket(self.server.socket, server_side=True)
        self.server.handle_error = lambda *args: None  # Ignore failed handshakes.
        threading.Thread(target=self.server.serve_forever, args=(0.01,), daemon=True).start()
        self.addCleanup(self.server.server_close)
        self.addCleanup(self.server.shutdown)

    def fetch(self, *hosts, options=None, **env):
        """Fetches each host or URL from a script. Returns {host: log line with the result}.
        `options` has further request options by host."""
        port = self.server.server_address[1]
        urls = {host if "/" in host else f"https://{host}:{port}/": host for host in hosts}
        requests = [
            "{ %s }"
            % ", ".join(
                f'{name} = "{value}"'
                for name, value in {"url": url, **(options or {}).get(host, {})}.items()
            )
            for url, host in urls.items()
        ]
        config = os.path.join(self.directory, "node.lua")
        with open(os.path.join(self.directory, "ask.lua"), "w") as f:
            f.write(SCRIPT)
        with open(config, "w") as f:
            # A node that reuses its data directory with a new peer port would be quarantined.
            data_dir = tempfile.mkdtemp(dir=self.directory)
            f.write(
                CONFIG
                % (reserve_port(), reserve_port(), data_dir, self.directory, ", ".join(requests))
            )
        log = os.path.join(self.directory, "log")
        with open(log, "wb") as f:
            node = subprocess.Popen([BINARY, "start", "-c", config], stderr=f, env=environment(env))
        try:

            def log_text():
                with open(log) as f:
                    return f.read()

            wait_until(lambda: "all asked" in log_text(), 30, "all requests to end")
        finally:
            node.terminate()
            node.wait()
        return {
            host: next(line for line in log_text().splitlines() if url in line and "asked" in line)
            for url, host in urls.items()
        }

    def test_untrusted_certificate_is_rejected(self):
        got = self.fetch("localhost")
        self.assertIn("unreachable", got["localhost"])
        self.assertRegex(got["localhost"], "cannot verify the certificate .* self.signed")

    def test_host_name_is_verified(self):
        got = self.fetch("localhost", "127.0.0.1", SSL_CERT_FILE=self.cert)
        self.assertIn("200 hello", got["localhost"])
        self.assertRegex(got["127.0.0.1"], "cannot verify the certificate .* subject name")

    def test_bundle_is_not_read_again_for_a_new_connection(self):
        bundle = shutil.copy(self.cert, os.path.join(self.directory, "bundle.pem"))

        class EraseBundle(Hello):
            protocol_version = "HTTP/1.0"  # One request per connection.

            def do_GET(self):
                os.truncate(bundle, 0)
                super().do_GET()

        self.server.RequestHandlerClass = EraseBundle
        base = f"https://localhost:{self.server.server_address[1]}/"
        got = self.fetch(base + "first", base + "second", SSL_CERT_FILE=bundle)
        self.assertIn("200 hello", got[base + "first"])
        self.assertIn("200 hello", got[base + "second"])

    def test_request_can_name_its_ca_and_client_certificate(self):
        cert, key = make_certificate(self.directory, "client")
        locked_cert, locked_key = make_certificate(
            self.directory, "locked", ("-passout", "pass:secret")
        )
        self.context.verify_mode = ssl.CERT_REQUIRED
        self.context.load_verify_locations(cert)
        pipe = os.path.join(self.directory, "pipe")
        os.mkfifo(pipe)
        good = {"ca_file": self.cert, "cert_file": cert, "key_file": key}
        cases = {
            "good": (good, "200 hello"),
            "anonymous": ({"ca_file": self.cert}, "unreachable"),
            "default_ca": ({"cert_file": cert, "key_file": key}, "cannot verify"),
            "other_ca": ({**good, "ca_file": cert}, "cannot verify"),
            "not_a_ca": ({**good, "ca_file": key}, f"invalid: cannot set up TLS.*ca_file {key}"),
            "missing": (
                {**good, "key_file": key + "x"},
                "invalid: cannot read key_file .*no such file",
            ),
            "pipe": ({**good, "ca_file": pipe}, "invalid: cannot read .*not a regular file"),
            "locked": (
                {**good, "cert_file": locked_cert, "key_file": locked_key},
                "invalid: cannot set up TLS",
            ),
        }
        base = f"https://localhost:{self.server.server_address[1]}/"
        options = {base + name: case[0] for name, case in cases.items()}
        got = self.fetch(
            *options, "http://localhost/", options={**options, "http://localhost/": good}
        )
        for name, (_, expected) in cases.items():
            self.assertRegex(got[base + name], expected)
        self.assertIn("require an https:// URL", got["http://localhost/"])

    def test_unix_socket_replaces_host_and_proxy(self):
        path = os.path.join(self.directory, "socket")
        server = socketserver.UnixStreamServer(path, Hello)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        secure = socketserver.UnixStreamServer(path + "-tls", Hello)
        secure.socket = self.context.wrap_socket(secure.socket, server_side=True)
        threading.Thread(target=secure.serve_forever, args=(0.01,), daemon=True).start()
        self.addCleanup(secure.server_close)
        self.addCleanup(secure.shutdown)
        options = {
            "https://localhost/": {"unix_socket": path + "-tls", "ca_file": self.cert},
            "http://a.example/": {"unix_socket": path},
            "http://b.example/": {"unix_socket": path + "x"},
        }
        got = self.fetch(*options, options=options, http_proxy="http://127.0.0.1:9")
        self.assertIn("200 hello", got["http://a.example/"])
        self.assertIn("200 hello", got["https://localhost/"])
        self.assertIn(f"cannot connect to {path}x", got["http://b.example/"])

    def test_proxy_environment_variables(self):
        proxy = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Proxy)
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        self.addCleanup(proxy.server_close)
        self.addCleanup(proxy.shutdown)
        proxy.target, proxy.requests = self.server.server_address, []
        port = self.server.server_address[1]
        url = f"http://me:p%40ss@127.0.0.1:{proxy.server_address[1]}"
        got = self.fetch(
            "http://hooks.example/x?y=1",
            "localhost",
            "http://in.side.example/",
            SSL_CERT_FILE=self.cert,
            http_proxy=url,
            HTTPS_PROXY=url,
            no_proxy="side.example",
        )
        login = "Basic bWU6cEBzcw=="
        self.assertEqual(
            proxy.requests,
            [("GET", "http://hooks.example/x?y=1", login), ("CONNECT", f"localhost:{port}", login)],
        )
        self.assertIn("200 proxy", got["http://hooks.example/x?y=1"])
        self.assertIn("200 hello", got["localhost"])
        self.assertIn("in.side.example", got["http://in.side.example/"])
        self.assertIn("unreachable", got["http://in.side.example/"])
        proxy.target = None
        self.assertRegex(
            self.fetch("localhost", https_proxy=url)["localhost"], "(response|code) 403"
        )


if __name__ == "__main__":
    main()
