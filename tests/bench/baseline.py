#!/usr/bin/env python3
"""Compares this build with other builds.

    ./do bench baseline OTHER_BINARY [ROUNDS]       write performance, in alternating runs
    ./do bench baseline --instructions [COMMIT...]  instruction counts, which other load hardly affects
    ./do bench baseline --check [COMMIT]            fails if a write costs 1% more than in the last release
    ./do bench baseline --scripts OTHER_BINARY      instructions per write, hook call and task of a script
    ./do bench baseline --day OTHER_BINARY [HOURS]  CPU time of a simulated day with cron and a worker
    ./do bench baseline --manual OTHER_BINARY       CPU time of the first scenarios of the manual
    ./do bench baseline --schedule OTHER_BINARY     CPU time of the README's scenario with a fixed schedule

Counting requires valgrind. --instructions and --check build each commit with the flags of this build, and
leave profiles for callgrind_annotate in build-bench/baseline/profiles/."""
# Packages: valgrind
import contextlib
import json
import os
import pathlib
import re
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import TIMEOUT, ProductionCluster, wait_until  # noqa: E402
from msgpack_rpc import Client, pack  # noqa: E402
from releases import COMMITS, NEWEST, SOURCE, extract_source  # noqa: E402

# ---- elapsed time ----------------------------------------------------------------------------------


def measure(server, client):
    """Returns the writes per second and the single-client latency (ms) of a new three-node cluster."""
    with ProductionCluster(server) as cluster:
        endpoint = f"127.0.0.1:{cluster.wait_settled().client}"
        result = json.loads(
            subprocess.check_output([client, "bench", "--for", "1s", "-o", "json", "-e", endpoint])
        )
    return result["many_clients"]["writes_per_s"], result["one_client"]["p50_ms"]


def compare_times(current, baseline, rounds=15):
    pairs = []
    for i in range(int(rounds)):
        # The order alternates to cancel any advantage.
        if i % 2 == 0:
            old = measure(baseline, current)
            new = measure(current, current)
        else:
            new = measure(current, current)
            old = measure(baseline, current)
        pairs.append((new, old))
    for i, name in enumerate(("writes/s", "latency (ms)")):
        new, old = (statistics.median(pair[side][i] for pair in pairs) for side in (0, 1))
        ratios = [a[i] / b[i] for a, b in pairs]
        print(
            f"{name:14}{new:.2f}, baseline {old:.2f}; median ratio {statistics.median(ratios):.3f} "
            f"(range {min(ratios):.2f} to {max(ratios):.2f})"
        )


# ---- simulated day ---------------------------------------------------------------------------------

DAY_SCENARIO = """
local t = require "moonkeeper.test"
local MINUTES = %d
t.it("a cron job and a worker", function()
  local c <close> = t.cluster { scripts = {
    { script = "bundled:cron",
      config = { jobs = { { name = "job", schedule = "* * * * *", argv = { "job" } } } } },
    { script = "bundled:worker",
      config = { workers = { { name = "web", argv = { "web" } } } } },
  } }
  c:program("job", { run_ms = 1000 })
  c:program "web"
  c:start()
  c:run_for(MINUTES * 60000)
  t.ge(#c:programs "job", MINUTES - 1)
  t.eq(#c:programs "web", 1)
end, { timeout_ms = (MINUTES + 1) * 60000 })
"""


def measure_cpu_s(*command, check=True, stdout=sys.stderr):
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(command, check=check, stdout=stdout)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def compare_days(current, baseline, hours=24):
    with tempfile.NamedTemporaryFile("w", suffix=".lua") as file:
        file.write(DAY_SCENARIO % (60 * int(hours)))
        file.flush()
        new, old = (measure_cpu_s(binary, "test", file.name) for binary in (current, baseline))
    print(f"CPU seconds for {hours} h: {new:.1f}, baseline {old:.1f}; ratio {new / old:.2f}")


@contextlib.contextmanager
def enter_examples(*pages):
    """Changes to a temporary directory that has the examples of the pages."""
    with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
        for page in pages:
            text = pathlib.Path(SOURCE, page).read_text()
            for code, name in re.findall(r"```lua\n(-- (\w+\.lua).*?)```", text, re.DOTALL):
                pathlib.Path(name).write_text(code)
        yield


def compare_tests(title, binaries, arguments, rounds, check):
    ratios = []
    for _ in range(int(rounds)):
        new, old = (
            measure_cpu_s(binary, "test", *arguments, check=check, stdout=subprocess.DEVNULL)
            for binary in binaries
        )
        ratios.append(new / old)
    print(
        f"{title}: median ratio of CPU time {statistics.median(ratios):.2f} "
        f"(range {min(ratios):.2f} to {max(ratios):.2f})"
    )


