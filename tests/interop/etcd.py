#!/usr/bin/env python3
"""Differential test: sends the same random requests to etcd and to bundled:etcd, over JSON and gRPC.

MK_SEED sets the seed and MK_ETCD_SECONDS the duration. The permitted differences are
documented in scripts/etcd.md and removed by normalize()."""
import contextlib
import http.client
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import Cluster, free_ports, wait_until  # noqa: E402
from command import BINARY, failure, main, moonkeeper  # noqa: E402
from etcd_gateway import APP, Gateway, Watch, text  # noqa: E402
from etcd_grpc import GrpcGateway, GrpcWatch  # noqa: E402

SEED = int(os.environ.get("MK_SEED") or random.randrange(1 << 32))
SECONDS = float(os.environ.get("MK_ETCD_SECONDS") or 20)
KEYS = [b"a", b"a/", b"a/1", b"a/2", b"a/\xff", b"a0", b"b", b"\x00", b"\xff\xff"]
VALUES = [b"", b"x", b"y", b"\x00\xff", b"10", b"9", b"long " * 100]
LEASES = [1, 2, 3, -7]
FUTURE = str(10**9)
# A request can have several of these errors, and the servers check them in different orders.
STATE_ERRORS = {
    "etcdserver: requested lease not found",
    "etcdserver: key not found",
    "etcdserver: mvcc: required revision has been compacted",
    "etcdserver: mvcc: required revision is a future revision",
}


class Etcd(Gateway):
    def __init__(self):
        memory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None  # Avoids fsync latency.
        self.directory = tempfile.mkdtemp(prefix="moonkeeper-etcd-", dir=memory)
        client, peer = free_ports(2)
        url = f"http://127.0.0.1:{peer}"
        self.command = [
            "etcd",
            "--data-dir",
            self.directory + "/data",
            "--listen-peer-urls",
            url,
            "--initial-cluster",
            f"default={url}",
            "--initial-advertise-peer-urls",
            url,
            "--listen-client-urls",
            f"http://127.0.0.1:{client}",
            "--advertise-client-urls",
            f"http://127.0.0.1:{client}",
            "--heartbeat-interval",
            "20",
            "--election-timeout",
            "200",
        ]
        super().__init__(client)
        self.start()

    def start(self):
        with open(self.directory + "/log", "a", encoding="utf-8") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log)
        wait_until(self.is_ready, 20, "etcd to respond")

    def stop(self):
        self.process.terminate()  # After SIGKILL, etcd 3.4 can replay its log to a different state.
        self.process.wait()
        self.connection.close()

    def is_ready(self):
        try:
            return self.post("kv/range", {"key": text(b"x")})[0] == 200
        except OSError:
            self.connection.close()
            return False

    def close(self):
        self.process.kill()  # A graceful stop would wait for the open watches.
        self.stop()
        shutil.rmtree(self.directory)


class Revision(int):
    """An etcd revision in a request. Translated to a log index for moonkeeper."""


def translate_revisions(request, indexes):
    if isinstance(request, Revision):
        return str(indexes.get(int(request), int(request)))
    if isinstance(request, dict):
        return {name: translate_revisions(value, indexes) for name, value in request.items()}
    return (
        [translate_revisions(value, indexes) for value in request]
        if isinstance(request, list)
        else request
    )


