#!/usr/bin/env python3
"""Checks that repeated SIGKILLs under load lose no acknowledged write.

Several clients write to a three-node cluster while random nodes are killed, half of the time
together with their guardian. Every acknowledged write must then appear exactly once, in the
same order on all nodes (see tests/lib/journal.py).

    tests/real/raft/kill9.py build/moonkeeper [--kills 30] [--seed 1]"""
import argparse
import os
import random
import sys
import threading
import time

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
import journal  # noqa: E402
from cluster import Cluster, wait_until  # noqa: E402


def main():
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("binary")
    p.add_argument("--kills", type=int, default=30)
    p.add_argument("--seed", type=int, default=int(time.time()))
    args = p.parse_args()
    rng = random.Random(args.seed)
    print(f"kill9: {args.kills} kills, seed {args.seed}", flush=True)

    with Cluster(
        args.binary, extra="heartbeat_ms = 50,", election_ms=(150, 300), auto_restart=True
    ) as c:
        leader = c.wait_leader()
        journal.load(leader)
        stop = threading.Event()
        writers = [journal.Writer(c, f"c{i}", stop) for i in range(4)]
        for w in writers:
            w.start()

        for kill in range(args.kills):
            before = sum(w.acknowledged for w in writers)
            victim = rng.choice(c.nodes)
            both = rng.random() < 0.5
            if victim.kill(guardian=both) is None:
                raise AssertionError(f"{victim.name} had no process to kill")
            if both:
                victim.start()
            # Wait for progress and for the victim to respond, but not for it to catch up.
            wait_until(
                lambda: sum(w.acknowledged for w in writers) > before
                or any(w.failure for w in writers),
                30,
                f"progress after kill {kill + 1}",
            )
            wait_until(
                lambda: victim.node_pid() and victim.status(),
                30,
                f"{victim.name} to restart after kill {kill + 1}",
            )
            failed = [w.failure for w in writers if w.failure]
            if failed:
                raise failed[0]
            time.sleep(rng.random() * 0.05)  # Vary the timing of kills relative to writes.

        stop.set()
        for w in writers:
            w.join(30)
            if w.failure:
                raise w.failure
        total = journal.check(c, writers)
        print(
            f"kill9: {total} acknowledged writes, {sum(w.retries for w in writers)} retries, "
            f"{args.kills} kills: none lost, duplicated or reordered"
        )


if __name__ == "__main__":
    main()
