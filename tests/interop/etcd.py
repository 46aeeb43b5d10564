#!/usr/bin/env python3
"""bundled:etcd answers as etcd does: the same random requests to Debian's etcd-server and to us. --seed by MK_SEED, how
long by MK_ETCD_SECONDS. What may differ stands in scripts/README.md, and here in same_form()."""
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
from command import BINARY, failure, main  # noqa: E402
from etcd_gateway import APP, Gateway, Watch, text  # noqa: E402

SEED = int(os.environ.get("MK_SEED") or random.randrange(1 << 32))
SECONDS = float(os.environ.get("MK_ETCD_SECONDS") or 20)
KEYS = [b"a", b"a/", b"a/1", b"a/2", b"a/\xff", b"a0", b"b", b"\x00", b"\xff\xff"]
VALUES = [b"", b"x", b"y", b"\x00\xff", b"10", b"9", b"long " * 100]
LEASES = [1, 2, 3, -7]
NOT_THERE = {"etcdserver: requested lease not found", "etcdserver: key not found"}


class Etcd(Gateway):
    def __init__(self):
        memory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None  # it waits for each write
        self.folder = tempfile.mkdtemp(prefix="moonkeeper-etcd-", dir=memory)
        client, peer = free_ports(2)
        url = f"http://127.0.0.1:{peer}"
        with open(self.folder + "/log", "w", encoding="utf-8") as log:
            self.process = subprocess.Popen(
                ["etcd", "--data-dir", self.folder + "/data", "--listen-peer-urls", url, "--initial-cluster",
                 f"default={url}", "--initial-advertise-peer-urls", url, "--listen-client-urls",
                 f"http://127.0.0.1:{client}", "--advertise-client-urls", f"http://127.0.0.1:{client}"],
                stdout=log, stderr=log)
        super().__init__(client)
        wait_until(self.is_there, 20, "an answer of etcd")

    def is_there(self):
        try:
            return self.ask("kv/range", {"key": text(b"x")})[0] == 200
        except OSError:
            self.connection.close()
            return False

    def close(self):
        self.process.kill()
        self.process.wait()
        self.connection.close()
        shutil.rmtree(self.folder)


class Revision(int):
    """Of etcd, in a request. We are asked for the index that stands for it."""


def with_ours(request, indexes):
    if isinstance(request, Revision):
        return str(indexes.get(int(request), int(request)))
    if isinstance(request, dict):
        return {name: with_ours(value, indexes) for name, value in request.items()}
    return [with_ours(value, indexes) for value in request] if isinstance(request, list) else request


class Requests:
    """Random ones, few keys, so that they meet."""
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.revisions = [1]  # of etcd, of changes

    def some(self, **fields):
        """Some of these fields."""
        return {name: make() for name, make in fields.items() if self.random.random() < 0.3}

    def yes(self):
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

    def keys(self):
        """A key or a range."""
        end = self.random.choice([None, None, b"", b"\0", self.random.choice(KEYS), self.random.choice(KEYS)])
        return {"key": self.key(), **({} if end is None else {"range_end": text(end)})}

    def range(self):
        request = {**self.keys(), **self.some(
            serializable=self.yes, keys_only=self.yes, count_only=self.yes, min_mod_revision=self.revision,
            max_mod_revision=self.revision, min_create_revision=self.revision, max_create_revision=self.revision)}
        if self.random.random() < 0.5:  # the order of equals is nobody's promise: a limit would cut between them
            request.update(sort_target=self.random.choice(["KEY", "VERSION", "CREATE", "MOD", "VALUE", 2]),
                           sort_order=self.random.choice(["NONE", "ASCEND", "DESCEND", 1]))
        else:
            request.update(self.some(limit=self.of([0, 1, 2, "3", 100]), sort_order=self.of(["ASCEND", "DESCEND"])))
        return request

    def put(self):
        request = {"key": self.key(), "value": self.value(), **self.some(lease=self.lease, prev_kv=self.yes)}
        if self.random.random() < 0.1:
            request.update(self.random.choice([{"ignore_lease": True}, {"ignore_value": True}]))
            if self.random.random() < 0.8:
                request.pop("lease" if "ignore_lease" in request else "value", None)
        return request

    def delete(self):
        return {**self.keys(), **self.some(prev_kv=self.yes)}

    def delete_to_an_end(self):
        request = self.delete()
        return request if request.get("range_end") != text(b"\0") else {"key": request["key"]}

    def compare(self):
        target, field, make = self.random.choice([
            ("VERSION", "version", lambda: str(self.random.randrange(4))), ("CREATE", "create_revision", self.revision),
            ("MOD", "mod_revision", self.revision), ("VALUE", "value", self.value), ("LEASE", "lease", self.lease)])
        return {**self.keys(), "target": target, field: make(),
                **self.some(result=self.of(["EQUAL", "GREATER", "LESS", "NOT_EQUAL", 1]))}

    def operations(self, depth):
        """At most one nested transaction, and no deletion without an end: there etcd overlooks that a key is put and
        deleted, and we do not."""
        kinds = self.random.choices(["range", "put", "delete_range"], k=self.random.randrange(4))
        kinds += ["txn"] if depth > 0 and self.random.random() < 0.3 else []
        self.random.shuffle(kinds)
        make = {"range": self.range, "put": self.put, "delete_range": self.delete_to_an_end, "txn": lambda: self.txn(depth - 1)}
        return [{"request_" + kind: make[kind]()} for kind in kinds]

    def txn(self, depth=2):
        return {"compare": [self.compare() for _ in range(self.random.randrange(3))],
                "success": self.operations(depth), "failure": self.operations(depth)}

    def next(self):
        lease = {"ID": str(self.random.choice(LEASES))}
        return self.random.choices([
            ("kv/range", self.range()), ("kv/put", self.put()), ("kv/deleterange", self.delete()), ("kv/txn", self.txn()),
            ("lease/grant", {**lease, "TTL": self.random.choice([1000, "2000", 9000000001])}),
            ("lease/revoke", lease), ("lease/keepalive", lease), ("lease/timetolive", {**lease, "keys": True}),
            ("lease/leases", {})], [5, 8, 2, 8, 2, 1, 1, 1, 1])[0]


