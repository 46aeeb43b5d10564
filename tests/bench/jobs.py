#!/usr/bin/env python3
# Packages: redis-server nodejs|npm
"""Measures the bundled tasks and cron scripts at scale, and prints the table in README.md.

Each case uses three nodes with the default limits. Tasks require a label, so a case first fills the
queue and then starts the clock by setting that label. BullMQ is installed from npm next to the binary.

    ./do bench jobs [--pairs 3] [--only CASE...]"""
import argparse
import collections
import contextlib
import os
import pathlib
import re
import socket
import statistics
import subprocess
import sys
import tempfile
import time

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
from compare import Client, ProductionCluster, free_ports, wait_until  # noqa: E402
from hooks import alternate  # noqa: E402

NPM_PACKAGES = ["bullmq@6.9.0", "ioredis@6.2.0"]
BULLMQ_SCRIPT = os.path.join(os.path.dirname(os.path.abspath(__file__)), "lib", "bullmq.js")
NODES, SLOTS = 3, 16
EMPTY_TASKS, PROGRAM_TASKS = 10000, 2000
SHORT_QUEUE, LONG_QUEUE, CPU_TASKS = 1000, 100000, 3000
CRON_JOBS, CRON_DUE = 2000, 1000
POLL_SECONDS, TIMEOUT = 0.01, 120


class TaskQueue:
    """A cluster that runs bundled:tasks with the kinds `empty` (a Lua function) and `program`."""

    def __init__(self, binary):
        directory = tempfile.mkdtemp(prefix="moonkeeper-")
        pathlib.Path(directory, "handlers.lua").write_text("return { empty = function() end }", encoding="ascii")
        self.cluster = ProductionCluster(binary, NODES, directory, apps=f"""{{ script = "bundled:tasks", config = {{
            slots = {SLOTS}, handlers_dir = "{directory}", kinds = {{
              empty = {{ handler = "handlers.empty", labels = {{ "open" }} }},
              program = {{ argv = {{ "true" }}, labels = {{ "open" }} }} }} }} }}""")
        self.queued = collections.deque()  # keys, oldest first
        self.client = self.cleanup = None

    def __enter__(self):
        with contextlib.ExitStack() as stack:
            leader = stack.enter_context(self.cluster).wait_settled()
            self.client = stack.enter_context(contextlib.closing(Client(leader.address())))
            wait_until(lambda: len(self.client.call("query", "kv", "list", {"prefix": "tasks/node/"})["items"]) == NODES,
                       TIMEOUT, "every node to offer its slots")
            self.cleanup = stack.pop_all()
        return self

    def __exit__(self, *error):
        return self.cleanup.__exit__(*error)

    def fill(self, kind, count):
        """Submits tasks until `count` are queued. They do not start yet."""
        task = {"prefix": "tasks/task/", "value": {"state": "queued", "kind": kind}}
        while len(self.queued) < count:
            requests = [self.client.send("propose", "kv", "create", task) for _ in range(min(500, count - len(self.queued)))]
            self.queued.extend(self.client.wait(request)["key"] for request in requests)
        self.wait_idle()

    def set_labels(self, labels):
        self.client.call("propose", "kv", "txn", {"ops": [
            {"op": "set", "key": f"mk.control/node/{node.name}/labels", "value": {"labels": labels}}
            for node in self.cluster.nodes]})

    def state(self, key):
        """Returns the state of a task. A task that has left the history was done; see count_done()."""
        return self.client.call("query", "kv", "get", {"key": key}, {"read": "local"}).get("value", {"state": "done"})["state"]

    def count_done(self):
        counts = collections.Counter()
        for node in self.cluster.nodes:
            text = node.http_request("GET", "/metrics")[1]
            for outcome, count in re.findall(r'tasks_runs_total\{.*outcome="(\w+)".*\} (\d+)', text):
                counts[outcome] += int(count)
        assert set(counts) <= {"done"}, counts
        return counts["done"]

    def cpu_seconds(self):
        """Returns the CPU time of all threads of the nodes."""
        return sum(int(stat.read_text().split()[0]) for node in self.cluster.nodes
                   for stat in pathlib.Path(f"/proc/{node.node_pid()}/task").glob("*/schedstat")) / 1e9

    def wait_idle(self):
        """Waits until the nodes have caught up with the log and trimmed the history."""
        def is_idle():
            before = self.cpu_seconds()
            time.sleep(0.3)
            return self.cpu_seconds() - before < 0.02
        wait_until(is_idle, TIMEOUT, "the nodes to become idle")

    def run(self, count):
        """Runs at least the oldest `count` tasks. Returns the seconds that those took, and the CPU
        seconds per task."""
        done_before, cpu_before, start = self.count_done(), self.cpu_seconds(), time.monotonic()
        self.set_labels(["open"])
        for position in range(count - 1, count - 1 - NODES * SLOTS, -1):
            while self.state(self.queued[position]) != "done":
                assert time.monotonic() - start < TIMEOUT, "the tasks did not finish"
                time.sleep(POLL_SECONDS)
        seconds = time.monotonic() - start
        self.set_labels([])
        self.wait_idle()
        cpu, done = self.cpu_seconds() - cpu_before, self.count_done() - done_before
        assert count <= done <= len(self.queued), f"{done} tasks are done instead of {count}"
        for _ in range(done):
            self.queued.popleft()
        return seconds, cpu / done

    def drain_rate(self, kind, count):
        self.fill(kind, count)
        return count / self.run(count)[0]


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
    """Starts one Redis server and the workers. Yields a function that returns the jobs per second."""
    prefix = os.path.join(os.path.dirname(os.path.abspath(binary)), "bullmq")
    subprocess.run(["npm", "install", "--silent", "--ignore-scripts", "--prefix", prefix, *NPM_PACKAGES], check=True)
    port, env = free_ports(1)[0], {**os.environ, "NODE_PATH": os.path.join(prefix, "node_modules")}
    script = ["node", BULLMQ_SCRIPT, str(port)]
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="redis-"))
        stack.enter_context(background(["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--dir", directory,
                                        "--save", "", "--appendonly", "yes", "--appendfsync", "always"]))
        wait_until(lambda: is_listening(port), TIMEOUT, "Redis")
        for _ in range(NODES):
            stack.enter_context(background([*script, "work", str(SLOTS)], env=env))
        yield lambda count: count / float(subprocess.check_output([*script, "drain", str(count)], env=env, timeout=TIMEOUT))


