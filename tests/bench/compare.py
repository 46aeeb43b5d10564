#!/usr/bin/env python3
"""Compares moonkeeper with etcd and Redis: throughput, latency, failover, memory and startup.

Each system runs three nodes on loopback with data on the same disk, fsync enabled, 256-byte
values and default settings unless noted. The load generators are h2load (gRPC Put) for etcd,
bench_load (one thread) for moonkeeper and bench_redis_load for Redis. Measurements alternate
between two running clusters so that changes in host speed affect both. Results are medians,
and ratios are medians of the per-pair ratios. See README.md for their interpretation.

    tests/bench/compare.py --build build [--quick] [--json]"""
import argparse
import base64
import http.client
import json
import os
import re
import shutil
import signal
import socket
import ssl
import statistics
import struct
import subprocess
import sys
import tempfile
import time

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import ProductionCluster, free_ports, wait_until  # noqa: E402
from msgpack_rpc import Client, RpcError  # noqa: E402

VALUE = b"v" * 256
UNVERIFIED_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
UNVERIFIED_TLS.check_hostname, UNVERIFIED_TLS.verify_mode = False, ssl.CERT_NONE


def our_cluster(build):
    return ProductionCluster(os.path.join(build, "moonkeeper"))


def report(text):
    print(text, file=sys.stderr, flush=True)


def private_kib(pid):
    total = 0
    with open(f"/proc/{pid}/smaps_rollup") as f:
        for line in f:
            if line.startswith(("Private_Clean", "Private_Dirty")):
                total += int(line.split()[1])
    return total


class Etcd:
    """Three etcd processes. election: None for the defaults, or (heartbeat_ms, election_ms)."""

    def __init__(self, election=None, addresses=("127.0.0.1",) * 3, tls=False):
        self.directory = tempfile.mkdtemp(prefix="etcd-")
        ports = free_ports(6)
        self.addresses, self.clients, self.tls = addresses, ports[:3], tls
        urls = [
            f"{'https' if tls else 'http'}://{addresses[i % 3]}:{port}"
            for i, port in enumerate(ports)
        ]
        self.urls, peers = urls[:3], urls[3:]
        joined = ",".join(f"e{i}={url}" for i, url in enumerate(peers))
        tls_flags = self.create_certificate() if tls else []
        self.commands = []
        for i in range(3):
            command = [
                "etcd",
                "--name",
                f"e{i}",
                "--data-dir",
                f"{self.directory}/e{i}",
                "--listen-client-urls",
                self.urls[i],
                "--advertise-client-urls",
                self.urls[i],
                "--listen-peer-urls",
                peers[i],
                "--initial-advertise-peer-urls",
                peers[i],
                "--initial-cluster",
                joined,
                "--initial-cluster-state",
                "new",
                "--log-level",
                "error",
            ]
            command += tls_flags
            if election:
                command += [
                    "--heartbeat-interval",
                    str(election[0]),
                    "--election-timeout",
                    str(election[1]),
                ]
            self.commands.append(command)
        self.processes = [None] * 3

    def create_certificate(self):
        """Returns the flags for TLS. --auto-tls would use P-521, whose handshakes are very slow."""
        certificate, key = f"{self.directory}/certificate.pem", f"{self.directory}/key.pem"
        subprocess.run(
            [
                "openssl",
                "req",
                "-x509",
                "-newkey",
                "ec",
                "-pkeyopt",
                "ec_paramgen_curve:P-256",
                "-nodes",
                "-subj",
                "/CN=etcd",
                "-addext",
                "subjectAltName=" + ",".join(f"IP:{a}" for a in self.addresses),
                "-out",
                certificate,
                "-keyout",
                key,
            ],
            capture_output=True,
            check=True,
        )
        return [
            "--cert-file",
            certificate,
            "--key-file",
            key,
            "--peer-cert-file",
            certificate,
            "--peer-key-file",
            key,
            "--peer-trusted-ca-file",
            certificate,
            "--peer-client-cert-auth",
        ]

    def start(self, i):
        self.processes[i] = subprocess.Popen(
            self.commands[i], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )

    def __enter__(self):
        for i in range(3):
            self.start(i)
        return self

    def __exit__(self, *_):
        for p in self.processes:
            p.kill()
            p.wait()
        shutil.rmtree(self.directory, ignore_errors=True)

    def post(self, i, path, body, timeout=2.0):
        """Sends a request to the JSON gateway. Returns the response, or None on failure."""
        if self.tls:
            c = http.client.HTTPSConnection(
                self.addresses[i], self.clients[i], timeout=timeout, context=UNVERIFIED_TLS
            )
        else:
            c = http.client.HTTPConnection(self.addresses[i], self.clients[i], timeout=timeout)
        try:
            c.request("POST", path, json.dumps(body))
            r = c.getresponse()
            data = r.read()
            return json.loads(data) if r.status == 200 else None
        except (OSError, http.client.HTTPException, ValueError):
            return None
        finally:
            c.close()

    def put(self, i, timeout=2.0):
        return self.post(
            i,
            "/v3/kv/put",
            {"key": base64.b64encode(b"probe").decode(), "value": base64.b64encode(VALUE).decode()},
            timeout,
        )

    def leader(self):
        for i in range(3):
            if self.processes[i] is None or self.processes[i].poll() is not None:
                continue
            s = self.post(i, "/v3/maintenance/status", {})
            if s and s.get("leader") and s["leader"] == s["header"]["member_id"]:
                return i
        return None

    def wait_leader(self):
        return wait_until(
            lambda: (i,) if (i := self.leader()) is not None else None, 20, "etcd's leader"
        )[0]

    def load(self, clients, streams, seconds):
        """Returns committed writes per second and the mean latency in microseconds."""
        i = self.wait_leader()
        key = b"bench/000001"
        message = b"\x0a" + bytes([len(key)]) + key + b"\x12" + b"\x80\x02" + VALUE
        path = os.path.join(self.directory, "put.bin")
        with open(path, "wb") as f:
            f.write(b"\0" + struct.pack(">I", len(message)) + message)
        before = self.revision(i)
        out = subprocess.run(
            [
                "h2load",
                "-D",
                str(seconds),
                "-c",
                str(clients),
                "-m",
                str(streams),
                "-t",
                "1",
                "-d",
                path,
                "-H",
                "content-type: application/grpc",
                "-H",
                "te: trailers",
                f"{self.urls[i]}/etcdserverpb.KV/Put",
            ],
            capture_output=True,
            text=True,
            check=True,
            timeout=seconds + 30,
        ).stdout
        written = self.revision(i) - before
        ops = written / seconds
        mean = re.search(r"time for request:\s+(\S+)\s+(\S+)\s+(\S+)", out).group(3)
        return ops, micros(mean)

    def revision(self, i):
        return int(self.post(i, "/v3/maintenance/status", {})["header"]["revision"])