def same_form(answer, request, revisions=None):
    """An answer without what may differ. revisions: those of etcd by our indexes."""
    if isinstance(answer, list):
        return [same_form(item, request, revisions) for item in answer]
    if not isinstance(answer, dict):
        return answer
    form = {name: same_form(value, request, revisions) for name, value in answer.items() if name != "header"}
    for name in ("create_revision", "mod_revision"):
        if revisions is not None and name in form:
            form[name] = str(revisions[int(form[name])])
    if "grantedTTL" in form:  # time passes
        form["TTL"] = int(form["grantedTTL"]) - int(form["TTL"]) < 60
        form["keys"] = sorted(form.get("keys", []))
    if "leases" in form:
        form["leases"] = sorted(item["ID"] for item in form["leases"])
    return form


FIELDS = {"VERSION": "version", "CREATE": "create_revision", "MOD": "mod_revision", 2: "create_revision",
          "VALUE": "value"}


def ranges(request, answer):
    """Each range that was carried out, and what was found."""
    if "key" in request:
        yield request, answer
        return
    done = request["success" if answer.get("succeeded") else "failure"]
    for asked, got in zip(done, answer.get("responses", [])):
        for kind in ("range", "txn"):
            if "request_" + kind in asked:
                yield from ranges(asked["request_" + kind], got["response_" + kind])


def settle_ties(request, answer):
    """Equals in the order of their keys."""
    for asked, got in ranges(request, answer):
        field = FIELDS.get(asked.get("sort_target"))
        kvs, result, at = got.get("kvs", []), [], 0
        while field and at < len(kvs):
            end = at
            while end < len(kvs) and (asked.get("keys_only") and field == "value" or
                                      kvs[end].get(field) == kvs[at].get(field)):
                end += 1
            result += sorted(kvs[at:end], key=lambda kv: kv["key"])
            at = end
        if field and kvs:
            got["kvs"] = result


