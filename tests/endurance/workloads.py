"""Clients and observers that check the cluster from outside.

No safety check depends on a clock, so a slow host cannot cause a false failure."""
import contextlib
import http.server
import itertools
import socket
import threading
import time

import journal
import web_service
from apps import ADDRESSES, BACKUPS, JOBS, RECEIVER, VIP
from etcd_grpc import EtcdClient
from growing_file import complete_lines
from grpc_client import GrpcError
from hosts import HTTP
from virtual_ip import SENDERS, ArpProber, checked

PREFIX = b"counters/"
ALL_COUNTERS = {"key": PREFIX, "range_end": b"counters0"}
VALUE_BYTES = 12 << 10  # large enough to cause a snapshot every few minutes
REQUEST_INTERVAL_S, REQUEST_TIMEOUT_S = 0.2, 3
UNAVAILABLE = 14


class Activity(threading.Thread):
    """Calls step() until it is stopped. An exception is kept in `failure` and fails the test."""

    interval_s = REQUEST_INTERVAL_S
    outage_warning = (
        None  # text by which `status` reports an outage of this service without failing
    )

    def __init__(self, name):
        super().__init__(name=name, daemon=True)
        self.stopping, self.failure = threading.Event(), None
        self.count, self.progress_time = 0, time.monotonic()

    def record_progress(self):
        self.count += 1
        self.progress_time = time.monotonic()

    def run(self):
        try:
            while not self.stopping.wait(self.interval_s):
                self.step()
        except Exception as error:  # reported by the main thread
            self.failure = error


class Revisions:
    """Checks that all observers assign the same revision to each write."""

    def __init__(self):
        self.known = {}

    def check(self, key, number, revision):
        known = self.known.setdefault((key, number), revision)
        assert (
            known == revision
        ), f"write {number} of {key} has the revisions {known} and {revision}"


class ChangeSequence:
    """Checks that a stream contains all writes of each counter, in the order of their revisions."""

    def __init__(self, revisions):
        self.revisions, self.latest, self.revision = revisions, {}, 0

    def append(self, key, number, revision):
        expected = self.latest.get(key, 0) + 1
        assert number == expected, f"received write {number} of {key} instead of write {expected}"
        assert (
            revision > self.revision
        ), f"received revision {revision} after revision {self.revision}"
        self.revisions.check(key, number, revision)
        self.latest[key], self.revision = number, revision


def encode_number(number):
    return (b"%d" % number).ljust(VALUE_BYTES)


class GrpcActivity(Activity):
    """Calls request() repeatedly, and connects to the next host after each transient error."""

    def __init__(self, name, administrator, first_host):
        super().__init__(name)
        self.token, self.client = administrator.token, None
        self.hosts = itertools.islice(itertools.cycle(administrator.hosts.nodes), first_host, None)

    def disconnect(self):
        if self.client:
            self.client.close()
        self.client = None

    def step(self):
        try:
            self.client = self.client or EtcdClient(
                HTTP, self.token, host=next(self.hosts).host, tls=True, timeout=REQUEST_TIMEOUT_S
            )
            self.client.metadata["hasleader"] = "true"
            self.request()
        except (OSError, GrpcError) as error:
            # Clients do not retry the other status codes, so a fault must not cause them.
            if isinstance(error, GrpcError) and error.code != UNAVAILABLE:
                raise
            self.disconnect()


class CounterWriter(GrpcActivity):
    """Increments a counter with a transaction that requires the last acknowledged value."""

    def __init__(self, administrator, index, revisions):
        super().__init__(f"gRPC writer {index + 1}", administrator, index)
        self.key, self.revisions, self.attempts = PREFIX + b"%d" % (index + 1), revisions, 0

    def request(self):
        number = self.count + 1
        self.attempts += 1
        response = self.client.call(
            "Txn",
            compare=[
                {"key": self.key, "target": "VERSION", "result": "EQUAL", "version": self.count}
            ],
            success=[{"request_put": {"key": self.key, "value": encode_number(number)}}],
            failure=[{"request_range": {"key": self.key}}],
        )
        revision = response["header"]["revision"]
        if not response.get("succeeded"):  # Only an earlier attempt of this write can be the cause.
            (stored,) = response["responses"][0]["response_range"].get("kvs", [{"version": 0}])
            assert (
                self.attempts > 1 and stored["version"] == number
            ), f"{self.key} has version {stored['version']} after {self.count} acknowledged writes"
            revision = stored["mod_revision"]
        self.revisions.check(self.key, number, revision)
        self.attempts = 0
        self.record_progress()


