#!/usr/bin/env python3
# Packages: curl
"""Measures the CPU time of the paths that scripts take, each against a peer or a small case in the same run."""
import argparse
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
import unittest.mock

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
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
SYSTEM_CERTIFICATES = pathlib.Path("/etc/ssl/certs/ca-certificates.crt")


def cpu_seconds(cluster):
    """Returns the CPU time of all threads of the nodes."""
    return sum(int(stat.read_text().split()[0]) for node in cluster.nodes
               for stat in pathlib.Path(f"/proc/{node.node_pid()}/task").glob("*/schedstat")) / 1e9


def run_cli(cluster, *arguments):
    subprocess.run([cluster.binary, *arguments, "--timeout", "600s"], check=True, capture_output=True, text=True,
                   env={"MOONKEEPER_DATA_DIR": cluster.nodes[0].data})


def measure_lua(cluster, statement, count, tasks=1):
    """Runs a statement `count` times in each of several tasks. Returns its CPU time in microseconds."""
    before = cpu_seconds(cluster)
    run_cli(cluster, "apps", "console", "bench", f"mk.task.scope(function() for _ = 1, {tasks} do "
            f"mk.task.spawn(function() for i = 1, {count} do {statement} end end) end end)")
    return (cpu_seconds(cluster) - before) * 1e6 / count / tasks


def compare(options, description, ours, theirs):
    """Prints the ratio of two functions that return microseconds."""
    try:
        results = alternate(options.pairs, ours, theirs)
    except subprocess.CalledProcessError as error:
        print(f"{description:58}fails: {error.stderr.splitlines()[0]}", flush=True)
        return
    ratios = [a / b for a, b in results]
    our_us, their_us = map(statistics.median, zip(*results))
    print(f"{description:58}{statistics.median(ratios):6.2f} ({min(ratios):.2f} to {max(ratios):.2f}); "
          f"{our_us:.0f} µs against {their_us:.0f} µs", flush=True)


def compare_lists(options, operations, sizes, count):
    """Compares each operation on lists of the later sizes with the first."""
    with cluster_with(options.binary, "") as cluster:
        path = pathlib.Path(cluster.directory, "list.sm.lua")
        path.write_text(LIST_MACHINE % ",\n".join(f"op{i} = function(st, n) local t = st[n] {source} end"
                                                  for i, source in enumerate(operations.values())))
        run_cli(cluster, "machines", "load", str(path))
        cluster.wait_leader().set_quota(1 << 30)
        for size in sizes:
            step = min(size, 5000)
            measure_lua(cluster, f'assert(mk.raft.propose("list", "fill", {{ name = {size}, '
                                 f'from = (i - 1) * {step} + 1, to = i * {step} }}))', size // step)

        def measure(i, size):
            statement = f'local _, err = mk.raft.propose("list", "op{i}", {size}) assert(not err, err)'
            return lambda: measure_lua(cluster, statement, count, 32)
        for i, name in enumerate(operations):
            for size in sizes[1:]:
                compare(options, f"{name}, {size:,} against {sizes[0]:,} elements", measure(i, size),
                        measure(i, sizes[0]))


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
    subprocess.run(["curl", "-sS", "--cacert", ca_file, f"{url}[1-{HTTPS_REQUESTS}]"], check=True, text=True,
                   capture_output=True, env={})
    return (sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before) * 1e6 / HTTPS_REQUESTS


def report_https(options):
    curl = " ".join(subprocess.check_output(["curl", "--version"], text=True).split()[:2])
    with tempfile.TemporaryDirectory() as directory, http.server.ThreadingHTTPServer(("127.0.0.1", 0), Empty) as server:
        cert, key = make_certificate(directory, "localhost")
        bundle = pathlib.Path(directory, "bundle.pem")
        bundle.write_text(SYSTEM_CERTIFICATES.read_text() + pathlib.Path(cert).read_text())
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(cert, key)
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"https://localhost:{server.server_port}/"
        with (unittest.mock.patch.dict(os.environ, SSL_CERT_FILE=str(bundle)),
              cluster_with(options.binary, "") as cluster):
            for name, ca_file, fields in ("ca_file", cert, f'ca_file = "{cert}"'), ("SSL_CERT_FILE", bundle, ""):
                statement = f'assert(mk.http.get("{url}" .. i, {{ {fields} }}))'
                compare(options, f"HTTPS GET with {name}, against {curl}",
                        lambda: measure_lua(cluster, statement, HTTPS_REQUESTS), lambda: measure_curl(url, ca_file))
        server.shutdown()


ROWS = {"append": report_append, "tables": report_tables, "https": report_https}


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