class Redis:
    """A primary and two replicas that fsync every write. The guarantee is weaker than
    moonkeeper's: WAIT counts replicas that received a write, not those that persisted it, and
    unreplicated writes are lost when the primary fails."""

    def __init__(self):
        self.directory = tempfile.mkdtemp(prefix="redis-")
        self.ports = free_ports(3)

    def __enter__(self):
        self.processes = []
        for i, port in enumerate(self.ports):
            data = os.path.join(self.directory, str(i))
            os.mkdir(data)
            command = [
                "redis-server",
                "--port",
                str(port),
                "--bind",
                "127.0.0.1",
                "--dir",
                data,
                "--save",
                "",
                "--appendonly",
                "yes",
                "--appendfsync",
                "always",
                "--repl-diskless-sync-delay",
                "0",
            ]
            if i > 0:
                command += ["--replicaof", "127.0.0.1", str(self.ports[0])]
            self.processes.append(
                subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            )
        wait_until(lambda: self.replicas() == 2, 20, "Redis' replicas")
        return self

    def __exit__(self, *_):
        for p in self.processes:
            p.kill()
            p.wait()
        shutil.rmtree(self.directory, ignore_errors=True)

    def replicas(self):
        """Returns the number of online replicas."""
        try:
            with socket.create_connection(("127.0.0.1", self.ports[0]), 1.0) as s:
                s.sendall(b"INFO replication\r\n")
                return s.recv(65536).count(b"state=online")
        except OSError:
            return 0

    def load(self, build, connections, depth, seconds):
        return bench(
            build,
            "redis_load",
            port=self.ports[0],
            connections=connections,
            depth=depth,
            seconds=seconds,
        )["ops_per_s"]


def micros(text):
    number, unit = re.match(r"([0-9.]+)(\w+)", text).groups()
    return float(number) * {"us": 1, "ms": 1e3, "s": 1e6}[unit]


