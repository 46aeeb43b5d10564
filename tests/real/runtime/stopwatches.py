#!/usr/bin/env python3
"""Tests that lib/stopwatch.py excuses only the waits for a CPU."""
import os
import subprocess
import sys
import time
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import TIMEOUT, wait_until  # noqa: E402
from command import main  # noqa: E402
from stopwatch import Stopwatch  # noqa: E402


class Stopwatches(unittest.TestCase):
    def start_loop(self):
        """Returns the PID of an endless loop. All loops share one CPU."""
        process = self.enterContext(subprocess.Popen(["sh", "-c", "while :; do :; done"]))
        self.addCleanup(process.kill)
        os.sched_setaffinity(process.pid, [min(os.sched_getaffinity(0))])
        return process.pid

    def test_sleep_counts(self):
        stopwatch = Stopwatch([])
        time.sleep(0.3)
        self.assertRaises(AssertionError, stopwatch.assert_below, 0.1, "the sleep")

    def test_computation_counts_but_not_the_wait_for_a_cpu(self):
        pids = [self.start_loop() for _ in range(4)]
        stopwatch = Stopwatch(pids[:1])
        wait_until(lambda: stopwatch.measure_wait() > 1, TIMEOUT, "the loop to be delayed")
        stopwatch.assert_below(0.9, "a quarter of the time")

        def has_exceeded_limit():
            try:
                return stopwatch.assert_below(0.5, "the loop")
            except AssertionError:
                return True

        wait_until(has_exceeded_limit, TIMEOUT, "the computation to count")


if __name__ == "__main__":
    main()
