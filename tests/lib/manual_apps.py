"""Deploys the apps in the manual of the baseline release, unchanged, on hosts of systemd_hosts.py.

This module provides the programs and servers that the apps call, and checks what the apps have done."""
import collections
import concurrent.futures
import http.server
import json
import pathlib
import re
import threading

from recorded_work import DIRECTORY
from releases import BASELINE, extract_release, read_examples

# The examples by page. The caller deploys the other bundled scripts, with programs that record their execution.
PAGES = {
    "README.md": ["pay", "hooks"],
    "lua/guide/tutorial.md": ["count", "tick", "report"],
    "lua/guide/one-node.md": ["programs", "primary", "sweep", "compact"],
    "lua/guide/reacting.md": ["follow", "role", "audit", "changes", "banner", "ship", "alerts"],
    "lua/guide/recipes.md": ["register", "haproxy"],
    "lua/reference/events.md": ["leader_name", "proxy"],
    "lua/reference/kv.md": ["journal"],
    "scripts/request.md": ["inbox"],
}
BUNDLED = {
    "programs": "bundled:leader",
    "alerts": "bundled:notify",
    "inbox": "bundled:request",
    "haproxy": "bundled:template",
}
CONFIGS = {"register": 'return { address = "127.0.0.1:8080" }'}
# The Debian packages that install() needs in the image of the hosts.
DOWNLOADS = ["haproxy"]

# `primary` and `role` call the same programs. Only the former holds a lock.
RECORD_ROLE = """case $MOONKEEPER_FENCE_KEY in lock/*) app=primary ;; *) app=role ;; esac
echo "${0##*/} $MOONKEEPER_NODE" >>$app.roles"""
PROGRAMS = {
    "promote": RECORD_ROLE,
    "demote": RECORD_ROLE,
    "is-primary": "",
    "is-ready": "",
    "follow": 'printf %s "$1" >"$MOONKEEPER_NODE.follows"',
    "compact": "exec sh work.sh compact",
}
# The server on each host that `register` checks and `proxy` updates.
BACKEND = "daemon off; pid /run/backend.pid; events {} http { access_log off; server { listen 8080; return 200; } }"
BACKEND_UNIT = """[Unit]
Before=moonkeeper.service
[Service]
ExecStart=nginx -c /etc/backend.conf
[Install]
WantedBy=multi-user.target
"""


def install(host):
    for name, script in PROGRAMS.items():
        host.write(f"/usr/local/bin/{name}", f"#!/bin/sh\ncd {DIRECTORY}\n{script}\n", mode="755")
    host.write("/etc/backend.conf", BACKEND)
    host.write("/etc/systemd/system/backend.service", BACKEND_UNIT)
    # The recipe listens on port 80, as does web_service.py.
    host.write(
        "/etc/systemd/system/haproxy.service.d/network.conf", "[Service]\nPrivateNetwork=yes\n"
    )
    host.sh("apt-get install -qy --no-install-recommends " + " ".join(DOWNLOADS))
    host.sh("systemctl enable --now haproxy")  # The recipe reloads only a running unit.
    host.sh(
        "echo 10.0.0.254 bank.example chat.example shop.example >>/etc/hosts; systemctl enable --now backend"
    )


def order_keys(number):
    """Returns the keys to set to `number` in one transaction, so that every app has something to do."""
    return ["banner", *(f"{prefix}/{number}" for prefix in ("orders", "order", "config", "trash"))]


def read_file(host, name):
    """Returns a file that an app has written with mk.fs, or "" if it is missing."""
    path = host.root / "var/lib/moonkeeper/files" / name
    return path.read_text() if path.exists() else ""


