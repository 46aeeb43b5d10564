"""Hosts with addresses, files and clocks of their own on this machine, for tests that root runs.

Each is a network namespace on a bridge, and a mount namespace whose /etc/moonkeeper and /var/lib/moonkeeper nobody else has. The test
itself runs in namespaces, too: no other test meets its names, and nothing is left when it ends, however it ends.
"""
import glob
import os
import shutil
import subprocess
import sys
import tempfile

from cluster import Cluster, ELECTION, Node, wait_until

INSIDE = "MK_HOSTS_INSIDE"
CLIENT, PEER, HTTP = 7117, 7118, 7119
SECRET = "a secret of all first members, 43 characters"


def in_namespaces():
    """Start this program again in namespaces of its own, and return there. Where that cannot be, say why and end."""
    if INSIDE in os.environ:
        return
    unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    why = None
    if os.geteuid() != 0:
        why = "only root can make network namespaces"
    elif not (shutil.which("ip") and shutil.which("unshare")):
        why = "there is no ip or unshare: apt-get install iproute2 util-linux"
    elif subprocess.run([*unshare, "true"], stderr=subprocess.DEVNULL, check=False).returncode != 0:
        why = "this machine allows no namespaces"
    if why:
        print(f"skipped: {why}")
        sys.exit(77)
    os.environ[INSIDE] = "1"
    # The first process there is to reap what others leave: a shell does.
    os.execvp(unshare[0], [*unshare, "sh", "-c", '"$@"; exit $?', "sh", sys.executable, *sys.argv])


def ip(*arguments):
    subprocess.run(["ip", *arguments], check=True)


class Host(Node):
    """Number i is 10.0.0.i. It is there from the first moment; its node is started by start()."""

    def __init__(self, network, i):
        super().__init__(network, f"n{i}", CLIENT, PEER, HTTP)
        self.host, self.link = f"10.0.0.{i}", f"host{i}"
        self.etc = os.path.join(network.folder, self.name, "etc")
        self.data = os.path.join(network.folder, self.name, "data")
        self.config = os.path.join(self.etc, "node.lua")
        os.makedirs(self.etc)
        os.makedirs(self.data)
        self.holder = subprocess.Popen(
            ["unshare", "--net", "--mount", "--uts", "sh", "-ec",
             'mount --bind "$1" /etc/moonkeeper; mount --bind "$2" /var/lib/moonkeeper; hostname "$3"; ip link set lo up; '
             'echo; exec sleep infinity', "sh", self.etc, self.data, f"host{i}"], stdout=subprocess.PIPE)
        assert self.holder.stdout.read(1), "the host's namespaces could not be made"
        ip("link", "add", self.link, "type", "veth", "peer", "name", "eth0", "netns", str(self.holder.pid))
        ip("link", "set", self.link, "master", "bridge", "up")
        self.run(["ip", "address", "add", f"{self.host}/24", "dev", "eth0"], check=True)
        self.run(["ip", "link", "set", "eth0", "up"], check=True)

    def command(self, argv):
        return ["nsenter", "--target", str(self.holder.pid), "--net", "--mount", "--uts", "--wd=/", "--", *argv]

    def run(self, argv, timeout=60, **options):
        """Run a program there to its end, as subprocess.run() does, with its output as text."""
        return subprocess.run(self.command(argv), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                              stderr=subprocess.PIPE, text=True, timeout=timeout, **options)

    def moonkeeper(self, *arguments, **options):
        """What the operator of this host types."""
        return self.run([self.cluster.binary, *arguments], **options)

    def address(self):
        return f"{self.data}/client.sock"

    def start(self, binary=None, years_ahead=0):
        """With another program; with a clock on the wall that is wrong."""
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(self.command([binary or self.cluster.binary, "start"]), stdout=log, stderr=log,
                                            env={**os.environ, **(self.cluster.wall_clock(years_ahead) if years_ahead else {})})

    def log_text(self):
        with open(self.log, encoding="utf-8") as log:
            return log.read()

    def cut(self):
        """Pull the plug of its network."""
        ip("link", "set", self.link, "down")

    def heal(self):
        ip("link", "set", self.link, "up")

    def die(self):
        """The machine is gone, all at once: nobody is told. heal() and start() are its way back."""
        self.cut()
        here = os.readlink(f"/proc/{self.holder.pid}/ns/net")
        while pids := [pid for pid in map(int, filter(str.isdigit, os.listdir("/proc")))
                       if pid != self.holder.pid and network_of(pid) == here]:
            for pid in pids:
                try:
                    os.kill(pid, 9)
                except ProcessLookupError:
                    pass
        self.process.wait()


    def new_disk(self):
        """What was in /var/lib/moonkeeper is lost."""
        for name in os.listdir(self.data):
            path = os.path.join(self.data, name)
            (shutil.rmtree if os.path.isdir(path) else os.remove)(path)