class Reader(GrpcActivity):
    """Checks that a read returns every write that was acknowledged before it started."""

    READS_PER_CONNECTION = 20

    def __init__(self, administrator, writers):
        super().__init__("gRPC reader", administrator, 0)
        self.writers = writers

    def request(self):
        acknowledged = {writer.key: writer.count for writer in self.writers}
        stored = {kv["key"]: kv for kv in self.client.call("Range", **ALL_COUNTERS).get("kvs", [])}
        for key, kv in stored.items():
            assert kv["value"] == encode_number(
                kv["version"]
            ), f"version {kv['version']} of {key} has a wrong value"
        for key, number in acknowledged.items():
            version = stored[key]["version"] if key in stored else 0
            assert (
                version >= number
            ), f"read version {version} of {key} after write {number} was acknowledged"
        self.record_progress()
        if self.count % self.READS_PER_CONNECTION == 0:
            self.disconnect()


class Watcher(GrpcActivity):
    """Watches the counters, and resumes after the last received revision."""

    def __init__(self, administrator, revisions):
        super().__init__("gRPC watch", administrator, 1)
        self.changes = ChangeSequence(revisions)

    def request(self):
        watch = self.client.open("Watch").send(
            create_request={**ALL_COUNTERS, "start_revision": self.changes.revision + 1}
        )
        # A node that has restarted can lack the revision, but the host that never restarts has it.
        while (
            not self.stopping.is_set()
            and (response := watch.receive())
            and not response.get("canceled")
        ):
            for kv in (event["kv"] for event in response.get("events", [])):
                self.changes.append(kv["key"], int(kv["value"]), kv["mod_revision"])
                self.record_progress()
        self.disconnect()


class Subscriber(Activity):
    """Receives the batches of subscriber.lua. A change can be repeated, but not skipped."""

    interval_s = 0

    def __init__(self, revisions):
        super().__init__("subscription")
        self.changes, self.repeated, self.lines = ChangeSequence(revisions), 0, []
        lines = self.lines

        class Handler(http.server.BaseHTTPRequestHandler):
            timeout = REQUEST_TIMEOUT_S

            def do_POST(self):
                size = int(self.headers.get("content-length", -1))
                with contextlib.suppress(OSError):  # The sender can fail at any time.
                    if size >= 0 and len(body := self.rfile.read(size)) == size:
                        lines.extend(body.splitlines())
                        self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n")

        self.server = http.server.HTTPServer(RECEIVER, Handler)

    def step(self):
        self.server.handle_request()
        for key, number, revision in map(bytes.split, self.lines):
            if int(number) <= self.changes.latest.get(key, 0):
                self.changes.revisions.check(key, int(number), int(revision))
                self.repeated += 1
            else:
                self.changes.append(key, int(number), int(revision))
                self.record_progress()
        self.lines.clear()


class JournalWriter(Activity):
    """Appends to a Lua state machine through the Unix sockets, with idempotent retries."""

    def __init__(self, hosts):
        super().__init__("journal writer")
        journal.load(hosts.wait_leader())
        self.writer = journal.Writer(hosts, "endurance", self.stopping)

    def step(self):
        reply = self.writer.write(self.count + 1)
        assert reply == self.count + 1, f"item {self.count + 1} returned {reply}"
        self.writer.acknowledged = reply
        self.record_progress()


class CronTrigger(Activity):
    """Requests manual runs of a job, because a schedule starts at most one run per minute."""

    interval_s = 2

    def __init__(self, administrator, job):
        super().__init__(f"cron trigger {job}")
        self.administrator, self.job = administrator, job

    def step(self):
        self.administrator.run("cron", "run", self.job)  # CronObserver checks the effect.


