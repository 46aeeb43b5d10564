"""The faults of the endurance test. Each method of Faults injects one fault and then ends it."""
import concurrent.futures
import contextlib
import itertools
import re
import signal

from apps import DEFECTS, RUNNERS, SOURCES, UNITS
from leases import QuorumClock
from monitors import DrainMonitor
from virtual_ip import checked, kill_together, process_tree, send_signal

NAMES = [
    "process_crash",
    "runner_crash",
    "crash_of_all_processes",
    "restart",
    "reboot",
    "host_failure",
    "quorum_loss",
    "pause",
    "partition",
    "one_way_partition",
    "link_failure",
    "carrier_loss",
    "drain",
    "drain_and_upgrade",
    "drain_and_reboot",
    "deployment",
    "broken_deployment",
    "deployment_during_fault",
    "repeated_deployments",
    "broken_host",
    "all_hosts_broken",
    "reinstallation",
]
STOP_S = 120  # A shutdown waits for the cron runs.
STEP_DOWN_S = 3  # time for a leader to notice that it has lost its quorum
DURATIONS_S = [0.5, 2, 4, 7, 12, 26]  # on both sides of the election timeout and of the leases
TOLERATED_S = [2, 4, 7]  # within the stall tolerance
LONG_S, AVAILABLE_S = 12, 45
DEPLOYMENTS = 12  # more than the number of versions that a cluster keeps


