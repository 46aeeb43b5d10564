#!/usr/bin/env python3
# Packages: etcd-server
"""Measures the cost of commit hooks and watches, and the latency from a write to its hook.

Each case runs a script on all nodes of a three-node cluster. The load alternates between that
cluster and one without scripts, and the results are medians of the per-pair ratios.

    ./do bench hooks [--pairs 9] [--seconds 1] [--only CASE...]"""
import argparse
import contextlib
import http.client
import os
import pathlib
import select
import shutil
import statistics
import subprocess
import sys
import tempfile
import time

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
from compare import VALUE, Client, ProductionCluster, Etcd, run_load, wait_until  # noqa: E402
from etcd_grpc import EtcdClient  # noqa: E402

# Each script counts the events that it receives. The route appears after all hooks and watches.
PROLOGUE = 'local mk, events = require "moonkeeper", 0\n'
EPILOGUE = '\nmk.http.route("GET", "/count", function() return { body = tostring(events) } end)'
COUNT_SETS = (
    'function(ev) if ev.machine == "kv" and ev.cmd == "set" then events = events + 1 end end'
)
# {case: (description, whether the script receives the writes, source)}
CASES = {
    "none": ("No hook (control)", False, ""),
    "watches": (
        "1,000 unrelated watches",
        False,
        """
        for i = 1, 1000 do
          local watch = mk.kv.watch("other/" .. i)
          mk.task.spawn(function() for _ in watch do events = events + 1 end end)
        end""",
    ),
    "filtered": (
        "Hook whose filter does not match",
        False,
        f'mk.on("commit", {COUNT_SETS}, {{ machine = "kv", cmd = "delete" }})',
    ),
    "every": ("Hook for every commit", True, f'mk.on("commit", {COUNT_SETS})'),
    "fields": (
        "Hook for every commit, two fields",
        True,
        f'mk.on("commit", {COUNT_SETS}, {{ fields = {{ "machine", "cmd" }} }})',
    ),
    # After a gap, this script misses writes, and the benchmark fails.
    "watch": (
        "Watch of every key",
        True,
        'mk.task.spawn(function() for _ in mk.kv.watch "" do events = events + 1 end end)',
    ),
    # follow hides gaps, so this script reports a log index, which grows with each write.
    "follow": (
        "follow of every key",
        True,
        'mk.task.spawn(mk.kv.follow, "", function(_, _, version) events = math.max(events, version or 0) end)',
    ),
}
# {case: highest acceptable CPU time per write, as a multiple of that without scripts}
CPU_TARGETS = {"every": 1.7, "watch": 3, "follow": 3}
LATENCY_SCRIPT = """
mk.http.route("GET", "/commits", function()
  return { body = function(send)
    local _ <close> = mk.on("commit", function(ev) send(ev.args.key .. "\\n") end, { machine = "kv", cmd = "set" })
    send "ready\\n"
    mk.task.event():wait()
  end }
end)"""
LATENCY_WRITES = 200
AUDIT_CLIENTS, AUDIT_SYNC_US = 32, 5000
SOURCE = pathlib.Path(__file__).resolve().parents[2]


@contextlib.contextmanager
def cluster_with(binary, source, wrapper=()):
    directory = tempfile.mkdtemp(prefix="moonkeeper-")
    path = os.path.join(directory, "bench.lua")
    with open(path, "w", encoding="utf-8") as f:
        f.write(PROLOGUE + source + EPILOGUE)
    cluster = ProductionCluster(binary, directory=directory, apps=f'{{ script = "{path}" }}')
    cluster.wrapper = wrapper
    with cluster:
        wait_until(
            lambda: all(x.http_request("GET", "/count")[0] == 200 for x in cluster.nodes),
            60,
            "the script",
        )
        yield cluster


def count_events(cluster):
    """Returns the number of events that the slowest node's script has received."""
    return min(int(x.http_request("GET", "/count")[1]) for x in cluster.nodes)


def cpu_seconds(cluster):
    return sum(node.cpu_seconds() for node in cluster.nodes)


def measure_load(cluster, seconds, receives_writes=False):
    """Returns the writes per second and the CPU time of all nodes per write in microseconds. Both
    include the time that a lagging hook needs to catch up."""
    endpoint = f"127.0.0.1:{cluster.wait_settled().client}"
    events, cpu_before = receives_writes and count_events(cluster), cpu_seconds(cluster)
    load = run_load(os.path.dirname(cluster.binary), endpoint, 16, 64, seconds)
    load_end = time.monotonic()
    if receives_writes:
        wait_until(
            lambda: count_events(cluster) >= events + load["ops"],
            60,
            "the hooks to see every write",
        )
    elapsed = load["ops"] / load["ops_per_s"] + time.monotonic() - load_end
    return load["ops"] / elapsed, (cpu_seconds(cluster) - cpu_before) / load["ops"] * 1e6


def alternate(pairs, first, second):
    """Returns a list of (first(), second()). The order alternates to cancel any advantage."""
    results = []
    for i in range(pairs):
        if i % 2 == 0:
            first_result = first()
            second_result = second()
        else:
            second_result = second()
            first_result = first()
        results.append((first_result, second_result))
    return results


