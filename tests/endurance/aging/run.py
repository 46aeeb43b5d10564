#!/usr/bin/env python3
"""Compresses a busy year of a cluster by count, and verifies that its use of resources levels off.

On three loopback nodes with default limits, it performs 1,000 deployments, 1,000 elections, and
a million each of tasks, leases, locks and idempotent writes. The names of apps, queues, kinds,
jobs, hooks, singletons, users and locks never repeat. It purges only the failed tasks, at the
end.

After each round, it measures a node that is never restarted. It fails if a median of the last
third of the run exceeds the median of the second third by more than its tolerance, or if
`status` does not end clear. `--rounds`, `--operations` and `--writes` shorten the run, which
fails unless it has passed the retention limits three times."""
import argparse
import collections
import contextlib
import os
import pathlib
import statistics
import sys
import time

HERE = pathlib.Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[1] / "lib"))
import plot  # noqa: E402
from cluster import TIMEOUT, Cluster, wait_until  # noqa: E402
from command import moonkeeper  # noqa: E402
from msgpack_rpc import Client  # noqa: E402

MIB = 1 << 20
QUEUES = "mail", "images", "billing"  # as in load.lua
PADDING_BYTES = 1500  # likewise
DEPLOYMENTS_PER_ROUND, ROUNDS_PER_CRASH = 3, 5
REMOVALS_MAX, REMOVED_APPS_MAX = 50, 8  # limits of mk.jobs and mk.apps
PASSES = 3  # Every limit is then reached in the first third of the run.

# The factor by which the median of the last third of the run may exceed that of the second third.
TOLERANCES = {
    "Memory (MiB)": 1.1,
    "Lua heaps (KiB)": 1.25,
    "File descriptors": 1.1,
    "State (KiB)": 1.03,
    "Keys and kinds": 1.03,
    "Metric series": 1.03,
    "Disk (MiB)": 1.25,
    "Files of apps (KiB)": 1.25,
    "Files": 1.15,
    **{
        f"CPU time of {name} (µs each)": 1.3
        for name in ("tasks", "leases", "locks", "writes", "deployments", "elections")
    },
}