class Differential(unittest.TestCase):
    def setUp(self):
        if not shutil.which("etcd"):
            self.skipTest("there is no etcd: apt-get install etcd-server")
        self.etcd = Etcd()
        self.addCleanup(self.etcd.close)
        self.cluster = Cluster(BINARY, n=1, apps=APP)
        self.cluster.__enter__()
        self.node = self.cluster.wait_leader()
        self.ours = Gateway(self.node.http)
        self.addCleanup(self.ours.connection.close)
        wait_until(lambda: self.ours.ask("kv/range", {"key": text(b"x")})[0] == 200, 10, "the script")
        self.requests = Requests(SEED)
        self.revisions, self.indexes = {0: 0}, {0: 0, 1: 1}  # of etcd by our indexes, and the other way round

    def tearDown(self):
        self.cluster.__exit__(*failure(self))

    def ask(self, call, request):
        """Status and answer of etcd, and ours."""
        status, answer = self.etcd.ask(call, request)
        our_status, our_answer = self.ours.ask(call, with_ours(request, self.indexes))
        if "error" not in answer:  # etcd 3.5 has no copy of the message there, and 400 for 412
            our_answer.pop("error", None)
            our_status = 400 if our_status == 412 else our_status
        if status == our_status == 200 and call in ("kv/put", "kv/txn", "kv/deleterange", "lease/revoke"):
            revision, index = int(answer["header"]["revision"]), int(our_answer["header"]["revision"])
            self.revisions[index] = revision
            if revision not in self.indexes:
                self.indexes[revision] = index
                self.requests.revisions.append(revision)
        return status, answer, our_status, our_answer

    def test_the_same_requests_have_the_same_answers(self):
        count, refused = 0, 0
        end = time.monotonic() + SECONDS
        while time.monotonic() < end:
            call, request = self.requests.next()
            status, answer, our_status, our_answer = self.ask(call, request)
            about = f"MK_SEED={SEED}, request {count}\n{call} {json.dumps(request)}\netcd: {answer}\nours: {our_answer}"
            form = same_form(answer, request)
            our_form = same_form(our_answer, request, self.revisions)
            if status == our_status == 200 and call in ("kv/range", "kv/txn"):
                settle_ties(request, form)
                settle_ties(request, our_form)
            if {answer.get("message"), our_answer.get("message")} != NOT_THERE:  # who lacks both hears of one
                self.assertEqual((status, form), (our_status, our_form), about)
            count, refused = count + 1, refused + (status != 200)
        print(f"{count} requests, {refused} of them refused by both, MK_SEED={SEED}", file=sys.stderr)
        self.assertGreater(count, 2 * refused)

    def test_watches_tell_the_same(self):
        """Of each revision at once. etcd may put several into one document."""
        watched = [{"key": text(b"a/"), "range_end": text(b"a0"), "prev_kv": True},
                   {"key": text(b"\0"), "range_end": text(b"\0"), "watch_id": "7"},
                   {"key": text(b"a"), "filters": ["NOPUT"], "prev_kv": True},
                   {"key": text(b"a/1"), "range_end": text(b"b"), "filters": ["NODELETE"]}]
        both = [(Watch(self, self.etcd, **request), Watch(self, self.ours, **request)) for request in watched]
        for _ in range(500):
            self.ask(*self.requests.next())
        middle = Revision(self.requests.revisions[len(self.requests.revisions) // 2])
        for request in watched[:]:
            watched.append({**request, "start_revision": middle})
            both.append((Watch(self, self.etcd, **watched[-1]),
                         Watch(self, self.ours, **with_ours(watched[-1], self.indexes))))
        for key in b"a", b"a/1":
            self.ask("kv/put", {"key": text(key)})
            self.ask("kv/deleterange", {"key": text(key)})
            self.ask("kv/put", {"key": text(key)})
        last = {text(b"a"): self.requests.revisions[-5]}  # when it was deleted
        for request, (theirs, ours) in zip(watched, both):
            about = f"MK_SEED={SEED}, {request}"
            self.assertEqual(same_form(theirs.created, request), same_form(ours.created, request), about)
            end = last.get(request["key"], self.requests.revisions[-1])
            expected = [event for events in theirs.events_until(end) for event in events]
            documents = same_form(ours.events_until(self.indexes[end]), request, self.revisions)
            self.assertEqual(expected, [event for events in documents for event in events], about)
            of = [{event["kv"]["mod_revision"] for event in events} for events in documents]
            self.assertEqual(len(set().union(*of)), len(of), about)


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
        """What a client that someone else wrote has printed. Debian's packages are for Debian's Python."""
        client = os.path.join(os.path.dirname(os.path.abspath(__file__)), "clients", program)
        if subprocess.run(["/usr/bin/python3", "-c", "import " + module], stderr=subprocess.DEVNULL, check=False).returncode:
            self.skipTest(f"there is no {module}: apt-get install {package}")
        done = subprocess.run(["/usr/bin/python3", client, *(str(node.http) for node in nodes)], capture_output=True,
                              timeout=60, text=True, check=False)
        self.assertEqual(done.returncode, 0, done.stderr)
        return json.loads(done.stdout)

    def test_patroni_elects_its_leader(self):
        self.assertEqual(self.run_client("patroni.dcs.etcd3", "patroni", "patroni_client.py", *self.cluster.nodes),
                         [True, False, True])

    def test_etcd3gw(self):
        self.assertEqual(self.run_client("etcd3gw", "python3-etcd3gw", "etcd3gw_client.py", self.cluster.nodes[1]), {
            "members": ["n1", "n2", "n3"], "get": "one", "create": [True, False], "replace": [True, False],
            "prefix": ["one", "three"], "lease": [60, 1, True, []], "lock": True, "delete": [True, False]})


if __name__ == "__main__":
    main()