def report_throughput(options, case):
    description, receives_writes, source = CASES[case]
    with cluster_with(options.binary, source) as scripted, ProductionCluster(
        options.binary
    ) as plain:
        results = alternate(
            options.pairs,
            lambda: measure_load(scripted, options.seconds, receives_writes),
            lambda: measure_load(plain, options.seconds),
        )
    ratios = [a[0] / b[0] for a, b in results]
    cpu, plain_cpu = (statistics.median(pair[side][1] for pair in results) for side in (0, 1))
    cpu_ratio = statistics.median(a[1] / b[1] for a, b in results)
    target = f" (target: at most {CPU_TARGETS[case]})" if case in CPU_TARGETS else ""
    print(
        f"{description:34}throughput {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}) "
        f"of {statistics.median(b[0] for _, b in results):.0f}/s; "
        f"CPU per write {cpu:.1f} µs, without scripts {plain_cpu:.1f} µs, "
        f"ratio {cpu_ratio:.2f}{target}",
        flush=True,
    )


def measure_audit(cluster, seconds, has_hook):
    """Returns the writes per second, including the time until each is in the audit file of every node."""
    paths = [pathlib.Path(x.data, "files", "audit.log") for x in cluster.nodes if has_hook]
    load = run_load(
        os.path.dirname(cluster.binary),
        f"127.0.0.1:{cluster.wait_settled().client}",
        AUDIT_CLIENTS,
        1,
        seconds,
    )
    load_end = time.time()
    wait_until(
        lambda: all(x.read_bytes().count(b"\n") >= load["ops"] for x in paths),
        600,
        "the audit files",
    )
    end = max([load_end, *(x.stat().st_mtime for x in paths)])
    for path in paths:
        path.rename(path.with_suffix(".old"))
    return load["ops"] / (load["ops"] / load["ops_per_s"] + end - load_end)


def report_audit(options):
    source = (SOURCE / "lua/examples/audit/audit.lua").read_text()
    with tempfile.TemporaryDirectory() as directory:
        wrapper = [os.path.join(directory, "delay_syncs"), str(AUDIT_SYNC_US)]
        subprocess.run(
            ["cc", "-D_GNU_SOURCE", "-o", wrapper[0], SOURCE / "tests/lib/delay_syncs.c"],
            check=True,
        )
        with (
            cluster_with(options.binary, source, wrapper) as audited,
            cluster_with(options.binary, "", wrapper) as plain,
        ):
            results = alternate(
                options.pairs,
                lambda: measure_audit(audited, options.seconds, True),
                lambda: measure_audit(plain, options.seconds, False),
            )
    ratios = [a / b for a, b in results]
    print(
        f"{'Audit hook, slow syncs':34}throughput {statistics.median(ratios):.2f} "
        f"({min(ratios):.2f} to {max(ratios):.2f}) of {statistics.median(b for _, b in results):.0f}/s",
        flush=True,
    )


def time_notifications(start_write, stream_socket, finish):
    """Returns the median time in microseconds from start_write() until the socket is readable.
    finish(write) must consume the notification and the reply."""
    samples = []
    for _ in range(LATENCY_WRITES):
        start = time.perf_counter()
        write = start_write()
        assert select.select([stream_socket], [], [], 10)[0], "no notification"
        samples.append((time.perf_counter() - start) * 1e6)
        finish(write)
    return statistics.median(samples)


def measure_hook_latency(cluster):
    leader = cluster.wait_settled()
    with (
        contextlib.closing(Client(f"127.0.0.1:{leader.client}")) as writer,
        contextlib.closing(
            http.client.HTTPConnection("127.0.0.1", leader.http, timeout=10)
        ) as connection,
    ):
        connection.request("GET", "/commits")
        stream_socket, stream = connection.sock, connection.getresponse()
        assert stream.readline() == b"ready\n"

        def finish(request):
            assert stream.readline() == b"probe\n"
            writer.wait(request)

        return time_notifications(
            lambda: writer.send("propose", "kv", "set", {"key": "probe", "value": VALUE}),
            stream_socket,
            finish,
        )


def measure_etcd_latency(etcd):
    port = etcd.clients[wait_until(lambda: {etcd.leader()} - {None}, 20, "etcd's leader").pop()]
    with contextlib.closing(EtcdClient(port)) as writer, contextlib.closing(
        EtcdClient(port)
    ) as watcher:
        watch = watcher.open("Watch").send(create_request={"key": b"probe"})
        assert watch.receive()["created"]

        def finish(put):
            assert watch.receive()["events"]
            put.receive()

        return time_notifications(
            lambda: writer.open("Put").send(end=True, key=b"probe", value=VALUE),
            watcher.channel.socket,
            finish,
        )


def report_latency(options):
    if not shutil.which("etcd"):
        print("Latency from write to hook: skipped; install etcd-server")
        return
    with cluster_with(options.binary, LATENCY_SCRIPT) as cluster, Etcd() as etcd:
        results = alternate(
            options.pairs, lambda: measure_hook_latency(cluster), lambda: measure_etcd_latency(etcd)
        )
    ours, theirs = (statistics.median(column) for column in zip(*results))
    print(
        f"{'Latency from write to hook':34}{ours:.0f} µs, etcd watch {theirs:.0f} µs; "
        f"ratio {statistics.median(a / b for a, b in results):.2f}"
    )


def main():
    names = [*CASES, "audit", "latency"]
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("binary")
    parser.add_argument("--pairs", type=int, default=9)
    parser.add_argument("--seconds", type=float, default=1, help="duration of each run")
    parser.add_argument("--only", nargs="+", choices=names, default=names)
    options = parser.parse_args()
    for name in options.only:
        if name in CASES:
            report_throughput(options, name)
        elif name == "audit":
            report_audit(options)
        else:
            report_latency(options)


if __name__ == "__main__":
    main()