class Aging:
    def __init__(self, cluster):
        self.cluster, self.node = (
            cluster,
            cluster.nodes[0],
        )  # This node is measured, and never restarted.
        self.pid, self.client = self.node.node_pid(), Client(self.node.address())
        self.counts = collections.Counter()
        self.elections = []  # the time of each transfer
        self.series = {title: [] for title in TOLERANCES}

    def command(self, *args):
        done = moonkeeper(
            *map(str, args),
            "-e",
            self.node.address(),
            "--timeout",
            f"{TIMEOUT}s",
            timeout=2 * TIMEOUT,
        )
        assert done.returncode == 0, f"{args} failed: {done.stdout}{done.stderr}"
        return done.stdout

    def write(self, name, text):
        path = pathlib.Path(self.cluster.directory, "sources", name)
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
        return path

    # ---- workload ----

    def deploy(self, app, *args):
        self.command("apps", "deploy", app, *args, "--trial", 0)
        self.counts["deployments"] += 1

    def change_apps(self, number):
        """Replaces the code of one app and the settings of another, and adds and removes a third."""
        for app in "service", f"app{number}":
            source = (
                (HERE / "changing.lua")
                .read_text()
                .replace("{app}", app)
                .replace("{name}", f"{app}-{number}")
            )
            self.deploy(app, self.write("changing.lua", source))
            self.command("apps", "call", app, "work")
        self.command("apps", "remove", f"app{number}")
        job = f'{{ name = "job{number}", schedule = "0 0 1 1 *", argv = {{ "echo", "output" }} }}'
        self.deploy(
            "cron",
            "bundled:cron",
            "--config",
            self.write("cron.lua", f"return {{ jobs = {{ {job} }} }}"),
        )
        self.command("cron", "run", f"job{number}", "--wait")

    def change_users(self, number):
        token = self.command("users", "add", f"user{number}", "--write", "users/").strip()
        status, body = self.node.http_request(
            "PUT", "/kv/users/last", "1", {"Authorization": f"Bearer {token}"}
        )
        assert status == 200, body
        self.command("users", "remove", f"user{number}")

    def elect(self, number):
        """Passes the leadership around. It ends on the measured node, so that all rounds are comparable."""
        for node in *self.cluster.nodes[1:], self.node:
            self.command("transfer", node.name)
            self.counts["elections"] += 1
            self.elections.append(time.monotonic())
            if node is self.cluster.nodes[1] and number % ROUNDS_PER_CRASH == 0:
                node.kill()
                node.start()
                self.cluster.wait_settled()

    def operate(self, name, total):
        self.command("apps", "call", "load", name, self.counts[name] + 1, total)
        self.counts[name] = total

    def run_round(self, number, totals):
        with self.timing("deployments"):
            self.change_apps(number)
        self.change_users(number)
        with self.timing("elections"):
            self.elect(number)
        for name, total in totals.items():
            with self.timing(name):
                self.operate(name, total)
        for title, value in self.measure().items():
            self.series[title].append(value)

    # ---- measurements ----

    @contextlib.contextmanager
    def timing(self, name):
        """Records the node's CPU time per operation, which depends less on the host's load than latency does."""
        clock = ~self.pid << 3 | 2  # the result of clock_getcpuclockid() on Linux
        start, count = time.clock_gettime(clock), self.counts[name]
        yield
        cost = (time.clock_gettime(clock) - start) / (self.counts[name] - count)
        self.series[f"CPU time of {name} (µs each)"].append(1e6 * cost)

    def read_metrics(self):
        """Returns the values of all series by the name of their metric."""
        metrics = collections.defaultdict(list)
        for line in self.node.http_request("GET", "/metrics")[1].splitlines():
            if line.startswith("moonkeeper_"):
                metrics[line.split()[0].split("{")[0].removeprefix("moonkeeper_")].append(
                    float(line.split()[-1])
                )
        return metrics

    def list_files(self):
        """Returns the sizes of the files and directories in the data directory by relative path."""
        sizes = {}
        for parent, directories, files in os.walk(self.node.data):
            for path in (os.path.join(parent, name) for name in directories + files):
                with contextlib.suppress(FileNotFoundError):
                    sizes[os.path.relpath(path, self.node.data)] = os.lstat(path).st_size
        return sizes

    def count_names(self):
        """Counts keys and kinds, whose growth the size of the finished runs would hide."""
        count, page = self.client.call("range", {"prefix": "", "count_only": True})["count"], {
            "next": ["", ""]
        }
        while "next" in page:
            page = self.client.call(
                "query", "mk.jobs", "summary", {"all": True, "after": page["next"]}
            )
            count += len(page["kinds"])
        return count

    def measure(self):
        metrics, files = self.read_metrics(), self.list_files()
        others = [
            size
            for path, size in files.items()
            if path.startswith("files/") and ".mk-trace" not in path
        ]
        resident_pages = int(pathlib.Path(f"/proc/{self.pid}/statm").read_text().split()[1])
        return {
            "Memory (MiB)": resident_pages * os.sysconf("SC_PAGE_SIZE") / MIB,
            "Lua heaps (KiB)": sum(metrics["lua_memory_bytes"]) / 1024,
            "File descriptors": len(os.listdir(f"/proc/{self.pid}/fd")),
            "State (KiB)": metrics["quota_used_bytes"][0] / 1024,
            "Keys and kinds": self.count_names(),
            "Metric series": sum(map(len, metrics.values())),
            "Disk (MiB)": sum(files.values()) / MIB,
            "Files of apps (KiB)": sum(others) / 1024,
            "Files": len(files),
        }

    # ---- checks, which yield their violations ----

    def check_limits(self):
        counts, metrics = self.counts, self.read_metrics()
        passes = {
            "idempotency keys": counts["writes"] / 100000,
            "key history": counts["writes"] * PADDING_BYTES / (16 * MIB),
            "log": metrics["disk_written_bytes_total"][0]
            / (MIB * statistics.median(self.series["Disk (MiB)"])),
            "finished runs": counts["tasks"]
            * PADDING_BYTES
            / (metrics["quota_limit_bytes"][0] / 4),
            "removed kinds and apps": counts["deployments"]
            / (REMOVALS_MAX + DEPLOYMENTS_PER_ROUND * REMOVED_APPS_MAX),
        }
        for name, count in passes.items():
            print(f"limit on {name}: passed {count:.1f} times")
            if count < PASSES:
                yield f"the run is too short to pass the limit on {name} {PASSES} times"

    def check_plateaus(self):
        for title, values in self.series.items():
            third = len(values) // 3
            before, after = statistics.median(values[third:-third]), statistics.median(
                values[-third:]
            )
            print(f"{title}: {before:,.0f} in the second third, {after:,.0f} in the last")
            if not after:
                yield f"{title} was not measured"
            elif after > before * TOLERANCES[title]:
                yield f"{title} does not level off"

    def check_status(self):
        expected = {"repeated_exits"}  # The test has killed these nodes.
        # The warning needs three ended leaderships besides the first of each member.
        now = time.monotonic()
        if sum(now - at < 600 for at in self.elections) >= len(self.cluster.nodes) + 3:
            expected.add("frequent_elections")

        def list_problems():
            return [
                f"{node.name} reports: {problem['cause']}"
                for node in self.cluster.nodes
                for problem in node.status()["problems"]
                if problem["code"] not in expected
            ]

        for queue in QUEUES:  # This is the remedy that `status` gives.
            self.command("tasks", "purge", "--queue", queue, "--state", "failed")
        try:
            wait_until(lambda: not list_problems(), TIMEOUT, "a clear status")
        except AssertionError:
            yield from list_problems()


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("binary")
    parser.add_argument(
        "--rounds",
        type=int,
        default=334,
        help="rounds of three deployments and elections (default: 334)",
    )
    parser.add_argument(
        "--operations",
        type=int,
        default=1000000,
        help="number each of tasks, leases and locks (default: 1000000)",
    )
    parser.add_argument(
        "--writes", type=int, default=1000000, help="number of idempotent writes (default: 1000000)"
    )
    parser.add_argument(
        "--plot", type=pathlib.Path, metavar="FILE", help="SVG file for the measurements"
    )
    options = parser.parse_args()
    if not PASSES <= options.rounds <= min(options.operations, options.writes):
        parser.error(
            f"--rounds must be at least {PASSES}, and must not exceed --operations or --writes"
        )
    totals = dict.fromkeys(("tasks", "leases", "locks"), options.operations) | {
        "writes": options.writes
    }
    with Cluster(options.binary) as cluster:
        aging, start = Aging(cluster), time.monotonic()
        aging.deploy("load", HERE / "load.lua")
        for number in range(1, options.rounds + 1):
            aging.run_round(
                number, {name: total * number // options.rounds for name, total in totals.items()}
            )
            print(
                f"round {number} after {time.monotonic() - start:.0f} s:",
                *(round(values[-1]) for values in aging.series.values()),
                flush=True,
            )
        caption = ", ".join(f"{count:,} {name}" for name, count in aging.counts.items())
        print(caption)
        if options.plot:
            options.plot.write_text(plot.draw(caption, aging.series), encoding="utf-8")
        violations = [*aging.check_limits(), *aging.check_plateaus(), *aging.check_status()]
        assert not violations, "\n".join(violations)


if __name__ == "__main__":
    main()
