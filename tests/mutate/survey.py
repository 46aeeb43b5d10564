"""Lists and runs individual tests, and records which Lua statements each test reaches."""
import ast
import concurrent.futures
import contextlib
import glob
import hashlib
import json
import math
import os
import pathlib
import re
import signal
import subprocess
import sys
import tempfile
import time

UNIT_TESTS = "tests/unit/script/test_*.c", "tests/unit/machine/test_*.c"
SUBJECTS = (pathlib.Path(__file__).parent / "../scenarios/subjects.txt").read_text().split()
SCENARIOS = [f"tests/scenarios/{directory}/*.lua" for directory in (*SUBJECTS, "chaos")]
PYTHON_TESTS = "tests/real/*/*.py", "tests/scenarios/*.py"
# Tests that target the C code and are slow or load the host heavily.
EXCLUDED = set(
    """addresses.py attack.py client_memory.py clients.py clones.py garbage.py graceful_shutdown.py
    grpc_floods.py grpc_history.py guardian.py host_names.py hostile_input.py hosts.py http_clients.py kill9.py
    log.py open_files.py peer_auth.py poison.py released_data.py snapshot.py soak.py upgrade.py user_isolation.py
    test_host_memory.c test_machine_random.c test_pattern.c test_st.c test_st_tracked.c""".split()
)
EXCLUDED_CLASSES = {"KnownBugs"}  # Full explorations, which take minutes.
SURVEY_TIMEOUT_S = 120


