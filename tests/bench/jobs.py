#!/usr/bin/env python3
# Packages: redis-server
"""Measures the bundled tasks and cron scripts at scale, and prints a table of the results.

Each case uses three nodes. A case first fills a paused queue, and then starts
the clock by resuming it. BullMQ is installed from npm next to the binary.

    ./do bench jobs [--pairs 3] [--only CASE...]"""
import argparse
import collections
import contextlib
import itertools
import os
import pathlib
import socket
import statistics
import subprocess
import sys
import tempfile
import time

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
from compare import Client, ProductionCluster, RpcError, free_ports, wait_until  # noqa: E402
from hooks import alternate  # noqa: E402

NPM_PACKAGES = ["bullmq@6.9.14", "ioredis@6.2.0"]
BULLMQ_SCRIPT = os.path.join(os.path.dirname(os.path.abspath(__file__)), "lib", "bullmq.js")
NODES, SLOTS = 3, 16
EMPTY_TASKS, PROGRAM_TASKS = 10000, 2000
SHORT_QUEUE, LONG_QUEUE, CPU_TASKS = 1000, 100000, 3000
CRON_JOBS, CRON_DUE = 2000, 1000
POLL_SECONDS, TIMEOUT = 0.01, 120
LATENCY_TASKS, IDLE_SECONDS = 50, 0.05
LONG_RUNS, LONG_RUN_SECONDS = 100, 60
FEW_KEYS = 100  # more than the slots, so that the keys do not limit the parallelism
KEYS_QUOTA_BYTES = 256 << 20  # The default is too small for a long queue with keys.
HANDLERS = """return {
  empty = function(postpone_ms, run) if postpone_ms then run:postpone(postpone_ms) end end,
  clock = function() return require("moonkeeper").time.wall_ms() end }"""


def wait_for_workers(client, queue):
    def have_joined():
        with contextlib.suppress(RpcError):  # The queue does not exist yet.
            return (
                len(
                    client.call("query", "mk.jobs", "poll", {"queue": queue, "limit": 0})["workers"]
                )
                == NODES
            )

    wait_until(have_joined, TIMEOUT, "every node to offer its slots")


