"""A gRPC client that keeps many etcd leases alive, and checks when they expire."""
import contextlib
import time

from grpc_client import GrpcError
from workloads import GrpcActivity

COUNT, TTL_S, RENEWAL_S = 1000, 20, 5
GRANTS_PER_STEP = 100
STEPS_PER_ABANDONMENT = 10
EXPIRATION_S = 60  # A renewal that a fault has delayed can still extend an abandoned lease.
ROUNDING_S = 0.01  # Cluster time has a resolution of one millisecond.
PREFIX = b"abandoned/"
ALL_ABANDONED = {"key": PREFIX, "range_end": b"abandoned0"}
NOT_FOUND = 5


class QuorumClock:
    """A clock that stops while the cluster is known to have no quorum. Cluster time never advances faster."""

    def __init__(self):
        self.state = 0, None  # seconds skipped, and the reading while stopped; replaced atomically

    def now(self):
        skipped_s, reading = self.state
        return reading or time.monotonic() - skipped_s

    @contextlib.contextmanager
    def stopped(self):
        reading = self.now()
        self.state = 0, reading
        yield
        self.state = time.monotonic() - reading, None


class LeaseKeeper(GrpcActivity):
    """Renews its leases over one stream, like the Go client, and regularly abandons and replaces one.

    A lease must last for TTL_S after its last acknowledged renewal was sent. Its end is noticed only later, so a slow
    host cannot make it appear early."""

    interval_s = 0.5

    def __init__(self, administrator, clock):
        super().__init__("etcd leases", administrator, 2)
        self.clock, self.stream = clock, None
        self.held = {}  # send time of the last acknowledged renewal by lease ID, oldest first
        self.abandoned = {}  # (that send time, self.count at the abandonment) by key
        self.renewals = self.expired = self.lapsed = 0

    def disconnect(self):
        super().disconnect()
        self.stream = None

    def request(self):
        self.renew()
        if len(self.held) == COUNT and self.count % STEPS_PER_ABANDONMENT == 0:
            self.abandon(next(iter(self.held)))
        self.grant(min(COUNT - len(self.held), GRANTS_PER_STEP))
        self.check_abandoned()
        self.record_progress()

    def check_end(self, name, send_time):
        age_s = self.clock.now() - send_time
        assert (
            age_s > TTL_S - ROUNDING_S
        ), f"{name} ended at most {age_s:.3f} s after a renewal for {TTL_S} s"

    def grant(self, count):
        """Sends the requests together, so that slow commits do not hold up the renewals."""
        send_time = self.clock.now()
        for call in [
            self.client.open("LeaseGrant").send(end=True, TTL=TTL_S) for _ in range(count)
        ]:
            self.held[call.receive()["ID"]] = send_time

    def renew(self):
        self.stream = self.stream or self.client.open("LeaseKeepAlive")
        send_time = self.clock.now()
        ids = [
            lease
            for lease, previous_time in self.held.items()
            if send_time - previous_time > RENEWAL_S
        ]
        for lease in ids:
            self.stream.send(ID=lease)
        for lease in ids:
            response = self.stream.receive()
            assert (
                response and response["ID"] == lease
            ), f"the renewal of lease {lease} returned {response}"
            previous_time = self.held.pop(lease)
            if "TTL" in response:
                assert response["TTL"] == TTL_S, f"the renewal of lease {lease} returned {response}"
                self.held[lease] = send_time
                self.renewals += 1
            else:
                self.check_end(f"lease {lease}", previous_time)
                self.lapsed += 1

    def abandon(self, lease):
        """Attaches a key that shows whether the lease exists, and stops renewing the lease."""
        key = PREFIX + b"%d" % lease
        try:
            self.client.call("Put", key=key, lease=lease)
        except GrpcError as error:
            if error.code != NOT_FOUND:
                raise
        else:  # Otherwise, the next renewal checks the end of the lease.
            self.abandoned[key] = self.held.pop(lease), self.count

    def check_abandoned(self):
        """Measures the wait for an expiration in successful steps, so that outages do not count."""
        stored = {kv["key"] for kv in self.client.call("Range", **ALL_ABANDONED).get("kvs", [])}
        for key, (send_time, count) in list(self.abandoned.items()):
            if key in stored:
                assert (
                    self.count - count
                ) * self.interval_s < EXPIRATION_S, f"{key} has not expired"
            else:
                self.check_end(f"the lease of {key}", send_time)
                del self.abandoned[key]
                self.expired += 1