class Test:
    def __init__(self, file, case, command, is_simulated=False):
        self.file, self.name, self.command = file, f"{file} {case}".strip(), command
        self.is_simulated = is_simulated  # The outcome is independent of the host's load.
        self.seconds = None  # Duration in the survey.
        self.reached = {}  # Maps the path of a Lua file to the numbers of the statements that ran.

    def run(self, tree, limit_s, environment=()):
        """Returns whether the test passed, and its duration. For a simulation, the duration and its limit
        are in CPU time, so that they do not depend on the load of the host."""
        command = self.command
        if self.is_simulated:
            command = ["sh", "-c", f'ulimit -t {math.ceil(limit_s)} && exec "$@"', "sh", *command]
        with tempfile.TemporaryDirectory() as scratch:  # Failed tests leave their files behind.
            os.chmod(scratch, 0o1777)
            start = time.monotonic()
            process = subprocess.Popen(
                command,
                cwd=tree.source,
                env={**os.environ, "TMPDIR": scratch, **dict(environment)},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
            try:
                if self.is_simulated:
                    _, status, usage = os.wait4(process.pid, 0)
                    return status == 0, usage.ru_utime + usage.ru_stime
                return (
                    process.wait(limit_s) in (0, 77),
                    time.monotonic() - start,
                )  # 77 means skipped.
            except subprocess.TimeoutExpired:
                return False, limit_s
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()


def find_files(tree, patterns):
    paths = sorted(
        path for pattern in patterns for path in glob.glob(pattern, root_dir=tree.source)
    )
    return [path for path in paths if os.path.basename(path) not in EXCLUDED]


def python_cases(text):
    """Returns the unittest cases of a file, or [""] if it can only run as a whole."""
    groups = [
        node
        for node in ast.parse(text).body
        if isinstance(node, ast.ClassDef) and node.name not in EXCLUDED_CLASSES
    ]
    return [
        f"{group.name}.{case.name}"
        for group in groups
        for case in group.body
        if isinstance(case, ast.FunctionDef) and case.name.startswith("test")
    ] or [""]


def build_tests(tree):
    """Builds the programs and returns the tests."""
    binary = os.path.join(tree.build_dir, "moonkeeper")
    targets = {
        file: file.removeprefix("tests/").removesuffix(".c").replace("/", "_")
        for file in find_files(tree, UNIT_TESTS)
    }
    tree.build(["moonkeeper", *targets.values()])
    tests = [
        Test(file, "", [os.path.join(tree.build_dir, "tests", target)])
        for file, target in targets.items()
    ]
    listing = subprocess.check_output(
        [binary, "test", "--list", *find_files(tree, SCENARIOS)], cwd=tree.source, text=True
    )
    for file, case in re.findall(r"^(\S+?):\d+: (.*) \(sim\b[^()]*\)$", listing, re.MULTILINE):
        tests.append(
            Test(
                file,
                case,
                [binary, "test", file, "--filter", case, "--seed", "1", "--jobs", "1"],
                True,
            )
        )
    for file in find_files(tree, PYTHON_TESTS):
        for case in python_cases(tree.read(file)):
            tests.append(Test(file, case, [sys.executable, file, binary, *case.split()]))
    return tests


def digest(text):
    return hashlib.sha256(text.encode()).hexdigest()[:16]


class Survey:
    """Runs each test once on sources with probes. The results are cached until the test's file changes."""

    def __init__(self, tree, sources):
        self.tree, self.sources = tree, {source.path: source for source in sources}
        self.digests = {source.path: digest(source.text) for source in sources}
        self.path = os.path.join(os.path.dirname(tree.build_dir), "survey.jsonl")
        self.first_probe, self.probe_count = {}, 0
        for source in sources:
            self.first_probe[source.path] = self.probe_count
            self.probe_count += len(source.statements)

    def key(self, test):
        return f"{test.name} {digest(self.tree.read(test.file))}"

    def measure(self, test):
        """Returns the record of a test. The test may fail, because probes use up instruction budgets."""
        with tempfile.NamedTemporaryFile() as file:
            file.truncate(self.probe_count)
            os.chmod(file.name, 0o666)  # Some tests switch users.
            passed, seconds = test.run(self.tree, SURVEY_TIMEOUT_S, {"MK_PROBES": file.name})
            probes = file.read()
        reached = {}
        for path, first in self.first_probe.items():
            numbers = [n for n in range(len(self.sources[path].statements)) if probes[first + n]]
            if numbers:
                reached[path] = self.digests[path], numbers
        return {"key": self.key(test), "passed": passed, "seconds": seconds, "reached": reached}

    def update(self, tests):
        """Surveys the tests that have no record, and returns the records by key."""
        with open(self.path, "a+") as cache:
            cache.seek(0)
            records = {record["key"]: record for record in map(json.loads, cache)}
            missing = [test for test in tests if self.key(test) not in records]
            if missing:
                print(f"recording which Lua statements {len(missing)} tests reach", flush=True)
            probed = {
                path: self.sources[path].with_probes(first)
                for path, first in self.first_probe.items()
            }
            with self.tree.changed(probed):
                for record in self.measure_all(missing):
                    records[record["key"]] = record
                    print(json.dumps(record), file=cache, flush=True)
        return records

    def measure_all(self, tests):
        """Yields records. Tests on real processes are mostly idle, so several run next to one simulation."""
        with (
            concurrent.futures.ThreadPoolExecutor(1) as simulated,
            concurrent.futures.ThreadPoolExecutor(3) as real,
        ):
            futures = [
                (simulated if test.is_simulated else real).submit(self.measure, test)
                for test in tests
            ]
            try:
                for future in concurrent.futures.as_completed(futures):
                    yield future.result()
            finally:
                for future in futures:
                    future.cancel()

    def run(self):
        """Returns all tests, with their durations and reached statements."""
        tests = build_tests(self.tree)
        records = self.update(tests)
        for test in tests:
            record = records[self.key(test)]
            test.seconds = record["seconds"]
            for path, (recorded_digest, numbers) in record["reached"].items():
                if self.digests.get(path) == recorded_digest:
                    test.reached[path] = set(numbers)
                elif path in self.sources:  # The file has been edited, so any statement may run.
                    test.reached[path] = set(range(len(self.sources[path].statements)))
        return tests