class Faults:
    def __init__(self, administrator, rng, survivor, test):
        """No fault ends the node on the host `survivor`. The waits of `test` raise the failures of checks."""
        self.administrator, self.hosts, self.rng = administrator, administrator.hosts, rng
        self.mortal, self.test, self.log, self.wait = (
            self.hosts.others(survivor),
            test,
            test.log,
            test.wait,
        )
        self.restarted = set()  # (host, unit) of the processes that were ended on purpose
        self.drain_monitor, self.quorum_clock = DrainMonitor(), QuorumClock()

    def choose(self, candidates):
        """Returns a random host, and prefers the leader."""
        host, prefers_leader, leader = (
            self.rng.choice(candidates),
            self.rng.random() < 0.5,
            self.hosts.leader(),
        )
        host = leader if prefers_leader and leader in candidates else host
        self.log(f"  target: {host.name}{', the leader' if host is leader else ''}")
        return host

    def choose_to_restart(self, units=UNITS):
        """Returns a host whose node may be ended. Half of the time, that node is made the leader first."""
        host = self.rng.choice(self.mortal)
        if self.rng.random() < 0.5:
            self.administrator.run("transfer", host.name)  # The fault is also valid if this fails.
        self.log(f"  target: {host.name}{', the leader' if host is self.hosts.leader() else ''}")
        self.restarted.update((host, unit) for unit in units)
        return host

    def hold(self, durations=DURATIONS_S, has_quorum=True):
        """A long fault does not end until every service works in spite of it."""
        seconds = self.rng.choice(durations)
        self.log(f"  duration: {seconds} s")
        self.wait(seconds)
        if has_quorum and seconds >= LONG_S:
            self.test.await_progress(AVAILABLE_S)

    def await_report(self, pattern, must_fail):
        def find_missing():
            status = self.administrator.run("status")
            is_reported = re.search(pattern, status.stdout) and (
                status.returncode != 0 or not must_fail
            )
            return [] if is_reported else [status.stdout + status.stderr]

        self.test.await_none(find_missing, f"status with {pattern!r}", AVAILABLE_S)

    @contextlib.contextmanager
    def broken(self, hosts):
        """Makes the cron jobs and nginx fail on hosts whose nodes stay healthy."""
        for host in hosts:
            host.sh("touch /etc/broken")
        for host in hosts:
            send_signal(host.processes("nginx.service"), signal.SIGKILL)
        yield
        for host in hosts:
            host.sh("rm /etc/broken")

    @contextlib.contextmanager
    def drained(self, host):
        checked(self.administrator.run("drain", host.name, "--deadline", "3m"))
        self.log("  drained")
        with self.drain_monitor.watch(host):
            yield
            self.hold()
        checked(self.administrator.run("undrain", host.name))

    def drop_packets(self, links):
        with contextlib.ExitStack() as stack:
            for source, target in links:
                stack.enter_context(self.hosts.drop_packets(source, target))
            self.hold()

    def process_crash(self):
        self.choose_to_restart(["moonkeeper.service"]).kill()

    def runner_crash(self):
        host = self.choose(self.hosts.nodes)
        for unit in RUNNERS:
            self.restarted.add((host, unit))
            show = f"systemctl show -P InvocationID {unit}"
            invocation = host.sh(show)
            send_signal([host.main_pid(unit)], signal.SIGKILL)
            host.eventually(f'[ "$({show})" != {invocation} ] && systemctl is-active {unit}')

    def crash_of_all_processes(self):
        host = self.choose_to_restart()
        kill_together(
            lambda: [
                pid for unit in UNITS if (main := host.main_pid(unit)) for pid in process_tree(main)
            ]
        )
        host.eventually(
            "moonkeeper cleanups clear"
        )  # The outcome of the cleanup commands is unknown.

    def restart(self):
        host = self.choose_to_restart()
        result = host.sh(
            "systemctl stop moonkeeper; systemctl show -P Result moonkeeper", timeout=STOP_S
        )
        assert result == "success", f"{host.name} stopped with the result {result}"
        host.sh("systemctl start moonkeeper")

    def reboot(self):
        self.choose_to_restart().reboot(STOP_S)

    def host_failure(self):
        host = self.choose_to_restart()
        host.power_cut()
        self.hold()
        self.await_report(f"{host.name} +unreachable", must_fail=True)
        host.boot()

    def quorum_loss(self):
        self.restarted.update(itertools.product(self.mortal, UNITS))
        for host in self.mortal:
            host.power_cut()
        self.wait(STEP_DOWN_S)
        with self.quorum_clock.stopped():
            self.hold([20, 25], has_quorum=False)
        for host in self.mortal:
            host.boot()

    def pause(self):
        """Stops a node, with or without its guardian. A frozen host has no guarantees."""
        host = self.choose(self.hosts.nodes)
        pids = [host.node_pid(), host.guardian_pid()][: self.rng.choice([1, 2])]
        send_signal(pids, signal.SIGSTOP)
        self.hold()
        send_signal(pids, signal.SIGCONT)

    def partition(self):
        """Separates a host from one or both of its peers. Clients still reach all hosts."""
        host = self.choose(self.hosts.nodes)
        peers = self.rng.sample(self.hosts.others(host), self.rng.choice([1, 2, 2]))
        self.drop_packets([link for peer in peers for link in ((host, peer), (peer, host))])

    def one_way_partition(self):
        host, is_outgoing = self.choose(self.hosts.nodes), self.rng.random() < 0.5
        self.drop_packets(
            [(host, peer) if is_outgoing else (peer, host) for peer in self.hosts.others(host)]
        )

    def link_failure(self):
        host = self.choose(self.hosts.nodes)
        host.cut()
        self.hold()
        host.heal()

    def carrier_loss(self):
        """Unplugs the holder of the service, or all hosts, for a time that the service must survive."""
        running = {x: pids for x in self.hosts.nodes if (pids := x.processes("nginx.service"))}
        unplugged = self.rng.choice([list(running), self.hosts.nodes])
        self.log(f"  targets: {', '.join(host.name for host in unplugged)}")
        for host in unplugged:
            host.cut()
        self.hold(TOLERATED_S)
        for host in unplugged:
            host.heal()
        self.test.await_progress(AVAILABLE_S)
        if any(host.processes("nginx.service") != pids for host, pids in running.items()):
            # After the previous fault, the service may still have been due to return to its host.
            events = self.administrator.run("events").stdout
            ends = re.findall(r"(?:released|lost|holds) the singleton service/web.*", events)
            assert ends and "preferred node" in ends[-1], f"the service was stopped: {ends[-1:]}"

    def drain(self):
        with self.drained(self.choose(self.hosts.nodes)):
            pass

    def drain_and_upgrade(self):
        with self.drained(host := self.choose_to_restart()):
            host.install()

    def drain_and_reboot(self):
        with self.drained(host := self.choose_to_restart()):
            host.reboot(STOP_S)

    def broken_host(self):
        holders = [host for host in self.hosts.nodes if host.processes("nginx.service")]
        host = self.choose(holders or self.hosts.nodes)
        with self.broken([host]):
            if holders:
                self.await_report(rf"{host.name} \((failing|backoff)\)", must_fail=False)
            self.hold([LONG_S])

    def all_hosts_broken(self):
        with self.broken(self.hosts.nodes):
            for work in "service/web", "job short":
                self.await_report(rf"{work} .*\n  error", must_fail=True)

    def reinstallation(self):
        """Reinstalls packages without a drain, as unattended upgrades do."""
        for host in self.hosts.nodes:
            host.sh("apt-get -qy install --reinstall nginx", timeout=STOP_S)
        self.choose_to_restart().install()

    def repeated_deployments(self):
        name = self.choose_app()
        for _ in range(DEPLOYMENTS):
            checked(self.administrator.deploy(name, "--trial", "0"))
            self.wait(0.1)

    def choose_app(self):
        name = self.rng.choice(list(SOURCES))
        self.log(f"  app: {name}")
        return name

    def deployment(self):
        checked(self.administrator.deploy(self.choose_app()))

    def broken_deployment(self):
        defect = self.rng.choice(DEFECTS)
        self.log(f"  defect: {defect}")
        # The first error ends the trial, so its length only protects against a slow host.
        result = self.administrator.deploy("subscriber", "--trial", "1m", defect=defect)
        assert (
            result.returncode != 0 and "rolled back to version" in result.stderr
        ), f"the broken version was not rolled back: {result.stdout}{result.stderr}"

    def deployment_during_fault(self):
        """The rollout can succeed or be rolled back, but it must end."""
        with concurrent.futures.ThreadPoolExecutor() as pool:
            deployment = pool.submit(self.administrator.deploy, self.choose_app())
            self.wait(self.rng.uniform(0, 2))
            fault = self.rng.choice(
                [self.process_crash, self.host_failure, self.pause, self.partition]
            )
            self.log(f"  fault: {fault.__name__}")
            fault()
            self.log(f"  apps deploy exited with {deployment.result().returncode}")
            self.log(deployment.result().stderr, echo=False)