class TaskQueue:
    """A cluster that runs bundled:tasks with the kinds `empty` (a Lua function) and `program`."""

    def __init__(self, binary):
        directory = tempfile.mkdtemp(prefix="moonkeeper-")
        pathlib.Path(directory, "handlers.lua").write_text(HANDLERS, encoding="ascii")
        self.cluster = ProductionCluster(
            binary,
            NODES,
            directory,
            apps=f"""{{ script = "bundled:tasks", config = {{
            slots = {SLOTS}, handlers_dir = "{directory}", kinds = {{ empty = {{ handler = "handlers.empty" }},
              clock = {{ handler = "handlers.clock" }}, program = {{ argv = {{ "true" }} }} }} }} }}""",
        )
        self.client = self.cleanup = None

    def __enter__(self):
        with contextlib.ExitStack() as stack:
            leader = stack.enter_context(self.cluster).wait_settled()
            self.client = stack.enter_context(contextlib.closing(Client(leader.address())))
            wait_for_workers(self.client, "tasks")
            self.cleanup = stack.pop_all()
        return self

    def __exit__(self, *error):
        return self.cleanup.__exit__(*error)

    def command(self, name, kind):
        return self.client.call("propose", "mk.jobs", name, {"queue": "tasks", "kind": kind})

    def record(self, kind):
        return self.client.call(
            "query", "mk.jobs", "kind", {"queue": "tasks", "kind": kind}, {"read": "local"}
        )["kind"]

    def submit(self, kind, count, keys=None, **options):
        """`keys` is an iterator over the concurrency keys of the tasks."""

        def new_task():
            key = {"concurrency_key": f"account-{next(keys)}"} if keys else {}
            return {"queue": "tasks", "kind": kind, **key, **options}

        for first in range(0, count, 500):
            for request in [
                self.client.send("propose", "mk.jobs", "submit", new_task())
                for _ in range(min(500, count - first))
            ]:
                self.client.wait(request)

    def fill(self, kind, count):
        """Submits tasks until `count` are ready. They do not start yet."""
        self.command("pause", kind)
        record = self.record(kind)
        self.submit(kind, count - record["queued"] + record.get("delayed", 0))
        self.wait_idle()

    def count_done(self, kind):
        counts = dict(self.record(kind)["counts"])
        assert set(counts) <= {"ok"}, counts
        return counts.get("ok", 0)

    def start_delay_us(self):
        """Returns the mean time from the submission of a task to the start of its function."""
        delays = []
        for _ in range(LATENCY_TASKS):
            time.sleep(IDLE_SECONDS)
            submitted = time.time()
            args = {"queue": "tasks", "id": self.command("submit", "clock")["id"], "finished": True}
            task = self.client.call("query", "mk.jobs", "run", args, {"changed_from": 1})
            delays.append((task["result"] + 0.5) * 1000 - submitted * 1e6)  # The clock rounds down.
        return statistics.mean(delays)

    def cpu_seconds(self):
        """Returns the CPU time of all threads of the nodes."""
        return (
            sum(
                int(stat.read_text().split()[0])
                for node in self.cluster.nodes
                for stat in pathlib.Path(f"/proc/{node.node_pid()}/task").glob("*/schedstat")
            )
            / 1e9
        )

    def wait_idle(self):
        """Waits until the nodes have caught up with the log and trimmed the history."""

        def is_idle():
            before = self.cpu_seconds()
            time.sleep(0.3)
            return self.cpu_seconds() - before < 0.02

        wait_until(is_idle, TIMEOUT, "the nodes to become idle")

    def run(self, kind, count):
        """Runs at least `count` tasks. Returns the seconds that those took, and the CPU seconds per task."""
        done_before, cpu_before, start = self.count_done(kind), self.cpu_seconds(), time.monotonic()
        self.command("resume", kind)
        while self.count_done(kind) < done_before + count:
            assert time.monotonic() - start < TIMEOUT, "the tasks did not finish"
            time.sleep(POLL_SECONDS)
        seconds = time.monotonic() - start
        self.command("pause", kind)
        self.wait_idle()
        return seconds, (self.cpu_seconds() - cpu_before) / (self.count_done(kind) - done_before)

    def drain_rate(self, kind, count):
        self.fill(kind, count)
        return count / self.run(kind, count)[0]


@contextlib.contextmanager
def background(command, **options):
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, **options) as process:
        try:
            yield
        finally:
            process.kill()


def is_listening(port):
    with socket.socket() as s:
        return s.connect_ex(("127.0.0.1", port)) == 0


@contextlib.contextmanager
def bullmq(binary):
    """Starts one Redis server and the workers. Yields a function that runs a mode of the script."""
    prefix = os.path.join(os.path.dirname(os.path.abspath(binary)), "bullmq")
    subprocess.run(
        ["npm", "install", "--silent", "--ignore-scripts", "--prefix", prefix, *NPM_PACKAGES],
        check=True,
    )
    port, env = free_ports(1)[0], {**os.environ, "NODE_PATH": os.path.join(prefix, "node_modules")}
    script = ["node", BULLMQ_SCRIPT, str(port)]
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="redis-"))
        stack.enter_context(
            background(
                [
                    "redis-server",
                    "--port",
                    str(port),
                    "--bind",
                    "127.0.0.1",
                    "--dir",
                    directory,
                    "--save",
                    "",
                    "--appendonly",
                    "yes",
                    "--appendfsync",
                    "always",
                ]
            )
        )
        wait_until(lambda: is_listening(port), TIMEOUT, "Redis")
        for _ in range(NODES):
            stack.enter_context(background([*script, "work", str(SLOTS)], env=env))
        yield lambda *args: float(
            subprocess.check_output([*script, *map(str, args)], env=env, timeout=TIMEOUT)
        )


def summarize(pairs, unit):
    """Returns the cells for both medians and for the median and range of the ratios."""
    ratios = [ours / theirs for ours, theirs in pairs]
    return [
        *(f"{statistics.median(column):,.0f}{unit}" for column in zip(*pairs)),
        f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})",
    ]


