#!/usr/bin/env python3
"""Measures the CPU time that three nodes spend on programs that run under `moonkeeper lock`.

    ./do bench lock_holders [--holders 200] [--seconds 30]"""
import argparse
import contextlib
import os
import subprocess
import sys
import time

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import ProductionCluster  # noqa: E402


def print_load(description, cluster, seconds):
    def sample():
        cpu_seconds = sum(node.cpu_seconds() for node in cluster.nodes)
        return time.monotonic(), cpu_seconds, cluster.nodes[0].status()["last_applied"]

    before = sample()
    time.sleep(seconds)
    elapsed, cpu_seconds, entries = (end - start for start, end in zip(before, sample()))
    print(
        f"{description}: {cpu_seconds / elapsed:.1%} of a core in total, "
        f"{entries / elapsed:.0f} log entries per second"
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("binary")
    parser.add_argument("--holders", type=int, default=200)
    parser.add_argument("--seconds", type=int, default=30)
    options = parser.parse_args()
    with ProductionCluster(options.binary) as cluster, contextlib.ExitStack() as stack:
        print_load("No holders", cluster, options.seconds)
        endpoints = ",".join(node.address() for node in cluster.nodes)
        holders = []
        for i in range(options.holders):
            program = "sh", "-c", "echo started; exec sleep infinity"
            command = cluster.binary, "lock", f"job{i}", "--endpoints", endpoints, "--", *program
            holder = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
            stack.callback(holder.terminate)
            assert holder.stdout.readline(), "a program has not started"
            holders.append(holder)
        print_load(f"{len(holders)} holders", cluster, options.seconds)
        assert all(holder.poll() is None for holder in holders), "a holder has lost its lock"


if __name__ == "__main__":
    main()