class Records:
    """Reads the lines that record.sh appends for each start of a program."""

    def __init__(self, directory, name, account):
        path = directory / "records" / name
        path.touch()
        path.chmod(0o666)
        self.path, self.account, self.seen = path, account, 0

    def read(self):
        """Checks the new starts, and yields the host and the remaining fields of each."""
        lines = complete_lines(self.path)[self.seen :]
        self.seen += len(lines)
        for lock, account, host, *fields in map(str.split, lines):
            assert (
                lock == "exclusive"
            ), f"started on {host} while another instance was running: {fields}"
            assert (
                account == self.account
            ), f"ran as {account} instead of {self.account} on {host}: {fields}"
            yield host, *fields


class CronObserver(Activity):
    """Checks the runs of a job."""

    interval_s = 0.5

    def __init__(self, directory, job):
        super().__init__(f"cron job {job}")
        self.outage_warning = f"job {job} is behind schedule"
        self.records, self.slots, self.fence = Records(directory, job, JOBS[job].account), set(), 0

    def step(self):
        for host, slot, fence in self.records.read():
            assert slot not in self.slots, f"{slot} ran again on {host}"
            assert (
                int(fence) > self.fence
            ), f"the run of {slot} has fencing token {fence} after {self.fence}"
            self.slots.add(slot)
            self.fence = int(fence)
            self.record_progress()


class BackupObserver(Activity):
    """Verifies each scheduled backup."""

    interval_s = 1

    def __init__(self, administrator, directory):
        super().__init__("backups")
        self.administrator, self.directory = administrator, directory / "records" / BACKUPS
        self.verified = set()

    def step(self):
        for path in set(self.directory.glob("*.backup")) - self.verified:
            checked(self.administrator.run("backup", "--verify", str(path)))
            self.verified.add(path)
            self.record_progress()


class ServiceObserver(Activity):
    """Checks that the units of the service group are on one host, and sends requests to the group's address."""

    def __init__(self, hosts, directory=None):
        """With a directory, the records of nginx are checked too."""
        super().__init__("service group")
        self.hosts, self.records, self.starts = (
            hosts,
            directory and Records(directory, "nginx", "root"),
            0,
        )

    def step(self):
        self.starts += len(list(self.records.read())) if self.records else 0
        # The group can move between two looks, so the first host must still have the mount afterward.
        mounted = [host for host in self.hosts.nodes if web_service.is_mounted(host)]
        assert len(mounted) < 2 or not web_service.is_mounted(
            mounted[0]
        ), f"{' and '.join(host.name for host in mounted)} had the mount at the same time"
        with contextlib.suppress(OSError), socket.create_connection(
            (web_service.ADDRESS, 80), 1
        ) as connection:
            connection.sendall(b"HEAD / HTTP/1.0\r\n\r\n")
            if connection.recv(1024).startswith(b"HTTP/1.1 200"):
                self.record_progress()


class AddressObserver(Activity):
    """Checks that no ARP request for a virtual address is answered by two hosts. Progress refers to bundled:vip."""

    interval_s = 0.02

    def __init__(self, hosts):
        super().__init__("virtual IP")
        self.prober, self.holder, self.moves = ArpProber(hosts, ADDRESSES.values()), None, 0

    def step(self):
        # This thread drives the prober itself, so that it can discard the requests that it has checked.
        self.prober.receive()
        for address, requests in self.prober.requests.items():
            if len(requests) == 2 * len(SENDERS):
                for _, responders in requests[: len(SENDERS)]:
                    self.check(address, responders)
                del requests[: len(SENDERS)]
        self.prober.send_requests()

    def check(self, address, responders):
        assert (
            len(responders) <= 1
        ), f"{' and '.join(sorted(responders))} held {address} at the same time"
        if address == VIP and responders:
            (holder,) = responders
            self.moves += self.holder not in (None, holder)
            self.holder = holder
            self.record_progress()