def measure_throughput(options):
    with TaskQueue(options.binary) as queue, bullmq(options.binary) as peer:
        # The first pair lets Node.js compile the workers' code.
        pairs = alternate(
            options.pairs + 1,
            lambda: queue.drain_rate("empty", EMPTY_TASKS),
            lambda: EMPTY_TASKS / peer("drain", EMPTY_TASKS),
        )
    return ["Empty Lua tasks, against BullMQ", *summarize(pairs[1:], "/s"), "at least 1.2"]


def measure_latency(options):
    with TaskQueue(options.binary) as queue, bullmq(options.binary) as peer:
        pairs = alternate(
            options.pairs + 1,
            queue.start_delay_us,
            lambda: peer("latency", LATENCY_TASKS, IDLE_SECONDS),
        )
    return ["From submission to start, against BullMQ", *summarize(pairs[1:], " µs"), "at most 2"]


def measure_backlog(options, state="queued"):
    def cpu_us(queue, length):
        """Returns the CPU time per task. Both queues run the same number of tasks between refills, so
        that the cost of starting and stopping is the same."""
        samples = []
        for _ in range(CPU_TASKS // SHORT_QUEUE):
            queue.fill("empty", length)
            samples.append(queue.run("empty", SHORT_QUEUE)[1] * 1e6)
        return statistics.mean(samples)

    with TaskQueue(options.binary) as long, TaskQueue(options.binary) as short:
        ready = LONG_QUEUE if state == "queued" else SHORT_QUEUE
        long.submit("empty", LONG_QUEUE - ready, delay_ms=3600000)
        pairs = alternate(
            options.pairs, lambda: cpu_us(long, ready), lambda: cpu_us(short, SHORT_QUEUE)
        )
    return [
        f"CPU per task with {LONG_QUEUE:,} {state}, against {SHORT_QUEUE:,}",
        *summarize(pairs, " µs"),
        "at most 1.11",
    ]


def measure_keys(options, title, keys, prepare=lambda queue: None):
    """Compares tasks that have these concurrency keys with tasks that have none, in a short queue."""

    def sample(queue, keys):
        """Returns the milliseconds that the tasks take, and the CPU time to submit and run one."""
        queue.command("pause", "empty")
        cpu_before = queue.cpu_seconds()
        queue.submit("empty", SHORT_QUEUE, keys)
        queue.wait_idle()
        submission_cpu = (queue.cpu_seconds() - cpu_before) / SHORT_QUEUE
        seconds, run_cpu = queue.run("empty", SHORT_QUEUE)
        return seconds * 1e3, (submission_cpu + run_cpu) * 1e6

    with TaskQueue(options.binary) as keyed, TaskQueue(options.binary) as plain:
        keyed.cluster.wait_settled().set_quota(KEYS_QUOTA_BYTES)
        prepare(keyed)
        keyed.wait_idle()
        # A sample is short, so there are more of them. The first pair fills the history.
        pairs = alternate(
            3 * options.pairs + 1, lambda: sample(keyed, keys), lambda: sample(plain, None)
        )[1:]
    times = summarize([(ours[0], theirs[0]) for ours, theirs in pairs], " ms")
    cpu = summarize([(ours[1], theirs[1]) for ours, theirs in pairs], " µs")
    return [
        f"{SHORT_QUEUE:,} tasks {title}, against no keys: time; CPU per task",
        *map("; ".join, zip(times, cpu)),
        "at most 1.3",
    ]


def measure_few_keys(options):
    return measure_keys(options, f"with {FEW_KEYS} keys", itertools.cycle(range(FEW_KEYS)))


def measure_busy_key(options):
    def prepare(queue):
        queue.submit("empty", 1 + LONG_QUEUE, itertools.repeat("busy"), args=3600000)

    title = f"with {FEW_KEYS} keys and {LONG_QUEUE:,} behind another key"
    return measure_keys(options, title, itertools.cycle(range(FEW_KEYS)), prepare)


def measure_many_keys(options):
    keys = itertools.count()

    def prepare(queue):
        queue.command("pause", "empty")
        queue.submit("empty", LONG_QUEUE, keys)

    return measure_keys(options, f"of {LONG_QUEUE:,} with a key each", keys, prepare)


def measure_programs(options):
    def xargs_rate():
        start = time.monotonic()
        subprocess.run(
            ["xargs", "-P", str(NODES * SLOTS), "-n", "1", "true"],
            input=b"x\n" * PROGRAM_TASKS,
            check=True,
        )
        return PROGRAM_TASKS / (time.monotonic() - start)

    with TaskQueue(options.binary) as queue:
        pairs = alternate(
            options.pairs, lambda: queue.drain_rate("program", PROGRAM_TASKS), xargs_rate
        )
    return ["Tasks that run `true`, against `xargs -P`", *summarize(pairs, "/s"), "at least 0.4"]


def measure_cron(options):
    """Each run creates a file, whose name identifies the job and whose time is that of the start."""
    due = (int(time.time()) + 10) // 60 * 60 + 60
    schedules = [time.strftime("%M %H * * *", time.gmtime(at)) for at in (due, due + 3600)]
    with tempfile.TemporaryDirectory(prefix="moonkeeper-") as starts:
        jobs = ", ".join(
            f'{{ name = "job{i}", schedule = "{schedules[i >= CRON_DUE]}", tz = "UTC", '
            f'argv = {{ "mktemp", "{starts}/{i}.XXXXXX" }} }}'
            for i in range(CRON_JOBS)
        )
        with ProductionCluster(
            options.binary,
            NODES,
            apps=f'{{ script = "bundled:cron", config = {{ jobs = {{ {jobs} }} }} }}',
        ):
            while len(os.listdir(starts)) < CRON_DUE and time.time() < due + 60:
                time.sleep(0.5)
            time.sleep(5)  # A duplicate would have to start in this time to be noticed.
        files = list(os.scandir(starts))
        runs = collections.Counter(int(file.name.split(".")[0]) for file in files)
        last = (
            f"last start after {max(file.stat().st_mtime for file in files) - due:.1f} s"
            if files
            else "no start"
        )
    wrong = sum(runs[i] != (i < CRON_DUE) for i in range(CRON_JOBS))
    result = f"{wrong} with a wrong number of runs" if wrong else "each ran once"
    return [
        f"{CRON_DUE:,} of {CRON_JOBS:,} cron jobs due in one minute",
        f"{result}; {last}",
        "",
        "",
        "once, within 30 s",
    ]


def measure_entries(options):
    jobs = ", ".join(
        f'{{ name = "job{i}", schedule = "@yearly", argv = {{ "sleep", "{LONG_RUN_SECONDS}" }} }}'
        for i in range(LONG_RUNS)
    )
    apps = f'{{ script = "bundled:cron", config = {{ jobs = {{ {jobs} }} }} }}'
    with ProductionCluster(options.binary, NODES, apps=apps) as cluster:
        with contextlib.closing(Client(cluster.wait_settled().address())) as client:

            def count_jobs(field):
                return sum(
                    field in row["kind"]
                    for row in client.call("query", "mk.jobs", "kinds", {"queue": "cron"})["kinds"]
                )

            wait_for_workers(client, "cron")
            wait_until(lambda: count_jobs("cursor") == LONG_RUNS, TIMEOUT, "the scheduler")
            before = client.call("status")["commit_index"]
            for i in range(LONG_RUNS):
                client.call(
                    "propose",
                    "mk.jobs",
                    "submit",
                    {"queue": "cron", "kind": f"job{i}", "slot": "now"},
                )
            wait_until(lambda: count_jobs("succeeded_ms") == LONG_RUNS, TIMEOUT, "the runs")
            entries = client.call("status")["commit_index"] - before
    return [
        f"Log entries for {LONG_RUNS} concurrent cron runs of {LONG_RUN_SECONDS} s",
        str(entries),
        "",
        "",
        "at most 600",
    ]


CASES = {
    "throughput": measure_throughput,
    "latency": measure_latency,
    "backlog": measure_backlog,
    "delayed": lambda options: measure_backlog(options, "delayed"),
    "few_keys": measure_few_keys,
    "busy_key": measure_busy_key,
    "many_keys": measure_many_keys,
    "programs": measure_programs,
    "cron": measure_cron,
    "entries": measure_entries,
}


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("binary")
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=CASES, default=CASES)
    options = parser.parse_args()
    print("| Measurement | Result | Reference | Ratio | Target |\n|---|---:|---:|---:|---|")
    for name in options.only:
        print("| " + " | ".join(CASES[name](options)) + " |", flush=True)


if __name__ == "__main__":
    main()
