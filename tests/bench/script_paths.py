#!/usr/bin/env python3
# Packages: curl etcd-server nghttp2-client tarantool
"""Measures the CPU time of the paths that scripts take, each against a peer or a small case in the same run."""
import argparse
import contextlib
import functools
import http.server
import os
import pathlib
import resource
import ssl
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import unittest.mock

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
import etcd_api  # noqa: E402
from compare import free_ports, wait_until  # noqa: E402
from hooks import alternate, cluster_with  # noqa: E402
from self_signed import make_certificate  # noqa: E402

LIST_MACHINE = """return { name = "list", version = 1, apply = {
  fill = function(st, a)
    st[a.name] = st[a.name] or {}
    for i = a.from, a.to do st[a.name][i] = i end
    return true
  end,
  %s } }"""
# Each operation leaves the list `t` with its length `n`.
APPEND = "table.insert(t, 0) t[n + 1] = nil"
TABLE_OPERATIONS = {
    "t[k] = t[k]": "t[n // 2] = t[n // 2] + 1",
    "#t": "return #t",
    "table.insert(t, v)": APPEND,
    "table.remove(t)": "t[n] = table.remove(t)",
    "First key of pairs(t)": "for key in pairs(t) do return key end",
    "mk.range, 10 keys": "for _ in mk.range(t, n - 9) do end",
    "table.insert(t, 1, v)": "table.insert(t, 1, 0) t[n + 1] = nil",
    "table.remove(t, 1)": "t[n] = table.remove(t, 1)",
    "pairs(t)": "for _ in pairs(t) do end",
    "table.concat(t)": "table.concat(t)",
    "table.sort(t)": "table.sort(t)",
    "mk.copy(t)": "mk.copy(t)",
}
HTTPS_REQUESTS = 3000
HTTPS_CONNECTIONS = 100
SYSTEM_CERTIFICATES = pathlib.Path("/etc/ssl/certs/ca-certificates.crt")
TRANSFERS = 500  # by each of 32 callers
BANK_MACHINE = """return { name = "bank", version = 1, apply = {
  open = function(st, count)
    st.accounts = {}
    for id = 1, count do st.accounts[id] = { owner = "user" .. id, balance = 1000000 } end
    return true
  end,
  transfer = function(st, a)
    local from, to = st.accounts[a.from], st.accounts[a.to]
    local balance = from.balance
    if balance < a.amount then return false end
    from.balance = balance - a.amount
    to.balance = to.balance + a.amount
    return true
  end } }"""
TARANTOOL_BANK = """
box.cfg { listen = arg[1], replication = arg[2], wal_mode = "fsync", log = "log" }
box.once("bank", function()
  box.schema.user.grant("guest", "super")
  box.schema.space.create("accounts"):create_index("id")
  box.atomic(function()
    for id = 1, 1000 do box.space.accounts:insert { id, 1000000, "user" .. id } end
  end)
end)
function transfer(a)
  local accounts = box.space.accounts
  if accounts:get(a.from)[2] < a.amount then return false end
  box.begin()
  accounts:update(a.from, { { "-", 2, a.amount } })
  accounts:update(a.to, { { "+", 2, a.amount } })
  box.commit()
  return true
end
print "ready"
io.flush()"""
TARANTOOL_CLIENT = """
local fiber, bank = require "fiber", require("net.box").connect "127.0.0.1:%d"
local callers = {}
for i = 1, 32 do
  callers[i] = fiber.new(function()
    for _ = 1, %d do
      assert(bank:call("transfer", { { from = math.random(1000), to = math.random(1000), amount = 1 } }))
    end
  end)
  callers[i]:set_joinable(true)
end
for _, caller in ipairs(callers) do assert(caller:join()) end
-- The work of the replicas counts too.
for id = 2, 3 do
  while bank:eval("return box.info.replication[...].downstream.vclock[1] < box.info.lsn", { id }) do
    fiber.sleep(0.01)
  end
end
os.exit()"""
SINGLETONS = 'for i = 1, 1000 do mk.singleton("s" .. i, function() events = events + 1 end) end'
EMPTY_TASKS = """for i = 1, %d do
  queue = mk.queue("q" .. i)
  queue:define("empty", { run = function() end })
end"""
TASK_TARGET = 7  # highest acceptable cost of a task, which needs three log entries, in writes
SETTLE_SECONDS = 20  # New holders write a record when they have become stable.


def measure_cpu(pids, action, count):
    """Returns the microseconds of CPU time that processes use for each of the `count` operations of action()."""
    before = etcd_api.cpu_seconds(pids)
    action()
    return (etcd_api.cpu_seconds(pids) - before) * 1e6 / count


def list_pids(cluster):
    return [node.node_pid() for node in cluster.nodes]


def measure_idle(cluster, seconds):
    return measure_cpu(list_pids(cluster), lambda: time.sleep(seconds), seconds)