def network_of(pid):
    try:
        return os.readlink(f"/proc/{pid}/ns/net")
    except OSError:  # it is over
        return None


class Hosts(Cluster):
    """n hosts, and this program beside them as 10.0.0.254. After in_namespaces(). No node is started."""

    def __init__(self, binary, n=3):
        self.binary, self.folder = os.path.abspath(binary), tempfile.mkdtemp(prefix="moonkeeper-hosts-")
        self.nodes, self.tls = [], False
        ip("link", "set", "lo", "up")
        ip("link", "add", "bridge", "type", "bridge")
        ip("address", "add", "10.0.0.254/24", "dev", "bridge")
        ip("link", "set", "bridge", "up")
        for folder in ("/etc", "/var/lib"):  # where their folders will be
            self.add_folder(folder, "moonkeeper")
        for _ in range(n):
            self.add()

    def add_folder(self, where, name):
        """A folder that only this test sees, even if the machine has none."""
        if os.path.isdir(os.path.join(where, name)):
            return
        layers = tempfile.mkdtemp(dir=self.folder)
        subprocess.run(["mount", "-t", "tmpfs", "tmpfs", layers], check=True)  # not every file system can be a layer
        upper, work = os.path.join(layers, "upper"), os.path.join(layers, "work")
        os.makedirs(os.path.join(upper, name))
        os.mkdir(work)
        subprocess.run(["mount", "-t", "overlay", "overlay", "-o", f"lowerdir={where},upperdir={upper},workdir={work}", where],
                       check=True)

    def add(self):
        """One more host."""
        self.nodes.append(Host(self, len(self.nodes) + 1))
        return self.nodes[-1]

    def configure(self, extra=ELECTION):
        """The same file on all hosts, but for the name."""
        members = ", ".join(f'{{ id = "{x.name}", peer = "{x.host}:{PEER}", client = "{x.host}:{CLIENT}" }}' for x in self.nodes)
        for x in self.nodes:
            with open(x.config, "w", encoding="utf-8") as f:
                f.write(f'return {{ cluster = "hosts", id = "{x.name}", members = {{ {members} }}, http = "{x.host}:{HTTP}",\n'
                        f'  secret = "{SECRET}", {extra} }}\n')

    def wall_clock(self, years_ahead):
        """The environment of a process whose clock on the wall is wrong."""
        library = os.path.join(self.folder, "wall_clock.so")
        if not os.path.exists(library):
            source = os.path.join(os.path.dirname(os.path.abspath(__file__)), "wall_clock.c")
            subprocess.run(["cc", "-D_GNU_SOURCE", "-shared", "-fPIC", "-o", library, source], check=True)
        return {"LD_PRELOAD": library, "WALL_CLOCK_S": str(years_ahead * 31557600)}

    def __enter__(self):
        return self

    def __exit__(self, *error):
        for x in self.nodes:
            if x.process is not None and x.process.poll() is None:
                x.die()
            ip("link", "delete", x.link)
            x.holder.kill()
            x.holder.communicate()
        ip("link", "delete", "bridge")
        for layers in glob.glob(os.path.join(self.folder, "tmp*")):
            subprocess.run(["umount", "--lazy", layers], check=False)
        super().__exit__(*error)

    def start(self, **how):
        for x in self.nodes:
            x.start(**how)
        return self.wait_settled()

    def others(self, *some):
        return [x for x in self.nodes if x not in some]


__all__ = ["Hosts", "in_namespaces", "wait_until"]