def bench(build, name, **options):
    """Runs the benchmark tests/bench/NAME.c and returns its JSON result."""
    command = [os.path.join(build, "tests/bench", "bench_" + name)]
    for key, value in options.items():
        command += ["--" + key.replace("_", "-"), str(value)]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout)


def run_load(build, endpoint, connections, depth, seconds):
    result = bench(
        build,
        "load",
        endpoint=endpoint,
        connections=connections,
        depth=depth,
        seconds=seconds,
        value_bytes=256,
    )
    if result["errors"]:
        report(f"  {result['errors']} errors: {result['first_error']}")
    return result


def wait_for_write(node, seconds=20):
    """Waits until a write through the node succeeds and returns the completion time."""

    def attempt():
        try:
            client = Client(f"127.0.0.1:{node.client}", 1.0)
            client.call("propose", "kv", "set", {"key": "probe", "value": VALUE})
            client.close()
            return time.monotonic()
        except (OSError, RpcError):
            return None

    return wait_until(attempt, seconds, "a write")


def pairs(rounds, ours, theirs):
    """Measures both systems alternately. Returns their medians and the median ratio."""
    measured = []
    for i in range(rounds):
        # Alternate the order to cancel any advantage of running second.
        if i % 2 == 0:
            a, b = ours(), theirs()
        else:
            b, a = theirs(), ours()
        measured.append((a, b))
        report(f"  pair {i + 1}: {a:.0f} vs. {b:.0f}, ratio {a / b:.2f}")
    median = statistics.median
    return (
        median(a for a, _ in measured),
        median(b for _, b in measured),
        median(a / b for a, b in measured),
    )


def best_shape(shapes, load):
    """Returns the load configuration with the highest throughput."""
    return max(shapes, key=load)


def throughput(build, rounds, seconds):
    r = {}
    with our_cluster(build) as c:
        leader = c.wait_leader()
        wait_for_write(leader)
        endpoint = f"127.0.0.1:{leader.client}"
        our_shape = best_shape(
            [(16, 64), (16, 256), (32, 256)],
            lambda shape: run_load(build, endpoint, *shape, seconds)["ops_per_s"],
        )

        def our_ops():
            return run_load(build, endpoint, *our_shape, seconds)["ops_per_s"]

        def our_us():
            return run_load(build, endpoint, 1, 1, seconds)["mean_us"]

        with Etcd() as e:
            etcd_shape = best_shape(
                [(100, 10), (100, 40), (200, 40)], lambda shape: e.load(*shape, seconds)[0]
            )
            report(f"  connections x pipeline depth: {our_shape} vs. {etcd_shape}")
            ops, etcd_ops, ratio = pairs(rounds, our_ops, lambda: e.load(*etcd_shape, seconds)[0])
            r.update(
                throughput_ratio=round(ratio, 2),
                ops_per_s=round(ops),
                etcd_ops_per_s=round(etcd_ops),
            )
            us, etcd_us, ratio = pairs(rounds, our_us, lambda: e.load(1, 1, seconds)[1])
            r.update(
                latency_ratio=round(ratio, 3), latency_us=round(us), etcd_latency_us=round(etcd_us)
            )
        report("  latency vs. a baseline that only sends, writes, syncs and acknowledges")
        _, floor_us, ratio = pairs(
            rounds,
            our_us,
            lambda: bench(build, "floor", seconds=seconds, dir=c.directory)["mean_us"],
        )
        r.update(latency_floor_ratio=round(ratio, 3), floor_latency_us=round(floor_us))
        report("  throughput vs. Redis")
        with Redis() as redis:
            _, redis_ops, ratio = pairs(
                rounds, our_ops, lambda: redis.load(build, 32, 256, seconds)
            )
            r.update(redis_ratio=round(ratio, 2), redis_ops_per_s=round(redis_ops))
    return r


def first_write(clients, start_time):
    """Sends one write per connection. Returns the milliseconds until the first succeeds."""
    pending = {}
    for c in clients:
        pending[c] = c.send(
            "propose", "kv", "set", {"key": "probe", "value": VALUE}, {"timeout_ms": 10000}
        )
    while True:
        for c, msgid in pending.items():
            try:
                c.wait(msgid, 0.0005)
                return (time.monotonic() - start_time) * 1000
            except TimeoutError:
                continue
            except BlockingIOError:
                continue