class Requests:
    """Generates random requests over a small key set, so that they conflict."""

    LIMITS = [0, 1, 2, "3", 100]

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.revisions = [1]  # etcd revisions of all changes so far

    def optional(self, **fields):
        """Returns a random subset of the fields."""
        return {name: make() for name, make in fields.items() if self.random.random() < 0.3}

    def flag(self):
        return self.random.random() < 0.8

    def of(self, values):
        return lambda: self.random.choice(values)

    def key(self):
        return text(b"" if self.random.random() < 0.01 else self.random.choice(KEYS))

    def value(self):
        return text(self.random.choice(VALUES))

    def lease(self):
        return str(self.random.choice(LEASES + [0]))

    def revision(self):
        return Revision(self.random.choice(self.revisions[-20:]))

    def read_revision(self):
        return self.random.choices(
            [self.revision(), Revision(self.random.choice(self.revisions)), FUTURE], [20, 5, 1]
        )[0]

    def keys(self):
        """A key or a range."""
        end = self.random.choice(
            [None, None, b"", b"\0", self.random.choice(KEYS), self.random.choice(KEYS)]
        )
        return {"key": self.key(), **({} if end is None else {"range_end": text(end)})}

    def compared_keys(self, target):
        return self.keys()

    def range(self):
        request = {
            **self.keys(),
            **self.optional(
                revision=self.read_revision,
                serializable=self.flag,
                keys_only=self.flag,
                count_only=self.flag,
                min_mod_revision=self.revision,
                max_mod_revision=self.revision,
                min_create_revision=self.revision,
                max_create_revision=self.revision,
            ),
        }
        # The order of ties is unspecified, so a sort target is never combined with a limit.
        if self.random.random() < 0.5:
            request.update(
                sort_target=self.random.choice(["KEY", "VERSION", "CREATE", "MOD", "VALUE", 2]),
                sort_order=self.random.choice(["NONE", "ASCEND", "DESCEND", 1]),
            )
        else:
            request.update(
                self.optional(limit=self.of(self.LIMITS), sort_order=self.of(["ASCEND", "DESCEND"]))
            )
        return request

    def put(self):
        request = {
            "key": self.key(),
            "value": self.value(),
            **self.optional(lease=self.lease, prev_kv=self.flag),
        }
        if self.random.random() < 0.1:
            request.update(self.random.choice([{"ignore_lease": True}, {"ignore_value": True}]))
            if self.random.random() < 0.8:
                request.pop("lease" if "ignore_lease" in request else "value", None)
        return request

    def delete(self):
        return {**self.keys(), **self.optional(prev_kv=self.flag)}

    def bounded_delete(self):
        request = self.delete()
        return request if request.get("range_end") != text(b"\0") else {"key": request["key"]}

    def compare(self):
        target, field, make = self.random.choice(
            [
                ("VERSION", "version", lambda: str(self.random.randrange(4))),
                ("CREATE", "create_revision", self.revision),
                ("MOD", "mod_revision", self.revision),
                ("VALUE", "value", self.value),
                ("LEASE", "lease", self.lease),
            ]
        )
        return {
            **self.compared_keys(target),
            "target": target,
            field: make(),
            **self.optional(result=self.of(["EQUAL", "GREATER", "LESS", "NOT_EQUAL", 1])),
        }

    def operations(self, depth):
        """Generates at most one nested transaction and no unbounded delete. In those cases etcd
        fails to detect that a key is both put and deleted, while bundled:etcd detects it."""
        kinds = self.random.choices(["range", "put", "delete_range"], k=self.random.randrange(4))
        kinds += ["txn"] if depth > 0 and self.random.random() < 0.3 else []
        self.random.shuffle(kinds)
        make = {
            "range": self.range,
            "put": self.put,
            "delete_range": self.bounded_delete,
            "txn": lambda: self.txn(depth - 1),
        }
        return [{"request_" + kind: make[kind]()} for kind in kinds]

    def txn(self, depth=2):
        return {
            "compare": [self.compare() for _ in range(self.random.randrange(3))],
            "success": self.operations(depth),
            "failure": self.operations(depth),
        }

    def next(self):
        lease = {"ID": str(self.random.choice(LEASES))}
        return self.random.choices(
            [
                ("kv/range", self.range()),
                ("kv/put", self.put()),
                ("kv/deleterange", self.delete()),
                ("kv/txn", self.txn()),
                ("lease/grant", {**lease, "TTL": self.random.choice([1000, "2000", 9000000001])}),
                ("lease/revoke", lease),
                ("lease/keepalive", lease),
                ("lease/timetolive", {**lease, "keys": True}),
                ("lease/leases", {}),
            ],
            [5, 8, 2, 8, 2, 1, 1, 1, 1],
        )[0]