def run_cli(cluster, *arguments):
    subprocess.run(
        [cluster.binary, *arguments, "--timeout", "600s"],
        check=True,
        capture_output=True,
        text=True,
        env={"MOONKEEPER_DATA_DIR": cluster.wait_leader().data},
    )


def measure_lua(cluster, statement, count, tasks=1):
    """Runs a statement `count` times in each of several tasks. Returns its CPU time in microseconds."""
    source = (
        f"mk.task.scope(function() for _ = 1, {tasks} do "
        f"mk.task.spawn(function() for i = 1, {count} do {statement} end end) end end)"
    )
    return measure_cpu(
        list_pids(cluster),
        lambda: run_cli(cluster, "apps", "console", "bench", source),
        count * tasks,
    )


def load_machine(cluster, source):
    path = pathlib.Path(cluster.directory, "bench.sm.lua")
    path.write_text(source)
    run_cli(cluster, "machines", "load", str(path))


def compare(options, description, ours, theirs):
    """Prints the ratio of two functions that return microseconds."""
    try:
        results = alternate(options.pairs, ours, theirs)
    except subprocess.CalledProcessError as error:
        print(f"{description:58}fails: {error.stderr.splitlines()[0]}", flush=True)
        return
    ratios = [a / b for a, b in results]
    our_us, their_us = map(statistics.median, zip(*results))
    print(
        f"{description:58}{statistics.median(ratios):6.2f} ({min(ratios):.2f} to {max(ratios):.2f}); "
        f"{our_us:.0f} µs against {their_us:.0f} µs",
        flush=True,
    )


def compare_lists(options, operations, sizes, count):
    """Compares each operation on lists of the later sizes with the first."""
    with cluster_with(options.binary, "") as cluster:
        load_machine(
            cluster,
            LIST_MACHINE
            % ",\n".join(
                f"op{i} = function(st, n) local t = st[n] {source} end"
                for i, source in enumerate(operations.values())
            ),
        )
        cluster.wait_leader().set_quota(1 << 30)
        for size in sizes:
            step = min(size, 5000)
            measure_lua(
                cluster,
                f'assert(mk.raft.propose("list", "fill", {{ name = {size}, '
                f"from = (i - 1) * {step} + 1, to = i * {step} }}))",
                size // step,
            )

        def measure(i, size):
            statement = (
                f'local _, err = mk.raft.propose("list", "op{i}", {size}) assert(not err, err)'
            )
            return lambda: measure_lua(cluster, statement, count, 32)

        for i, name in enumerate(operations):
            for size in sizes[1:]:
                compare(
                    options,
                    f"{name}, {size:,} against {sizes[0]:,} elements",
                    measure(i, size),
                    measure(i, sizes[0]),
                )


def report_append(options):
    compare_lists(options, {"Append": APPEND}, (100, 100000, 1000000), 100)


def report_tables(options):
    compare_lists(options, TABLE_OPERATIONS, (50, 5000), 1)


