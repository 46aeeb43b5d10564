#!/usr/bin/env python3
"""Tests what neighbors, web servers and hosts with several addresses expect. Requires root."""
import http.server
import os
import pathlib
import socket
import subprocess
import sys
import tempfile
import threading
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import SHORT_ELECTION_MS, Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from hosts import in_namespaces, ip  # noqa: E402

TIMEOUT = 60
NEIGHBOR_ADVERTISEMENT, ROUTER_FLAG = 136, 0x80
CONNECT = """
local mk = require "moonkeeper"
mk.http.route("POST", "/connect", function(request)
  local socket <close>, err = mk.net.connect(request.body, { timeout_ms = 20000 })
  return { body = socket and "connected" or err.code }
end)
"""


def setUpModule():
    ip("link", "set", "lo", "up")


class Page(http.server.BaseHTTPRequestHandler):
    """Serves an endless page, which /sized declares to have 1 GB."""

    def do_GET(self):
        self.send_response(200)
        if self.path == "/sized":
            self.send_header("Content-Length", "1000000000")
        self.end_headers()
        self.server.checks.append(self.path)
        try:
            while True:
                self.wfile.write(bytes(1 << 16))
        except OSError:
            pass

    def log_message(self, *_):
        pass


class OtherSystems(unittest.TestCase):
    def create_link(self):
        ip("link", "add", "near", "type", "veth", "peer", "name", "far")
        self.addCleanup(ip, "link", "delete", "near")
        ip("link", "set", "near", "up")
        ip("link", "set", "far", "up")
        ip("address", "add", "fd00::1/64", "dev", "near", "nodad")

    def test_announcement_tells_whether_the_interface_forwards(self):
        self.create_link()
        ip("address", "add", "fd00::2/128", "dev", "far", "nodad")
        names = "near", "short", "an-alternative-name-that-is-long"
        for name in names[1:]:
            ip("link", "property", "add", "dev", "near", "altname", name)
        neighbor = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
        self.enterContext(neighbor).settimeout(TIMEOUT)
        neighbor.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"far")
        for device in "near", "far":
            routes = ["ip", "-6", "route", "show", "table", "local", "dev", device]
            wait_until(lambda r=routes: b"ff00::" in subprocess.check_output(r), TIMEOUT, device)
        for forwards in False, True:
            pathlib.Path("/proc/sys/net/ipv6/conf/near/forwarding").write_text(f"{forwards:d}")
            for name in names:
                done = moonkeeper("announce", "fd00::1", name)
                self.assertEqual(done.returncode, 0, done.stderr)
                while (packet := neighbor.recv(1500))[0] != NEIGHBOR_ADVERTISEMENT:
                    pass
                self.assertEqual(bool(packet[4] & ROUTER_FLAG), forwards, name)
        done = moonkeeper("announce", "fd00::1", "a-long-name-that-nothing-has")
        self.assertIn("no interface named", done.stderr)

    def test_connect_passes_over_addresses_that_drop_packets(self):
        self.create_link()
        for address in "fd00::2", "fd00::3":
            ip("neighbor", "add", address, "lladdr", "02:00:00:00:00:02", "dev", "near")
        ip("address", "add", "10.0.0.1/24", "dev", "near")
        # The resolver sorts by this policy, which puts IPv4 last.
        directory = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name, text in {
            "hosts": "127.0.0.1 localhost\nfd00::2 db.test\nfd00::3 db.test\n10.0.0.1 db.test\n",
            "gai.conf": "precedence ::/0 40\nprecedence ::ffff:0:0/96 10\n",
        }.items():
            if os.path.exists(f"/etc/{name}"):
                (directory / name).write_text(text)
                subprocess.run(["mount", "--bind", directory / name, f"/etc/{name}"], check=True)
                self.addCleanup(subprocess.run, ["umount", f"/etc/{name}"], check=True)
        self.assertEqual(socket.getaddrinfo("db.test", 1)[0][0], socket.AF_INET6)
        self.enterContext(socket.create_server(("10.0.0.1", 8000)))
        (directory / "app.lua").write_text(CONNECT)
        apps = f'{{ script = "{directory}/app.lua" }}'
        with Cluster(BINARY, n=1, apps=apps, election_ms=SHORT_ELECTION_MS) as cluster:
            node = cluster.wait_leader()
            wait_until(lambda: node.http_request("POST", "/connect", "")[0] != 404, TIMEOUT, "app")
            self.assertEqual(node.http_request("POST", "/connect", "db.test:8000")[1], "connected")
            wait_until(
                lambda: not subprocess.check_output(["ss", "-Htn", "state", "syn-sent"]),
                TIMEOUT,
                "the end of the other attempts",
            )

    def test_health_check_needs_neither_the_proxy_nor_the_whole_page(self):
        server = self.enterContext(http.server.ThreadingHTTPServer(("127.0.0.1", 0), Page))
        server.checks = []
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        self.addCleanup(server.shutdown)
        workers = ", ".join(
            f'{{ name = "{name}", argv = {{ "sleep", "1000" }}, interval_ms = 500, '
            f'check = {{ http = "http://127.0.0.1:{server.server_port}/{name}" }} }}'
            for name in ("sized", "endless")
        )
        with Cluster(
            BINARY,
            n=1,
            extra='http_proxy = "http://127.0.0.1:1", no_proxy = "other.test",',
            apps=f'{{ script = "bundled:worker", config = {{ workers = {{ {workers} }} }} }}',
            election_ms=SHORT_ELECTION_MS,
        ) as cluster:
            node = cluster.wait_leader()

            def list_states():
                apps = node.status()["apps"]
                return [entry["state"] for app in apps for entry in app.get("singletons", [])]

            # A worker is starting until its check has passed.
            wait_until(lambda: len(server.checks) >= 4, TIMEOUT, "two checks of each worker")
            wait_until(lambda: list_states() == ["running"] * 2, TIMEOUT, "the checks to pass")


if __name__ == "__main__":
    in_namespaces()
    main()