def summarize(pairs, unit):
    """Returns the cells for both medians and for the median and range of the ratios."""
    ratios = [ours / theirs for ours, theirs in pairs]
    return [*(f"{statistics.median(column):,.0f}{unit}" for column in zip(*pairs)),
            f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"]


def measure_throughput(options):
    with TaskQueue(options.binary) as queue, bullmq(options.binary) as bullmq_rate:
        # The first pair lets Node.js compile the workers' code.
        pairs = alternate(options.pairs + 1, lambda: queue.drain_rate("empty", EMPTY_TASKS), lambda: bullmq_rate(EMPTY_TASKS))
    return ["Empty Lua tasks, against BullMQ", *summarize(pairs[1:], "/s"), "at least 1"]


def measure_backlog(options):
    def cpu_us(queue, length):
        """Returns the CPU time per task. Both queues run the same number of tasks between refills, so
        that the cost of starting and stopping is the same."""
        samples = []
        for _ in range(CPU_TASKS // SHORT_QUEUE):
            queue.fill("empty", length)
            samples.append(queue.run(SHORT_QUEUE)[1] * 1e6)
        return statistics.mean(samples)
    with TaskQueue(options.binary) as long, TaskQueue(options.binary) as short:
        pairs = alternate(options.pairs, lambda: cpu_us(long, LONG_QUEUE), lambda: cpu_us(short, SHORT_QUEUE))
    return [f"CPU per task with {LONG_QUEUE:,} queued, against {SHORT_QUEUE:,}", *summarize(pairs, " µs"), "at most 1.5"]


def measure_programs(options):
    def xargs_rate():
        start = time.monotonic()
        subprocess.run(["xargs", "-P", str(NODES * SLOTS), "-n", "1", "true"], input=b"x\n" * PROGRAM_TASKS, check=True)
        return PROGRAM_TASKS / (time.monotonic() - start)
    with TaskQueue(options.binary) as queue:
        pairs = alternate(options.pairs, lambda: queue.drain_rate("program", PROGRAM_TASKS), xargs_rate)
    return ["Tasks that run `true`, against `xargs -P`", *summarize(pairs, "/s"), "at least 0.3"]


def measure_cron(options):
    """Each run creates a file, whose name identifies the job and whose time is that of the start."""
    due = (int(time.time()) + 10) // 60 * 60 + 60
    schedules = [time.strftime("%M %H * * *", time.gmtime(at)) for at in (due, due + 3600)]
    with tempfile.TemporaryDirectory(prefix="moonkeeper-") as starts:
        jobs = ", ".join(f'{{ name = "job{i}", schedule = "{schedules[i >= CRON_DUE]}", tz = "UTC", '
                         f'argv = {{ "mktemp", "{starts}/{i}.XXXXXX" }} }}' for i in range(CRON_JOBS))
        with ProductionCluster(options.binary, NODES, apps=f'{{ script = "bundled:cron", config = {{ jobs = {{ {jobs} }} }} }}'):
            while len(os.listdir(starts)) < CRON_DUE and time.time() < due + 60:
                time.sleep(0.5)
            time.sleep(5)  # A duplicate would have to start in this time to be noticed.
        files = list(os.scandir(starts))
        runs = collections.Counter(int(file.name.split(".")[0]) for file in files)
        last = f"last start after {max(file.stat().st_mtime for file in files) - due:.1f} s" if files else "no start"
    wrong = sum(runs[i] != (i < CRON_DUE) for i in range(CRON_JOBS))
    result = f"{wrong} with a wrong number of runs" if wrong else "each ran once"
    return [f"{CRON_DUE:,} of {CRON_JOBS:,} cron jobs due in one minute", f"{result}; {last}", "", "", "once, within 30 s"]


CASES = {"throughput": measure_throughput, "backlog": measure_backlog, "programs": measure_programs, "cron": measure_cron}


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
