#!/usr/bin/env python3
"""Measures write throughput while a script watches many unrelated keys.

An application on a single node watches --watches keys, one task per key, while `moonkeeper
bench` writes other keys. Prints one line of JSON per watch count.

    tests/bench/watches.py build/moonkeeper [--watches 0 1000 10000] [--seconds 5]"""
import argparse
import json
import os
import subprocess
import sys
import tempfile
import time

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402

SCRIPT = """
local mk = require "moonkeeper"
local count, synced = %d, 0
local function follow(i)
  for ev in mk.kv.watch("watched/" .. i, { initial = true }) do
    if ev.type == "synced" then
      synced = synced + 1
      if synced == count then mk.log.info("all watch") end
    end
  end
end
for i = 1, count do mk.task.spawn(follow, i) end
if count == 0 then mk.log.info("all watch") end
"""


def has_logged(node, text):
    with open(node.log, encoding="utf-8", errors="replace") as f:
        return text in f.read()


def cpu_seconds(pid):
    with open(f"/proc/{pid}/stat") as f:
        fields = f.read().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def measure(binary, watches, seconds):
    directory = tempfile.mkdtemp(prefix="moonkeeper-")
    path = os.path.join(directory, "watches.lua")
    with open(path, "w") as f:
        f.write(SCRIPT % watches)
    with Cluster(binary, n=1, directory=directory, apps=f'{{ name = "watches", script = "{path}" }}') as c:
        node = c.nodes[0]
        c.wait_leader()
        start_time = time.monotonic()
        wait_until(lambda: has_logged(node, "all watch"), 60, "all watches to begin")
        out = {"watches": watches, "begin_s": round(time.monotonic() - start_time, 2)}
        before = cpu_seconds(node.node_pid())
        text = subprocess.run([binary, "bench", "-e", f"127.0.0.1:{node.client}", "--for", f"{seconds}s", "-o", "json"],
                              check=True, stdout=subprocess.PIPE, text=True).stdout
        out.update(bench=json.loads(text), node_cpu_s=round(cpu_seconds(node.node_pid()) - before, 2),
                   node_kib=node.private_kib())
        return out


def main():
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("binary")
    p.add_argument("--watches", type=int, nargs="+", default=[0, 1000, 10000])
    p.add_argument("--seconds", type=int, default=5)
    args = p.parse_args()
    for watches in args.watches:
        print(json.dumps(measure(args.binary, watches, args.seconds)), flush=True)


if __name__ == "__main__":
    main()
