#!/usr/bin/env python3
"""Measures how far the files of bundled:template are behind a stream of changes.

Three nodes render all keys, with a check and a reload command. The lag of a change is the time from sending
it until a node's file has it. The baseline is a template of 100 keys under the same stream.

    ./do bench template [--keys 10000] [--rate 100] [--seconds 30]"""
import argparse
import concurrent.futures
import contextlib
import os
import pathlib
import statistics
import sys
import tempfile
import time

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
from compare import Client, ProductionCluster, wait_until  # noqa: E402

BASELINE_KEYS, BATCH, POLL_SECONDS = 100, 100, 0.02
# The first line of a file is the number of the latest change in it.
APP = """{ script = "bundled:template", config = { templates = { {
  destination = "DIRECTORY/{node}.conf", prefixes = { "web/" },
  check = { "grep", "-q", "server", "{file}" }, reload = { "true" }, template = [=[
<% local latest = 0 for _, x in ipairs(list "web/") do latest = math.max(latest, x.value) end %>
<%= latest %>
<% for _, x in ipairs(list "web/") do %>
server <%= x.name %> 10.0.0.1:8080 check weight <%= x.value %>
<% end %>
]=] } } } }"""


def observe(path, count, until):
    """Returns the time at which the file first had each change."""
    times = []
    while len(times) < count:
        assert time.monotonic() < until, f"{path} has only {len(times)} of {count} changes"
        with open(path, encoding="ascii") as file:
            times += [time.monotonic()] * (int(file.readline()) - len(times))
        time.sleep(POLL_SECONDS)
    return times


def measure(options, keys):
    """Returns the lag of each change on each node in seconds, and the rate that the writer achieved."""
    directory, count = tempfile.mkdtemp(prefix="moonkeeper-"), options.rate * options.seconds
    with (
        ProductionCluster(
            options.binary, directory=directory, apps=APP.replace("DIRECTORY", directory)
        ) as cluster,
        contextlib.closing(Client(cluster.wait_settled().address())) as client,
        concurrent.futures.ThreadPoolExecutor() as pool,
    ):
        for first in range(0, keys, BATCH):
            client.call(
                "propose",
                "kv",
                "txn",
                {
                    "ops": [
                        {"op": "set", "key": f"web/{i}", "value": 0}
                        for i in range(first, min(keys, first + BATCH))
                    ]
                },
            )
        paths = [pathlib.Path(directory, x.name + ".conf") for x in cluster.nodes]
        wait_until(
            lambda: all(x.exists() and x.read_text().count("server") == keys for x in paths),
            60,
            "the files",
        )
        start, sent = time.monotonic(), []
        observers = [
            pool.submit(observe, x, count, start + 2 * options.seconds + 60) for x in paths
        ]
        for i in range(count):
            time.sleep(max(0, start + i / options.rate - time.monotonic()))
            sent.append(time.monotonic())
            client.call("propose", "kv", "set", {"key": f"web/{i % keys}", "value": i + 1})
        rate = count / (time.monotonic() - start)
        return [
            seen - at for observer in observers for at, seen in zip(sent, observer.result())
        ], rate


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("--keys", type=int, default=10000)
    parser.add_argument("--rate", type=int, default=100, help="changes per second")
    parser.add_argument("--seconds", type=int, default=30)
    options, longest = parser.parse_args(), []
    for keys in BASELINE_KEYS, options.keys:
        lags, rate = measure(options, keys)
        longest.append(max(lags))
        print(
            f"{keys} keys, {rate:.0f} changes/s: median lag {statistics.median(lags):.2f} s, longest {max(lags):.2f} s"
        )
    print(f"ratio of the longest lags: {longest[1] / longest[0]:.2f}")


if __name__ == "__main__":
    main()