class Empty(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")


def measure_curl(url, ca_file):
    before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    subprocess.run(
        ["curl", "-sS", "--cacert", ca_file, f"{url}[1-{HTTPS_REQUESTS}]"],
        check=True,
        text=True,
        capture_output=True,
        env={},
    )
    return (sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before) * 1e6 / HTTPS_REQUESTS


def report_https(options):
    os.environ.pop("SSL_CERT_DIR", None)  # It would keep libcurl from caching the bundle.
    curl = " ".join(subprocess.check_output(["curl", "--version"], text=True).split()[:2])
    with tempfile.TemporaryDirectory() as directory, http.server.ThreadingHTTPServer(
        ("127.0.0.1", 0), Empty
    ) as server:
        cert, key = make_certificate(directory, "localhost")
        bundle = pathlib.Path(directory, "bundle.pem")
        bundle.write_text(SYSTEM_CERTIFICATES.read_text() + pathlib.Path(cert).read_text())
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(cert, key)
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"https://localhost:{server.server_port}/"
        with (
            unittest.mock.patch.dict(os.environ, SSL_CERT_FILE=str(bundle)),
            cluster_with(options.binary, "") as cluster,
        ):
            for name, ca_file, fields in ("ca_file", cert, f'ca_file = "{cert}"'), (
                "SSL_CERT_FILE",
                bundle,
                "",
            ):
                statement = f'assert(mk.http.get("{url}" .. i, {{ {fields} }}))'
                compare(
                    options,
                    f"HTTPS GET with {name}, against {curl}",
                    lambda: measure_lua(cluster, statement, HTTPS_REQUESTS),
                    lambda: measure_curl(url, ca_file),
                )
            connect = (
                f'assert(mk.http.get("{url}", {{ headers = {{ connection = "close" }}, %s }}))'
            )
            compare(
                options,
                "New connection with SSL_CERT_FILE, against one certificate",
                lambda: measure_lua(cluster, connect % "", HTTPS_CONNECTIONS),
                lambda: measure_lua(cluster, connect % f'ca_file = "{cert}"', HTTPS_CONNECTIONS),
            )
            print(f"  All include the idle nodes: {measure_idle(cluster, 2):.0f} µs per second")
        server.shutdown()


def measure_fan_out(target, watchers, *revision):
    return measure_cpu(target.pids, lambda: [watchers.measure(*revision) for _ in range(3)], 3)


def report_fan_out(options):
    with etcd_api.start_targets(options) as (peer, (etcd, ours)):
        for connections, streams in (1, 1), (10, 200), (500, 1):
            print(f"2,000 watchers; connections: {connections}; streams on each: {streams}")
            with (
                etcd_api.Watchers(etcd, 2000, connections, streams) as their_watchers,
                etcd_api.Watchers(ours, 2000, connections, streams) as our_watchers,
            ):
                for name, *revision in ("Two keys", 2, 256), ("10 kB value", 1, 10000):
                    compare(
                        options,
                        f"  {name}, against {peer}",
                        functools.partial(measure_fan_out, ours, our_watchers, *revision),
                        functools.partial(measure_fan_out, etcd, their_watchers, *revision),
                    )


def report_etcd(options):
    load = argparse.Namespace(binary=options.binary, protocol="grpc", clients=32, seconds=2)
    with etcd_api.start_targets(load) as (peer, (etcd, ours)):
        for name in "get", "txn":
            compare(
                options,
                f"etcd API {name}, 32 clients, against {peer}",
                lambda: ours.load(name, load)[1],
                lambda: etcd.load(name, load)[1],
            )


def start_tarantool(stack, *ports):
    """Starts an instance that listens on the first port and replicates from the second. The stack stops it."""
    script = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()), "bank.lua")
    script.write_text(TARANTOOL_BANK)
    process = stack.enter_context(
        subprocess.Popen(
            ["tarantool", script, *(f"127.0.0.1:{port}" for port in ports)],
            cwd=script.parent,
            stdout=subprocess.PIPE,
        )
    )
    stack.callback(process.kill)
    assert process.stdout.readline(), "Tarantool did not start"
    return process.pid


def report_transfer(options):
    peer = subprocess.check_output(["tarantool", "--version"], text=True).split("-")[0]
    ports = free_ports(3)
    with contextlib.ExitStack() as stack, cluster_with(options.binary, "") as cluster:
        pids = [
            start_tarantool(stack, ports[0]),
            *(start_tarantool(stack, port, ports[0]) for port in ports[1:]),
        ]
        client = ["tarantool", "-e", TARANTOOL_CLIENT % (ports[0], TRANSFERS)]
        load_machine(cluster, BANK_MACHINE)
        measure_lua(cluster, 'assert(mk.raft.propose("bank", "open", 1000))', 1)
        statement = (
            'assert(mk.raft.propose("bank", "transfer", '
            "{ from = math.random(1000), to = math.random(1000), amount = 1 }))"
        )
        compare(
            options,
            f"Transfer, 32 at a time, against {peer}",
            lambda: measure_lua(cluster, statement, TRANSFERS, 32),
            lambda: measure_cpu(pids, lambda: subprocess.run(client, check=True), TRANSFERS * 32),
        )


def report_singletons(options):
    with cluster_with(options.binary, SINGLETONS) as cluster, cluster_with(
        options.binary, ""
    ) as empty:
        wait_until(
            lambda: sum(int(node.http_request("GET", "/count")[1]) for node in cluster.nodes)
            >= 1000,
            120,
            "the singletons",
        )
        time.sleep(SETTLE_SECONDS)
        compare(
            options,
            "A second of 1,000 idle singletons, against none",
            lambda: measure_idle(cluster, 4),
            lambda: measure_idle(empty, 2),
        )


def report_task(options):
    task = 'assert(queue:wait((assert(queue:submit "empty"))))'
    for queues in 1, 20:
        with cluster_with(options.binary, EMPTY_TASKS % queues) as cluster:
            measure_lua(cluster, task, 10)  # Each node obtains its lease.
            compare(
                options,
                f"Task, against a write (target: at most {TASK_TARGET}); queues: {queues}",
                lambda: measure_lua(cluster, task, 200),
                lambda: measure_lua(cluster, 'assert(mk.kv.set("k", i))', 1000),
            )


ROWS = {
    "append": report_append,
    "tables": report_tables,
    "https": report_https,
    "fan-out": report_fan_out,
    "etcd": report_etcd,
    "transfer": report_transfer,
    "task": report_task,
    "singletons": report_singletons,
}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--only", nargs="+", choices=ROWS, default=list(ROWS))
    options = parser.parse_args()
    for name in options.only:
        ROWS[name](options)


if __name__ == "__main__":
    main()