def compare_manual(current, baseline, rounds=7):
    """Runs the scenarios of the tutorial and of the shop. pay_test.lua is meant to fail."""
    binaries = [os.path.abspath(binary) for binary in (current, baseline)]
    with enter_examples("lua/guide/tutorial.md"):
        for path in pathlib.Path(SOURCE, "lua/examples/shop").glob("*.lua"):
            pathlib.Path(path.name).write_text(path.read_text())
        for scenario in sorted(pathlib.Path().glob("*_test.lua")):
            compare_tests(scenario, binaries, [scenario], rounds, check=False)


def compare_schedule(current, baseline, rounds=7):
    """Unlike a search, a fixed schedule gives both builds the same work."""
    binaries = [os.path.abspath(binary) for binary in (current, baseline)]
    schedule = '{fault="crash", delay_ms=1500}'
    with enter_examples("lua/guide/tutorial.md"):
        for seeds in "1", "32":
            arguments = ["pay_test.lua", "--jobs", "1", "--seeds", seeds, "--schedule", schedule]
            compare_tests(f"--seeds {seeds}", binaries, arguments, rounds, check=True)


# ---- instruction counts ----------------------------------------------------------------------------

RISE_MAX = 0.01
KEYS = 10000
BURST = 200  # writes
WARM_UP_WRITES = 60000  # enough to fill the log cache and the key history
WRITES = 10000
# valgrind slows a node down about 50 times, which must not cause more heartbeats or snapshots.
SETTINGS = "heartbeat_ms = 1000, election_ms = { 5000, 6000 }, snapshot = { apply_ms = 0 },"
SCENARIO = """
local t = require "moonkeeper.test"
for i = 1, %d do
  t.it("cluster " .. i, function()
    local c <close> = t.cluster { n = 3, heartbeat_ms = 50, election_ms = { 150, 170 } }
    c:start()
    c:wait_leader()
    c:run_for(%d)
  end)
end
"""


def configure_commit(commit, directory):
    """Configures a commit with the settings of the preset `bench`, and returns the build directory."""
    commit = subprocess.check_output(
        ["git", "-C", SOURCE, "rev-parse", "--verify", commit + "^{commit}"], text=True
    )
    directory /= commit.strip()
    if (directory / "build/build.ninja").exists():
        return directory / "build"
    source = extract_source(directory.name, directory)
    presets = json.loads((SOURCE / "CMakePresets.json").read_text())["configurePresets"]
    variables = next(preset["cacheVariables"] for preset in presets if preset["name"] == "bench")
    subprocess.run(
        [
            "cmake",
            "-S",
            source,
            "-B",
            directory / "build",
            "-G",
            "Ninja",
            *(f"-D{name}={value}" for name, value in variables.items()),
        ],
        check=True,
        stdout=subprocess.DEVNULL,
    )
    return directory / "build"


def callgrind(profile, *options):
    # memcpy() and memset() must avoid `rep`, for which valgrind counts one instruction per byte.
    tunables = ":".join(
        f"glibc.cpu.x86_rep_{name}_threshold={1 << 40}" for name in ("movsb", "stosb")
    )
    return [
        "env",
        f"GLIBC_TUNABLES={tunables}",
        "valgrind",
        "-q",
        "--tool=callgrind",
        "--compress-strings=no",
        f"--callgrind-out-file={profile}",
        *options,
    ]


def read_instructions(profile):
    return int(re.search(r"^totals: (\d+)", profile.read_text(), re.MULTILINE)[1])


def read_calls(profile, function):
    return sum(
        map(int, re.findall(rf"^cfn={function}\ncalls=(\d+)", profile.read_text(), re.MULTILINE))
    )


def count_command(directory, *command, options=()):
    """Counts the instructions of a command and its children, and leaves their profiles in the directory."""
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    # A child inherits the counts that its parent has not written yet.
    subprocess.run(
        [*callgrind(directory / "%p", "--dump-before=fork", *options), *command],
        check=True,
        stdout=subprocess.DEVNULL,
    )
    return sum(map(read_instructions, directory.iterdir()))


