"""Cron jobs, tasks and workers that record their execution, for hosts of systemd_hosts.py.

The hosts share a directory and one kernel. A file lock therefore detects overlapping programs without a clock, and
one file has the starts and ends of all programs in their true order."""
import collections
import contextlib
import fcntl
import pathlib
import time

from msgpack_rpc import RpcError
from retrying_client import RetryingClient

DIRECTORY = "/srv/work"
# The test keeps a program running by locking its gate.
PROGRAM = """cd "$(dirname "$0")"
slot=${CRON_RUN_ID#*/}
attempt="$1 ${slot:-${TASK_ID:-$MOONKEEPER_FENCE}} ${CRON_ATTEMPT:-${TASK_ATTEMPT:-$$}} $(uname -n)"
exec 9>>"$1$TASK_ID.lock"
if flock --nonblock 9; then echo "start $attempt"; else echo "overlap $attempt"; fi >>work.log
flock --shared "$1.gate" sleep 0.2 && echo "end $attempt" >>work.log
"""
DROP_IN = f"[Service]\nReadWritePaths={DIRECTORY}\n"

# `id` is the slot of a run, the ID of a task, or the fencing token of a worker, whose `number` is its PID.
Attempt = collections.namedtuple("Attempt", "name id number node")


def argv(name):
    """Returns the Lua field that runs the program under this name."""
    return f'argv = {{ "sh", "{DIRECTORY}/work.sh", "{name}" }}'


def is_running(host, name=".*"):
    return host.succeeds(["pgrep", "--full", "--exact", f"sh {DIRECTORY}/work.sh {name}"])


class Work:
    """Submits work, and compares what the programs have recorded with the cluster's records."""

    def __init__(self, hosts):
        """The hosts must not have booted yet. Their nodes need DROP_IN."""
        self.hosts, self.directory = hosts, pathlib.Path(hosts.directory, "work")
        self.log = self.directory / "work.log"
        self.tasks = []  # IDs of the acknowledged tasks
        self.requests = collections.Counter()  # number of acknowledged manual runs by job
        self.interruptible = set()  # (task ID, node)
        self.directory.mkdir()
        self.directory.chmod(0o777)
        (self.directory / "work.sh").write_text(PROGRAM)
        self.log.touch()
        self.log.chmod(0o666)
        for host in hosts.nodes:
            host.mount(self.directory, DIRECTORY)

    def call(self, method, *params):
        with contextlib.closing(RetryingClient(self.hosts.nodes)) as client:
            return client.call(method, *params)

    def submit(self, **args):
        return self.call(
            "propose",
            "mk.jobs",
            "submit",
            args,
            {"idempotency_key": f"submit{time.monotonic_ns()}"},
        )["id"]

    def list_all(self, machine, query, field, **args):
        """Yields the elements of all pages, or none if the job engine or the queue does not exist yet."""
        while True:
            try:
                page = self.call("query", machine, query, args)
            except RpcError as error:
                if error.code == "not_found":
                    return
                raise
            yield from page[field]
            if not page.get("next"):
                return
            args["after"] = page["next"]

    def task_records(self):
        return {
            task["id"]: task for task in self.list_all("mk.jobs", "runs", "runs", queue="tasks")
        }

    def run_records(self, job):
        records = {}
        for run in self.list_all("mk.jobs", "runs", "runs", queue="cron", kind=job):
            state = run["state"] if run["state"] in ("queued", "running") else run["outcome"]
            records[run["slot"]] = {**run, "state": state, "reason": run.get("error", "")}
        return records

    def submit_task(self, kind, **options):
        task = self.submit(queue="tasks", kind=kind, **options)
        self.tasks.append(task)
        return task

    def request_run(self, job):
        self.submit(queue="cron", kind=job, slot=time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()))
        self.requests[job] += 1

    @contextlib.contextmanager
    def hold(self, *names):
        """Keeps the programs with these names from finishing."""
        with contextlib.ExitStack() as gates:
            for name in names:
                fcntl.flock(
                    gates.enter_context((self.directory / f"{name}.gate").open("a")), fcntl.LOCK_EX
                )
            yield

    @contextlib.contextmanager
    def interrupting(self, host):
        """Permits the repetition of the tasks that a host runs during the block."""
        finished = {task for task, record in self.task_records().items() if "ended_ms" in record}
        yield
        self.interruptible.update(
            (task, host.name) for task in self.task_records() if task not in finished
        )

    def attempts(self, event, name=None):
        """Returns the attempts that have recorded "start", "overlap" or "end", in that event's order."""
        lines = (line.split() for line in self.log.read_text().split("\n")[:-1])
        return [
            Attempt(program, identifier, int(number), host.replace("host", "n"))
            for kind, program, identifier, number, host in lines
            if kind == event and name in (None, program)
        ]

    def is_idle(self, jobs):
        """Returns true if all tasks and all requested runs have finished."""
        records = [*self.task_records().values()]
        for job in jobs:
            records += self.run_records(job).values()
        return all("ended_ms" in record for record in records)

    def check_exclusion(self):
        overlaps = self.attempts("overlap")
        assert not overlaps, f"started while another instance was running: {overlaps}"
        starts = collections.Counter(attempt[:3] for attempt in self.attempts("start"))
        repeated = [attempt for attempt, count in starts.items() if count > 1]
        assert not repeated, f"started twice: {repeated}"

    def check_tasks(self, kinds):
        """Checks that every task has succeeded, and that only an interruption has repeated one."""
        records, ends = self.task_records(), set(self.attempts("end"))
        assert sorted(records) == sorted(
            self.tasks
        ), f"lost or unknown tasks: {set(records) ^ set(self.tasks)}"
        for task, record in records.items():
            assert record["state"] == "done" and not record.get(
                "failures"
            ), f"task {task}: {record}"
            assert (
                Attempt(record["kind"], task, record["attempt"], record["node"]) in ends
            ), f"task {task} did not end"
        for attempt in self.attempts("start"):
            if attempt.name in kinds and attempt.number != records[attempt.id]["attempt"]:
                assert (
                    attempt.id,
                    attempt.node,
                ) in self.interruptible, f"repeated without an interruption: {attempt}"

    def check_runs(self, job, has_retries):
        """Checks that every run of a job is recorded with its true result. Returns the records by slot."""
        starts, records = self.attempts("start", job), self.run_records(job)
        ends = self.attempts("end", job)
        assert (
            sum("+" in slot for slot in records) == self.requests[job]
        ), f"a request for {job} was lost or repeated"
        for attempt in starts:
            assert attempt.id in records, f"not recorded: {attempt}"
            assert has_retries or attempt.number == 1, f"repeated: {attempt}"
        for slot, record in records.items():
            last = Attempt(job, slot, record["attempt"], record.get("node"))
            is_true = {
                "ok": last in ends,
                "interrupted": not has_retries,
                "running": True,
                "queued": True,
                "skipped": all(attempt.id != slot for attempt in starts),
            }
            assert is_true.get(record["state"]), f"{job}: {record}"
        return records
