"""The faults of the endurance test. Each method of Faults injects one fault and then ends it."""
import concurrent.futures
import contextlib
import signal

from apps import DEFECTS, SOURCES
from virtual_ip import checked, kill_together, process_tree, send_signal

NAMES = ["process_crash", "crash_of_all_processes", "restart", "host_failure", "quorum_loss", "pause", "partition",
         "one_way_partition", "link_failure", "deployment", "broken_deployment", "deployment_during_fault"]
DURATIONS_S = [0.5, 2, 4, 7, 12, 20]  # on both sides of the election timeout and of the leases


class Faults:
    def __init__(self, administrator, rng, survivor, log, wait):
        """No fault ends a process on the host `survivor`. wait(seconds) raises the failures of checks."""
        self.administrator, self.hosts, self.rng = administrator, administrator.hosts, rng
        self.mortal, self.log, self.wait = self.hosts.others(survivor), log, wait
        self.restarted = set()  # hosts whose nodes were ended on purpose

    def choose(self, candidates):
        """Returns a random host, and prefers the leader."""
        host, prefers_leader, leader = self.rng.choice(candidates), self.rng.random() < 0.5, self.hosts.leader()
        host = leader if prefers_leader and leader in candidates else host
        self.log(f"  target: {host.name}{', the leader' if host is leader else ''}")
        return host

    def choose_to_restart(self):
        """Returns a host whose node may be ended. Half of the time, that node is made the leader first."""
        host = self.rng.choice(self.mortal)
        if self.rng.random() < 0.5:
            self.administrator.run("transfer", host.name)  # The fault is also valid if this fails.
        self.log(f"  target: {host.name}{', the leader' if host is self.hosts.leader() else ''}")
        self.restarted.add(host)
        return host

    def hold(self, durations=DURATIONS_S):
        seconds = self.rng.choice(durations)
        self.log(f"  duration: {seconds} s")
        self.wait(seconds)

    def fail_hosts(self, hosts, durations):
        for host in hosts:
            host.crash()
            checked(host.run(["ip", "address", "flush", "dev", "eth0", "secondary"]))  # as a reboot does
        self.hold(durations)
        for host in hosts:
            host.heal()
            host.start()

    def drop_packets(self, links):
        with contextlib.ExitStack() as stack:
            for source, target in links:
                stack.enter_context(self.hosts.drop_packets(source, target))
            self.hold()

    def process_crash(self):
        self.choose_to_restart().kill()

    def crash_of_all_processes(self):
        host = self.choose_to_restart()
        kill_together(lambda: process_tree(host.guardian_pid()))
        host.process.wait()
        self.hold()
        host.start()

    def restart(self):
        host = self.choose_to_restart()
        code = host.stop(60)
        assert code == 0, f"{host.name} exited with {code} on SIGTERM"
        host.start()

    def host_failure(self):
        self.fail_hosts([self.choose_to_restart()], DURATIONS_S)

    def quorum_loss(self):
        self.restarted.update(self.mortal)
        self.fail_hosts(self.mortal, [20, 25])

    def pause(self):
        """Stops a node, with or without its guardian. A frozen host has no guarantees."""
        host = self.choose(self.hosts.nodes)
        pids = [host.node_pid(), host.guardian_pid()][:self.rng.choice([1, 2])]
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
        self.drop_packets([(host, peer) if is_outgoing else (peer, host) for peer in self.hosts.others(host)])

    def link_failure(self):
        host = self.choose(self.hosts.nodes)
        host.cut()
        self.hold()
        host.heal()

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
        assert result.returncode != 0 and "rolled back to version" in result.stderr, \
            f"the broken version was not rolled back: {result.stdout}{result.stderr}"

    def deployment_during_fault(self):
        """The rollout can succeed or be rolled back, but it must end."""
        with concurrent.futures.ThreadPoolExecutor() as pool:
            deployment = pool.submit(self.administrator.deploy, self.choose_app())
            self.wait(self.rng.uniform(0, 2))
            fault = self.rng.choice([self.process_crash, self.host_failure, self.pause, self.partition])
            self.log(f"  fault: {fault.__name__}")
            fault()
            self.log(f"  apps deploy exited with {deployment.result().returncode}")
            self.log(deployment.result().stderr, echo=False)