def fill(node, megabytes):
    """Fills the store with 16 KiB values."""
    wait_for_write(node)
    node.set_quota((2 * megabytes + 64) << 20)
    client = Client(f"127.0.0.1:{node.client}", 60.0)
    waiting = []
    for i in range(megabytes * 64):
        waiting.append(
            client.send("propose", "kv", "set", {"key": f"fill/{i}", "value": b"v" * 16384})
        )
        if len(waiting) == 64:
            client.wait(waiting.pop(0), 60.0)
    for msgid in waiting:
        client.wait(msgid, 60.0)
    client.close()


def our_failover(build, trials, host=False, megabytes=0):
    """Median ms from SIGKILL of the leader to the next accepted write, through a follower."""
    times = []
    with our_cluster(build) as c:
        fill(c.wait_leader(), megabytes)
        for _ in range(trials):
            leader = c.wait_leader()
            others = [x for x in c.nodes if x is not leader]
            for x in c.nodes:
                wait_for_write(x)
            clients = [Client(f"127.0.0.1:{x.client}") for x in others]
            start_time = time.monotonic()
            leader.kill(guardian=host)
            times.append(first_write(clients, start_time))
            for client in clients:
                client.close()
            if host:
                leader.start()
            wait_until(
                lambda: (leader.status() or {}).get("leader"), 20, "the killed node to rejoin"
            )
    return statistics.median(times), times


def etcd_failover(trials, election):
    times = []
    with Etcd(election) as e:
        for _ in range(trials):
            i = e.wait_leader()
            others = [j for j in range(3) if j != i]
            for j in range(3):
                wait_until(lambda: e.put(j), 20, "a write")
            start_time = time.monotonic()
            e.processes[i].kill()
            turn = 0
            while not e.put(others[turn % 2], timeout=0.05):
                turn += 1
            times.append((time.monotonic() - start_time) * 1000)
            e.processes[i].wait()
            e.start(i)
            wait_until(lambda: e.put(i), 20, "the killed node to rejoin")
    return statistics.median(times)


def idle_memory(build):
    with our_cluster(build) as c:
        c.wait_leader()
        for x in c.nodes:
            wait_for_write(x)
        time.sleep(5)  # Let the nodes become idle.
        ours = max(x.private_kib() for x in c.nodes) / 1024
    with Etcd() as e:
        for i in range(3):
            wait_until(lambda: e.put(i), 20, "a write")
        time.sleep(5)
        theirs = max(private_kib(p.pid) for p in e.processes) / 1024
    return ours, theirs


def cold_start(build, trials):
    times = []
    for _ in range(trials):
        start_time = time.monotonic()
        with our_cluster(build) as c:
            times.append((wait_for_write(c.nodes[0]) - start_time) * 1000)
    return statistics.median(times)


def main():
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--build", default="build")
    p.add_argument("--quick", action="store_true", help="fewer and shorter rounds")
    p.add_argument("--json", action="store_true", help="print the results as one JSON line")
    p.add_argument("--only", help="throughput, failover, memory or start")
    args = p.parse_args()
    rounds, seconds, trials = (4, 2, 5) if args.quick else (12, 3, 30)
    wanted = lambda part: args.only in (None, part)  # noqa: E731
    r = {}
    if wanted("throughput"):
        report("throughput at saturation, latency at one client")
        r.update(throughput(args.build, rounds, seconds))
    if wanted("failover"):
        report("failover: SIGKILL of the leader to the next accepted write")
        median, times = our_failover(args.build, trials)
        r["failover_ms_median"] = round(median, 1)
        r["failover_ms_max"] = round(max(times), 1)
        r["failover_250mb_ms_median"] = round(our_failover(args.build, trials, megabytes=250)[0], 1)
        r["host_failover_ms_median"] = round(our_failover(args.build, trials, host=True)[0], 1)
        r["etcd_failover_ms_median"] = round(etcd_failover(min(trials, 10), None), 1)
        r["etcd_tuned_failover_ms_median"] = round(etcd_failover(min(trials, 10), (10, 100)), 1)
    if wanted("memory"):
        report("private memory when idle")
        ours, theirs = idle_memory(args.build)
        r["idle_rss_mb"], r["etcd_idle_rss_mb"] = round(ours, 2), round(theirs, 2)
    if wanted("start"):
        report("cold start to the first accepted write")
        r["cold_start_ms"] = round(cold_start(args.build, 5), 1)
    for key, value in r.items():
        report(f"  {key:32} {value}")
    if args.json:
        print(json.dumps(r))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    main()