def write_bursts(client, count):
    """Sends the requests of `./do bench`, but waits after each burst so that batches have a fixed size."""
    for first in range(0, count, BURST):
        ids = range(first, first + BURST)
        keys = (f"bench/{i * 7919 % KEYS:06}" for i in ids)
        client.sock.sendall(
            b"".join(
                pack([0, i, "propose", ["kv", "set", {"key": key, "value": bytes(256)}]])
                for i, key in zip(ids, keys)
            )
        )
        for i in ids:
            client.wait(i)


def finish_scrub(node):
    """Scrubs a node's files now, which postpones its next scrub by 30 seconds per megabyte of log."""
    count = Client(node.address()).call("scrub")
    wait_until(lambda: node.status()["disk"]["scrubs"] >= count, TIMEOUT, f"a scrub on {node.name}")


def count_writes(build, profiles, round_clock):
    """Counts the instructions of all threads of three real nodes."""
    cluster = ProductionCluster(build / "moonkeeper", extra=SETTINGS)
    cluster.wrapper = [
        "env",
        f"LD_PRELOAD={round_clock}",
        *callgrind(f"{cluster.directory}/%p", "--instr-atstart=no"),
    ]
    cluster.flags = ["--no-guardian"]  # valgrind cannot run the memory holder.

    def control(option):
        subprocess.run(
            ["callgrind_control", option, *(str(node.process.pid) for node in cluster.nodes)],
            check=True,
            capture_output=True,
        )

    with cluster:
        leader = (
            cluster.wait_leader()
        )  # The status of an old commit lacks what wait_settled() reads.
        client = Client(leader.address())
        write_bursts(client, WARM_UP_WRITES)
        cluster.wait_applied(leader)
        # A node first scrubs a minute after its start, which on a slow host is during the measurement.
        for node in cluster.nodes:
            finish_scrub(node)
        control("--instr=on")
        write_bursts(client, WRITES)
        cluster.wait_applied(leader)
        control("--dump")
        assert cluster.leader() is leader, "the leader changed during the measurement"
        names = "leader", "follower-1", "follower-2"
        for name, node in zip(names, sorted(cluster.nodes, key=lambda node: node is not leader)):
            shutil.move(f"{cluster.directory}/{node.process.pid}.1", profiles / name)
    on_leader, *on_followers = (read_instructions(profiles / name) / WRITES for name in names)
    return {
        "Write, leader": on_leader,
        "Write, follower": statistics.mean(on_followers),
        "Write, three nodes": on_leader + sum(on_followers),
        "Writes per sync of the leader": WRITES / read_calls(profiles / "leader", "fdatasync"),
    }


def count_simulator(build, profiles):
    """Subtracts a short run from a longer one, which removes the cost of starting."""
    counts = {}
    for workload, seconds in ("idle", 20), ("busy", 1), ("hooked", 1):
        short, long = (
            count_command(
                profiles / workload,
                build / "tests/bench/bench_simulator",
                "--only",
                workload,
                "--runs",
                "1",
                "--seconds",
                str(n),
            )
            for n in (1, 1 + seconds)
        )
        counts[f"Simulated second, {workload}"] = (long - short) / (
            11 * seconds
        )  # It runs for S and for 10 * S.
    return counts


def count_scenarios(build, profiles):
    """Unlike the nodes of bench_simulator, the nodes of a scenario run the built-in apps."""

    def count(name, tests, seconds):
        file = profiles / "scenario.lua"
        file.write_text(SCENARIO % (tests, 1000 * seconds))
        return count_command(
            profiles / name, build / "moonkeeper", "test", file, "--seed", "1", "--jobs", "1"
        )

    # The runner prepares more for a suite than for a single test, so both runs have several tests.
    six = count("scenario-start", 6, 1)
    return {
        "Scenario, test that starts three nodes": (count("scenario-start", 8, 1) - six) / 2,
        "Scenario, idle second": (count("scenario-idle", 6, 11) - six) / 60,
    }


SCRIPT_SCENARIO = """
local t = require "moonkeeper.test"
t.it("work", function()
  local c <close> = t.cluster { n = 1 }
  c:start()
  t.ok(c:wait_leader():eval [[%s for _ = 1, %d do %s end return true]])
end)
"""
LIST = "local list = {} for i = 1, 100 do list[i] = 0 end"
# The preparation, the operation and its count.
SCRIPT_WORKLOADS = {
    "Write": ("", "assert(mk.kv.set('k', 1))", 1000),
    "Write and commit hook": (
        "local calls = mk.task.channel() mk.on('commit', function(ev) calls:send(ev) end)",
        "assert(mk.kv.set('k', 1)) calls:recv()",
        1000,
    ),
    "Event hook": (
        "local calls = mk.task.channel() mk.on('a.b', function(ev) calls:send(ev) end)",
        "mk.emit 'a.b' calls:recv()",
        5000,
    ),
    "Spawned task": ("", "mk.task.spawn(type, 1):join()", 5000),
    "Map of 100 items, 4 at a time": (LIST, "mk.task.map(list, 4, type)", 50),
    "The same with a wait in each call": (LIST, "mk.task.map(list, 4, mk.task.sleep)", 50),
    "Task of a queue": (
        "local q = mk.queue 'q' q:define('k', { run = function() end })",
        "assert(q:wait((assert(q:submit 'k'))))",
        100,
    ),
}