class LargeRequests(Requests):
    """Generates requests over thousands of keys, some of which have large values."""

    KEY_COUNT = 6000
    LIMITS = [0, 1, 100, 101, 999, 1000, 1001, 4500]

    @staticmethod
    def key_at(number):
        return text(b"k/%05d" % number)

    def key(self):
        return self.key_at(self.random.randrange(self.KEY_COUNT))

    def value(self):
        return text(
            self.random.randbytes(self.random.choices([0, 8, 200, 16000], [5, 50, 40, 3])[0])
        )

    def span(self, sizes):
        size = self.random.choice(sizes)
        first = self.random.randrange(self.KEY_COUNT - size + 1)
        return {
            "key": self.key_at(first),
            **({"range_end": self.key_at(first + size)} if size else {}),
        }

    def keys(self):
        return self.span([0, 150, 1500, self.KEY_COUNT])

    def compared_keys(self, target):
        """Stays within the documented cost limit of comparisons; real/state/ranges.py tests the limit."""
        return self.span([0, 150] if target == "VALUE" else [0, 150, 1500])

    def delete(self):
        return {**self.span([0, 5, 150]), **self.optional(prev_kv=self.flag)}

    def put(self):
        return {"key": self.key(), "value": self.value(), **self.optional(prev_kv=self.flag)}

    def put_many(self, numbers):
        return {
            "success": [
                {"request_put": {"key": self.key_at(i), "value": self.value()}} for i in numbers
            ]
        }

    def put_large(self):
        return {
            **self.put(),
            "value": text(self.random.randbytes(self.random.choice([300000, 1500000]))),
        }

    def next(self):
        call, make = self.random.choices(
            [
                ("kv/range", self.range),
                ("kv/txn", self.txn),
                ("kv/deleterange", self.delete),
                ("kv/put", self.put_large),
                ("kv/txn", lambda: self.put_many(self.random.sample(range(self.KEY_COUNT), 100))),
            ],
            [16, 16, 2, 1, 6],
        )[0]
        return call, make()


def normalize(response, request, revisions=None):
    """Removes permitted differences from a response. revisions maps log indexes to etcd
    revisions."""
    if isinstance(response, list):
        return [normalize(item, request, revisions) for item in response]
    if not isinstance(response, dict):
        return response
    form = {
        name: normalize(value, request, revisions)
        for name, value in response.items()
        if name != "header"
    }
    for name in ("create_revision", "mod_revision"):
        if revisions is not None and name in form:
            form[name] = str(revisions[int(form[name])])
    if "grantedTTL" in form:  # The remaining TTL depends on timing.
        form["TTL"] = int(form["grantedTTL"]) - int(form["TTL"]) < 60
        form["keys"] = sorted(form.get("keys", []))
    if "leases" in form:
        form["leases"] = sorted(item["ID"] for item in form["leases"])
    return form


FIELDS = {
    "VERSION": "version",
    "CREATE": "create_revision",
    "MOD": "mod_revision",
    2: "create_revision",
    "VALUE": "value",
}


def ranges(request, response):
    """Yields each executed range request with its response."""
    if "key" in request:
        yield request, response
        return
    done = request["success" if response.get("succeeded") else "failure"]
    for asked, got in zip(done, response.get("responses", [])):
        for kind in ("range", "txn"):
            if "request_" + kind in asked:
                yield from ranges(asked["request_" + kind], got["response_" + kind])


def sort_ties(request, response):
    """Sorts results with equal sort values by key."""
    for asked, got in ranges(request, response):
        field = FIELDS.get(asked.get("sort_target"))
        kvs, result, at = got.get("kvs", []), [], 0
        while field and at < len(kvs):
            end = at
            while end < len(kvs) and (
                asked.get("keys_only")
                and field == "value"
                or kvs[end].get(field) == kvs[at].get(field)
            ):
                end += 1
            result += sorted(kvs[at:end], key=lambda kv: kv["key"])
            at = end
        if field and kvs:
            got["kvs"] = result