class Receiver(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        for number in set(re.findall(r"orders?/(\d+)", body)):
            self.server.deliveries[self.path, int(number)].append(self.headers["Idempotency-Key"])
        self.send_response(200)
        self.end_headers()

    def log_message(self, *args):
        pass


class ManualApps:
    def __init__(self, work):
        """Deploys the apps. Each host needs install()."""
        self.work, self.hosts = work, work.hosts
        server = http.server.ThreadingHTTPServer(("10.0.0.254", 80), Receiver)
        # The idempotency key of each request, by path and order number.
        self.deliveries = server.deliveries = collections.defaultdict(list)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        source = extract_release(BASELINE, pathlib.Path(self.hosts.directory, "manual"), *PAGES)
        examples = {
            name: read_examples(source / page)[name + ".lua"]
            for page, names in PAGES.items()
            for name in names
        }
        template = examples.pop(
            "haproxy"
        )  # It would fail its trial until a service has registered.
        with concurrent.futures.ThreadPoolExecutor(4) as pool:
            list(pool.map(self.deploy, examples, examples.values()))
        self.hosts.nodes[0].eventually("moonkeeper kv list services/web/ | grep :8080")
        self.deploy("haproxy", template)

    def deploy(self, name, text):
        if name in BUNDLED:
            self.hosts.deploy(name, BUNDLED[name], text)
        else:
            self.hosts.deploy(name, text, CONFIGS.get(name))

    def promoted_nodes(self, app):
        """Returns the names of the nodes that an app has promoted and not demoted. Checks the earlier promotions."""
        nodes = set()
        for line in (self.work.directory / f"{app}.roles").read_text().splitlines():
            program, node = line.split()
            if program == "demote":
                nodes.discard(node)
                continue
            # Only a singleton waits for the demotion of another host.
            assert not (
                nodes if app == "primary" else node in nodes
            ), f"{app} promoted {node} before demoting {nodes}"
            nodes.add(node)
        return nodes

    def find_lagging(self, number):
        """Returns the apps that have not yet handled this order, or do not reflect the present roles."""

        def value(key):
            return self.work.call("query", "kv", "get", {"key": key}).get("value")

        leader = self.hosts.wait_leader().name
        is_current = {
            "pay": not value(f"order/{number}"),
            "sweep": not value(f"trash/{number}"),
            "ship": ("/ship", number) in self.deliveries,
            "alerts": ("/hook", number) in self.deliveries,
            "primary": self.promoted_nodes("primary") == {value("db/primary")},
            "role": self.promoted_nodes("role") == {leader},
            "programs": [
                host.name for host in self.hosts.nodes if host.succeeds("pgrep -fx 'sleep 3600'")
            ]
            == [leader],
        }
        for host in self.hosts.nodes:
            is_current |= {
                f"{app} on {host.name}": result
                for app, result in {
                    "follow": (self.work.directory / f"{host.name}.follows").read_text() == leader,
                    "leader_name": read_file(host, "leader") == leader,
                    "banner": int(read_file(host, "banner") or 0) >= number,
                    "haproxy": (host.root / "etc/haproxy/haproxy.cfg").read_text().count(":8080")
                    == len(self.hosts.nodes),
                    "audit": f'"orders/{number}"' in read_file(host, "audit.log"),
                    "changes": f" config/{number}\n" in read_file(host, "changes.log"),
                    "journal": f'"orders/{number}"' in read_file(host, "orders.jsonl"),
                }.items()
            }
        return [app for app, result in is_current.items() if not result]

    def check(self, orders):
        """Checks that no app has lost an order. `orders` maps each number to its log index. Returns the number of
        repeated deliveries by receiver. The manual permits them after an interruption, with the same idempotency key.
        """
        repeats = collections.Counter()
        for path in "/pay", "/ship", "/hook":
            for number in orders:
                keys = self.deliveries[path, number]
                assert (
                    len(set(keys)) == 1
                ), f"order {number} has reached {path} with the keys {keys}"
                repeats[path] += len(keys) - 1
        for host in self.hosts.nodes:
            for name in "changes.log", "orders.jsonl":
                lost = set(orders) - set(map(int, re.findall(r"/(\d+)", read_file(host, name))))
                assert not lost, f"{name} on {host.name} lacks the orders {lost}"
            check_audit(host, orders.values())
        assert self.work.attempts(
            "end", "compact"
        ), "compact has never run, so it could not overlap"
        return dict(repeats)


def check_audit(host, indexes):
    """Checks that the commit hook has recorded each entry once, unless the node has received it in a snapshot."""
    journal = host.journal("--unit=moonkeeper")
    lines = [line.split(" ", 2) for line in read_file(host, "audit.log").splitlines()]
    gaps = [json.loads(text) for _, command, text in lines if command == "gap"]
    assert len(gaps) <= journal.count("snapshot installed"), f"{host.name}: {gaps}"
    counts = collections.Counter(int(index) for index, command, _ in lines if command != "gap")
    for index in indexes:
        assert counts[index] or any(
            gap["from"] <= index <= gap["to"] for gap in gaps
        ), f"{host.name} lacks entry {index}"
    repeated = [index for index, count in counts.items() if count > 1]
    assert not repeated, f"audit.log on {host.name} repeats the entries {repeated}"