# Only the simulator checks these invariants. The order matters, because a toggle turns collection off at the start.
WITHOUT_INVARIANTS = (
    "--toggle-collect=script_host_check",
    "--toggle-collect=node_check_requests",
    "--collect-atstart=yes",
)


def count_script_operations(binary):
    """Subtracts a run in simulation from one with twice as many operations."""
    counts = {}
    with tempfile.TemporaryDirectory() as directory:
        file = pathlib.Path(directory) / "scenario.lua"
        for name, (preparation, operation, count) in SCRIPT_WORKLOADS.items():
            totals = []
            for repetitions in count, 2 * count:
                file.write_text(SCRIPT_SCENARIO % (preparation, repetitions, operation))
                command = binary, "test", file, "--seed", "1"
                profiles = file.with_name("profiles")
                totals.append(count_command(profiles, *command, options=WITHOUT_INVARIANTS))
            counts[name] = (totals[1] - totals[0]) / count
    return counts


def count_builds(current, commits, is_complete):
    """Returns the counts by row for each commit and for "current". Unless is_complete, only writes are counted."""
    if not shutil.which("valgrind"):
        sys.exit("cannot count instructions: valgrind is not installed")
    this_build = pathlib.Path(current).resolve().parent
    builds = {commit: configure_commit(commit, this_build / "baseline") for commit in commits}
    builds["current"] = this_build
    subprocess.run(
        ["cmake", "--build", this_build, "--target", "round_clock"], check=True, stdout=sys.stderr
    )
    round_clock = this_build / "tests/bench/libround_clock.so"
    columns = {}
    for name, build in builds.items():
        print(f"building and measuring {name}", file=sys.stderr)
        targets = ["moonkeeper", "bench_simulator"] if is_complete else ["moonkeeper"]
        subprocess.run(
            ["cmake", "--build", build, "--target", *targets], check=True, stdout=sys.stderr
        )
        profiles = this_build / "baseline" / "profiles" / name
        profiles.mkdir(parents=True, exist_ok=True)
        columns[name] = count_writes(build, profiles, round_clock)
        if is_complete:
            columns[name] |= count_simulator(build, profiles) | count_scenarios(build, profiles)
    return columns


def print_counts(columns):
    print("| Instructions |", " | ".join(columns), "|\n|---|" + "---:|" * len(columns))
    for row in columns["current"]:
        print(f"| {row} |", " | ".join(f"{column[row]:,.0f}" for column in columns.values()), "|")


def check_writes(current, commit=None):
    commit = commit or COMMITS[NEWEST]
    columns = count_builds(current, [commit], is_complete=False)
    print_counts(columns)
    rise = columns["current"]["Write, three nodes"] / columns[commit]["Write, three nodes"] - 1
    print(f"change in the cost of a write: {rise:+.1%}")
    return (
        f"the limit is {RISE_MAX:+.0%}; compare the profiles in build-bench/baseline/"
        if rise > RISE_MAX
        else 0
    )


def main(current, *arguments):
    if arguments[0] == "--instructions":
        return print_counts(count_builds(current, arguments[1:], is_complete=True))
    if arguments[0] == "--check":
        return check_writes(current, *arguments[1:])
    if arguments[0] == "--scripts":
        binaries = [*arguments[1:], current]
        return print_counts(
            dict(zip([*arguments[1:], "current"], map(count_script_operations, binaries)))
        )
    if arguments[0] == "--day":
        return compare_days(current, *arguments[1:]) if len(arguments) > 1 else __doc__
    if arguments[0] == "--manual":
        return compare_manual(current, *arguments[1:]) if len(arguments) > 1 else __doc__
    if arguments[0] == "--schedule":
        return compare_schedule(current, *arguments[1:]) if len(arguments) > 1 else __doc__
    return compare_times(current, *arguments)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if len(sys.argv) > 2 else __doc__)
