"""Measures a duration without the time in which a busy host withheld the CPUs."""

import contextlib
import os
import pathlib
import time
from collections.abc import Iterable


class Stopwatch:
    """Runs from its creation, and observes the threads of this process and of the given ones.

    The kernel counts how long each thread was ready to run, but waited for a CPU. The stopwatch
    subtracts the longest of these times. It thus still counts a fault that makes a node sleep,
    block or compute for too long."""

    def __init__(self, pids: Iterable[int]):
        self.pids = [os.getpid(), *pids]
        self.initial_waits = self.read_waits()
        self.waited = 0.0
        self.start = time.monotonic()

    def read_waits(self) -> dict[str, float]:
        waits = {}
        for pid in self.pids:
            # A process or a thread may exit at any time.
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                for thread in os.listdir(f"/proc/{pid}/task"):
                    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                        fields = pathlib.Path(f"/proc/{pid}/task/{thread}/schedstat").read_text()
                        waits[thread] = int(fields.split()[1]) / 1e9
        return waits

    def measure_wait(self) -> float:
        """Returns the seconds that are not counted. A thread's wait is unknown after its exit, so
        call this repeatedly while a process stops."""
        for thread, seconds in self.read_waits().items():
            self.waited = max(self.waited, seconds - self.initial_waits.get(thread, 0))
        return self.waited

    def assert_below(self, limit: float, what: str) -> None:
        elapsed = time.monotonic() - self.start
        waited = self.measure_wait()
        assert elapsed - waited < limit, (
            f"{what} took {elapsed:.1f} s, of which a busy host explains {waited:.1f} s; "
            f"the limit is {limit} s"
        )