class Differential(unittest.TestCase):
    def connect(self):
        gateway = Gateway(self.node.http)
        self.addCleanup(gateway.connection.close)
        return gateway

    def watch(self, **request):
        return Watch(self, self.ours, **request)

    def setUp(self):
        if not shutil.which("etcd"):
            self.skipTest("requires etcd: apt-get install etcd-server")
        self.etcd = Etcd()
        self.addCleanup(self.etcd.close)
        self.cluster = Cluster(BINARY, n=1, apps=APP, extra="limits = { history_bytes = 1 << 30 },")
        self.cluster.__enter__()
        self.node = self.cluster.wait_leader()
        self.wait_script()
        self.requests = Requests(SEED)
        self.revisions, self.indexes = {0: 0}, {0: 0, 1: 1}  # index -> revision, revision -> index

    def tearDown(self):
        self.cluster.__exit__(*failure(self))

    def wait_script(self):
        self.ours = self.connect()
        wait_until(
            lambda: self.ours.post("kv/range", {"key": text(b"x")})[0] == 200, 10, "the script"
        )

    def restart(self):
        """Restarts both servers. moonkeeper starts from a snapshot."""
        self.assertEqual(
            moonkeeper("snapshot", "save", "-e", f"127.0.0.1:{self.node.client}").returncode, 0
        )
        self.node.stop()
        self.etcd.stop()
        self.node.start()
        self.etcd.start()
        self.cluster.wait_leader()
        self.wait_script()

    def post(self, call, request):
        """Returns the status and response from etcd, followed by those from moonkeeper."""
        status, response = self.etcd.post(call, request)
        our_status, our_response = self.ours.post(call, translate_revisions(request, self.indexes))
        if "error" not in response:  # etcd 3.5 omits this field and returns 400 instead of 412.
            our_response.pop("error", None)
            our_status = 400 if our_status == 412 else our_status
        if status == our_status == 200 and call in (
            "kv/put",
            "kv/txn",
            "kv/deleterange",
            "lease/revoke",
        ):
            revision, index = int(response["header"]["revision"]), int(
                our_response["header"]["revision"]
            )
            self.revisions[index] = revision
            if revision not in self.indexes:
                self.indexes[revision] = index
                self.requests.revisions.append(revision)
        return status, response, our_status, our_response

    def compare(self, call, request):
        """Checks that both servers give the same response. Returns its status."""
        status, response, our_status, our_response = self.post(call, request)
        form, our_form = normalize(response, request), normalize(
            our_response, request, self.revisions
        )
        if status == our_status == 200 and call in ("kv/range", "kv/txn"):
            sort_ties(request, form)
            sort_ties(request, our_form)
        is_ambiguous = (
            call in ("kv/put", "kv/txn")
            and {response.get("message"), our_response.get("message")} <= STATE_ERRORS
        )
        if not is_ambiguous and (status, form) != (our_status, our_form):
            theirs, ours = (
                json.dumps(reply, sort_keys=True)
                for reply in ((status, form), (our_status, our_form))
            )
            at = max(0, len(os.path.commonprefix([theirs, ours])) - 300)
            self.fail(
                f"MK_SEED={SEED}\n{call} {json.dumps(request):.5000}\netcd: {theirs[at:]:.900}\nours: {ours[at:]:.900}"
            )
        return status

    def compare_random_requests(self):
        count, rejected = 0, 0
        end = time.monotonic() + SECONDS
        while time.monotonic() < end or count < 100:
            count, rejected = count + 1, rejected + (self.compare(*self.requests.next()) != 200)
            if count % 80 == 0:
                self.compare("kv/compaction", {"revision": self.requests.read_revision()})
            if count == 70:  # Later requests read revisions from before the restart.
                self.restart()
        print(f"{count} requests, {rejected} rejected by both, MK_SEED={SEED}", file=sys.stderr)
        self.assertGreater(count, 2 * rejected)

    def test_responses_match_etcd(self):
        self.compare_random_requests()

    def test_large_responses_match_etcd(self):
        self.requests = LargeRequests(SEED)
        for first in range(0, LargeRequests.KEY_COUNT, 100):
            self.assertEqual(
                self.compare("kv/txn", self.requests.put_many(range(first, first + 100))), 200
            )
        for _ in range(3):
            self.assertEqual(self.compare("kv/put", self.requests.put_large()), 200)
        self.compare_random_requests()
        self.compare(
            "kv/deleterange", {"key": text(b"k/"), "range_end": text(b"k0"), "prev_kv": True}
        )

    def test_watch_events_match_etcd(self):
        """moonkeeper never splits a revision, and batches revisions only over gRPC."""
        watched = [
            {"key": text(b"a/"), "range_end": text(b"a0"), "prev_kv": True},
            {"key": text(b"\0"), "range_end": text(b"\0"), "watch_id": "7"},
            {"key": text(b"a"), "filters": ["NOPUT"], "prev_kv": True},
            {"key": text(b"a/1"), "range_end": text(b"b"), "filters": ["NODELETE"]},
        ]
        for _ in range(100):
            self.post(*self.requests.next())
        before_restart = Revision(self.requests.revisions[1])
        self.restart()
        watched += [{**request, "start_revision": before_restart} for request in watched]
        both = [
            (
                Watch(self, self.etcd, **request),
                self.watch(**translate_revisions(request, self.indexes)),
            )
            for request in watched
        ]
        for _ in range(500):
            self.post(*self.requests.next())
        middle = Revision(self.requests.revisions[len(self.requests.revisions) // 2])
        for request in watched[:4]:
            watched.append({**request, "start_revision": middle})
            both.append(
                (
                    Watch(self, self.etcd, **watched[-1]),
                    self.watch(**translate_revisions(watched[-1], self.indexes)),
                )
            )
        for key in b"a", b"a/1":
            self.post("kv/put", {"key": text(key)})
            self.post("kv/deleterange", {"key": text(key)})
            self.post("kv/put", {"key": text(key)})
        last = {text(b"a"): self.requests.revisions[-5]}  # revision of the deletion
        for request, (theirs, ours) in zip(watched, both):
            context = f"MK_SEED={SEED}, {request}"
            self.assertEqual(
                normalize(theirs.created, request), normalize(ours.created, request), context
            )
            end = last.get(request["key"], self.requests.revisions[-1])
            expected = [event for events in theirs.events_until(end) for event in events]
            documents = normalize(ours.events_until(self.indexes[end]), request, self.revisions)
            self.assertEqual(expected, [event for events in documents for event in events], context)
            of = [{event["kv"]["mod_revision"] for event in events} for events in documents]
            self.assertEqual(
                len(set().union(*of)),
                sum(map(len, of)) if isinstance(ours, GrpcWatch) else len(of),
                context,
            )

    def begin(self, gateway, call, request):
        """Starts a call that waits. Returns functions that read its next message and that cancel it."""
        connection = http.client.HTTPConnection("127.0.0.1", gateway.connection.port, timeout=20)
        self.addCleanup(connection.close)
        connection.request("POST", "/v3/" + call, json.dumps(request))
        responses = []

        def receive():
            responses[:] = responses or [connection.getresponse()]
            message = json.loads(responses[0].readline())
            return message.get("result", message)

        return receive, connection.close

    def test_locks_and_elections_match_etcd(self):
        theirs, ours = (run_locks(gateway, self.begin) for gateway in (self.etcd, self.ours))
        self.assertEqual(theirs, ours)


def run_locks(gateway, begin):
    """Returns the responses of one server to a sequence of lock and election calls."""
    transcript, ranks = [], {}

    def reduce(value, name=None):
        """Replaces revisions with their order of appearance."""
        if isinstance(value, dict):
            return {
                key: reduce(value[key], key)
                for key in sorted(value)
                if key not in ("header", "error")
            }
        if isinstance(value, list):
            return [reduce(item) for item in value]
        return (
            ranks.setdefault(value, len(ranks))
            if name in ("rev", "create_revision", "mod_revision")
            else value
        )

    def note(response):
        transcript.append(reduce(response))
        return response

    def call(path, **request):
        return note(gateway.post(path, request)[1])

    def wait_count(name, count):
        keys = {"key": text(name + b"/"), "range_end": text(name + b"0")}
        wait_until(
            lambda: int(gateway.post("kv/range", keys)[1].get("count", 0)) == count,
            20,
            f"{count} keys",
        )
        call("kv/range", **keys)

    def enqueue(path, name, position, lease, **fields):
        waiter = begin(gateway, path, {"name": text(name), "lease": str(lease), **fields})
        wait_count(name, position)
        return waiter

    for lease in 255, -26, 3, 4:
        call("lease/grant", ID=str(lease), TTL="600")
    call("lock/lock", name=text(b"m"), lease="9")
    call("lock/unlock", key=text(b"m/9"))
    held = call("lock/lock", name=text(b"m"), lease="255")
    (_, cancel), (second, _), (third, _) = [
        enqueue("lock/lock", b"m", 2 + i, lease) for i, lease in enumerate((3, -26, 4))
    ]
    cancel()
    wait_count(b"m", 3)
    call("lock/unlock", key=held["key"])
    note(second())
    call("lease/revoke", ID="-26")
    note(third())
    wait_count(b"m", 1)

    name = text(b"e")
    call("election/leader", name=name)
    call("election/proclaim")
    call("election/resign")
    call("election/campaign", name=name, lease="9")
    leader = call("election/campaign", name=name, lease="255", value=text(b"1"))["leader"]
    observe, _ = begin(gateway, "election/observe", {"name": name})
    note(observe())
    (_, cancel), (successor, _) = [
        enqueue("election/campaign", b"e", 2 + i, lease, value=text(b"next"))
        for i, lease in enumerate((3, 4))
    ]
    cancel()
    wait_count(b"e", 2)
    call("election/proclaim", leader=leader, value=text(b"2"))
    note(observe())
    call("election/campaign", name=name, lease="255", value=text(b"3"))
    note(observe())
    stale = {**leader, "rev": "1"}
    call("election/proclaim", leader=stale, value=text(b"4"))
    call("election/resign", leader=stale)
    call("election/leader", name=name)
    call("election/resign", leader=leader)
    note(successor())
    note(observe())
    call("election/proclaim", leader=leader, value=text(b"5"))
    return transcript


class DifferentialOverGrpc(Differential):
    def connect(self):
        gateway = GrpcGateway(self.node.http)
        self.addCleanup(gateway.close)
        return gateway

    def watch(self, **request):
        return self.ours.watch(**request)

    def begin(self, gateway, call, request):
        if gateway is self.etcd:
            return super().begin(gateway, call, request)
        return gateway.begin(call, request)

    def test_health_matches_etcd(self):
        with contextlib.closing(GrpcGateway(self.etcd.connection.port)) as etcd:
            for service in "", "other":
                self.assertEqual(
                    *(
                        server.post("health/check", {"service": service})
                        for server in (etcd, self.ours)
                    )
                )
                self.assertEqual(
                    *(server.call("HealthWatch", service=service) for server in (etcd, self.ours))
                )

    def test_deepest_transaction_matches_etcd(self):
        request = {"success": [{"request_put": {"key": text(b"a"), "prev_kv": True}}]}
        for _ in range(9):
            request = {"success": [{"request_txn": request}]}
        for _ in range(2):
            self.assertEqual(self.compare("kv/txn", request), 200)


class ThirdPartyClients(unittest.TestCase):
    def setUp(self):
        self.cluster = Cluster(BINARY, apps=APP)
        self.cluster.__enter__()
        self.cluster.wait_settled()
        self.gateways = [Gateway(node.http) for node in self.cluster.nodes]
        for gateway in self.gateways:
            self.addCleanup(gateway.connection.close)

    def tearDown(self):
        self.cluster.__exit__(*failure(self))

    def run_client(self, module, package, program, *nodes):
        """Runs a third-party client and returns its output. Debian packages need the system
        Python."""
        client = os.path.join(os.path.dirname(os.path.abspath(__file__)), "clients", program)
        if subprocess.run(
            ["/usr/bin/python3", "-c", "import " + module], stderr=subprocess.DEVNULL, check=False
        ).returncode:
            self.skipTest(f"requires {module}: apt-get install {package}")
        done = subprocess.run(
            ["/usr/bin/python3", client, *(str(node.http) for node in nodes)],
            capture_output=True,
            timeout=60,
            text=True,
            check=False,
        )
        self.assertEqual(done.returncode, 0, done.stderr)
        return json.loads(done.stdout)

    def test_patroni_elects_its_leader(self):
        self.assertEqual(
            self.run_client(
                "patroni.dcs.etcd3", "patroni", "patroni_client.py", *self.cluster.nodes
            ),
            [True, False, True],
        )

    def test_etcd3gw(self):
        self.assertEqual(
            self.run_client(
                "etcd3gw", "python3-etcd3gw", "etcd3gw_client.py", self.cluster.nodes[1]
            ),
            {
                "members": ["n1", "n2", "n3"],
                "get": "one",
                "create": [True, False],
                "replace": [True, False],
                "prefix": ["one", "three"],
                "lease": [60, 1, True, []],
                "lock": True,
                "delete": [True, False],
            },
        )


if __name__ == "__main__":
    main()
