"""Boots Debian hosts with systemd as PID 1 on a private network.

The test runs in its own namespaces, and the disks of the hosts are overlays in memory, so processes,
mounts and files disappear with the test. Only the cgroups need to be removed.

A subclass of HostsTest boots three hosts and creates a cluster once for all of its tests, so
each test must leave the hosts usable. Host `n1` has the address 10.0.0.1 on `eth0`, and so on.
The test itself is a client on the same network, at 10.0.0.254. There is no route to the outside.
The hosts have curl, nginx, polkit and sudo, and nginx is not enabled.

The hosts share the kernel and the clocks of the machine, and their disks are in memory, so a
power cut loses no data. Resource limits have no effect if the machine uses cgroup v1
controllers. Root on a host is root on the machine: the hosts are not a security boundary.

These variables select what is tested. Use absolute paths, because `./do test` changes the
directory.

  MK_PACKAGE        Package to test (default: a package of the build directory)
  MK_OLDER_PACKAGE  Package that upgrades start from (default: that of the newest release)
  MK_RELEASE        Debian release of the hosts, not older than the one that built the package
  MK_IMAGE          Directory from image.sh, never modified (default: one in build/images/)"""
import concurrent.futures
import contextlib
import fcntl
import hashlib
import os
import pathlib
import platform
import re
import signal
import subprocess
import sys
import tempfile
import time
import unittest

import command
from cluster import TIMEOUT, Node, wait_until
from hosts import CLIENT, HTTP, INSIDE, PEER, Network, create_bridge, ip, namespace_command, skip

SOURCE = pathlib.Path(__file__).resolve().parents[2]
BUILD = pathlib.Path(command.BINARY).parent
PACKAGES = "systemd-sysv, dbus, curl, iproute2, man-db, nginx-light, polkitd, procps, psmisc, sudo"
ENVIRONMENT = {
    "PATH": "/usr/local/bin:/usr/sbin:/usr/bin",
    "HOME": "/root",
    "LANG": "C.UTF-8",
    "DEBIAN_FRONTEND": "noninteractive",
}
CGROUP_PREFIX = "moonkeeper-test-"
JOURNAL_LINES = 60  # Lines printed per host when a test fails.
UNUSED_MAC = "02:00:00:00:ff:ff"

# Like ifupdown, this unit takes the interface down during a shutdown.
NETWORK_UNIT = """\
[Unit]
DefaultDependencies=no
Wants=network.target
Before=network.target network-online.target shutdown.target
Conflicts=shutdown.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=ip address add {address}/24 dev eth0
ExecStart=ip link set eth0 up
ExecStop=ip link set eth0 down
[Install]
WantedBy=multi-user.target
"""


def poll(condition, what, seconds=TIMEOUT):
    """Like wait_until, but with a longer interval for conditions that start a process."""
    return wait_until(lambda: condition() or time.sleep(0.05), seconds, what)


def parent(pid):
    with contextlib.suppress(OSError):
        return int(pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
    return None


class Host(Node):
    """Host number i. Its node is named n{i}, and its interface eth0 has the address 10.0.0.{i}."""

    def __init__(self, network, i):
        super().__init__(network, f"n{i}", CLIENT, PEER, HTTP)
        self.host, self.link, self.mac = f"10.0.0.{i}", f"host{i}", f"02:00:00:00:00:{i:02x}"
        self.cgroup = pathlib.Path(os.environ["MK_CGROUP"], self.name)
        self.init_pid = None
        disk = pathlib.Path(network.directory, self.name)
        self.root = disk / "root"
        for name in "root", "upper", "work":
            (disk / name).mkdir(parents=True)
        # Without xino, a file has another device number than its directory, and nftw(FTW_MOUNT) skips it.
        layers = (
            f"xino=on,lowerdir={os.environ['MK_IMAGE']},upperdir={disk}/upper,workdir={disk}/work"
        )
        subprocess.run(["mount", "-t", "overlay", "-o", layers, "overlay", self.root], check=True)
        for path, text in (
            ("hostname", self.link),
            ("hosts", f"127.0.0.1 localhost {self.link}"),
            ("resolv.conf", ""),
            ("machine-id", os.urandom(16).hex()),
            ("systemd/system/network.service", NETWORK_UNIT.format(address=self.host)),
        ):
            (self.root / "etc" / path).write_text(text + "\n")
        (self.root / "opt/moonkeeper.deb").write_bytes(
            pathlib.Path(os.environ["MK_PACKAGE"]).read_bytes()
        )
        # Nothing but the network starts at boot.
        subprocess.run(
            "rm -r *.wants; mkdir multi-user.target.wants; ln -s ../network.service multi-user.target.wants; "
            "ln -s /dev/null getty.target",
            shell=True,
            cwd=self.root / "etc/systemd/system",
            check=True,
        )

    # ---- Commands and files

    def command(self, argv):
        return ["nsenter", "--target", str(self.init_pid), "--all", "--", *argv]

    def run(self, argv, timeout=TIMEOUT, stdin=""):
        """Runs a list of arguments or a shell script as root. Returns a CompletedProcess with text output."""
        if isinstance(argv, str):
            argv = ["sh", "-ec", argv]
        return subprocess.run(
            self.command(argv),
            input=stdin,
            capture_output=True,
            text=True,
            timeout=timeout,
            env=ENVIRONMENT,
            check=False,
        )

    def sh(self, script, **options):
        """Like run, but fails unless the exit status is 0. Returns the stripped standard output."""
        result = self.run(script, **options)
        assert (
            result.returncode == 0
        ), f"{self.name}: {script}: status {result.returncode}\n{result.stdout}{result.stderr}"
        return result.stdout.strip()

    def succeeds(self, script):
        return self.run(script).returncode == 0

    def eventually(self, script, seconds=TIMEOUT):
        """Repeats a script until it succeeds."""
        poll(lambda: self.succeeds(script), f"{self.name}: {script}", seconds)

    def write(self, path, text, mode="644"):
        """Creates or replaces a file, and creates its directory."""
        self.sh(["install", "-D", "-m", mode, "/dev/stdin", path], stdin=text)

    def mount(self, directory, path):
        """Makes a directory of the test appear at an absolute path on the host. Call it before boot()."""
        target = self.root / path.lstrip("/")
        target.mkdir(parents=True)
        subprocess.run(["mount", "--bind", directory, target], check=True)

    def journal(self, *options):
        """Returns the messages that match the options of journalctl, from all boots."""
        self.sh("journalctl --sync")
        return self.sh(["journalctl", "--quiet", "--output=cat", *options])

    def print_journal(self, file, *options):
        """Writes the journal with timestamps to a file. The host need not be running."""
        subprocess.run(
            [
                "chroot",
                self.root,
                "journalctl",
                "--directory=/var/log/journal",
                "--quiet",
                "--no-pager",
                "--output=short-precise",
                *options,
            ],
            stdout=file,
            check=False,
        )

    def address(self):
        return f"{self.root}/var/lib/moonkeeper/client.sock"

    # ---- Processes

    def processes(self, unit):
        """Returns the PIDs in a system unit and its child cgroups. They are valid for os.kill() and /proc in
        the test, but not on the host."""
        pids = []
        for directory, _, _ in os.walk(self.cgroup / "system.slice"):
            if unit in directory.split("/"):
                with contextlib.suppress(OSError):
                    pids += map(int, pathlib.Path(directory, "cgroup.procs").read_text().split())
        return pids

    def main_pid(self, unit):
        """Returns the process that systemd has started for a unit, or None."""
        return next((pid for pid in self.processes(unit) if parent(pid) == self.init_pid), None)

    def guardian_pid(self):
        return self.main_pid("moonkeeper.service")

    # ---- Power

    def boot(self):
        """Powers on the host and waits until its units have started."""
        self.cgroup.mkdir()
        ip("netns", "add", self.name)
        ip(
            "link",
            "add",
            self.link,
            "master",
            "bridge",
            "up",
            "type",
            "veth",
            "peer",
            "name",
            "eth0",
            "address",
            self.mac,
            "netns",
            self.name,
        )
        with open(self.log, "wb") as console:
            self.process = subprocess.Popen(
                [
                    "nsenter",
                    f"--net=/run/netns/{self.name}",
                    "unshare",
                    "--mount",
                    "--uts",
                    "--ipc",
                    "--pid",
                    "--fork",
                    SOURCE / "tests/systemd/boot.sh",
                    self.root,
                    self.cgroup,
                ],
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                start_new_session=True,
            )

        def find_systemd():
            assert (
                self.process.poll() is None
            ), f"{self.name} failed to boot: {pathlib.Path(self.log).read_text()}"
            return self.cgroup.joinpath("init.scope").exists() and self.find_init()

        self.init_pid = wait_until(find_systemd, TIMEOUT, f"systemd to start on {self.name}")
        poll(
            lambda: self.run("systemctl is-system-running --wait").stdout.strip()
            in ("running", "degraded"),
            f"{self.name} to boot",
        )

    def find_init(self):
        """Returns the host's PID 1, or None."""
        with contextlib.suppress(OSError, ValueError):
            return int(
                pathlib.Path(
                    f"/proc/{self.process.pid}/task/{self.process.pid}/children"
                ).read_text()
            )
        return None

    def is_up(self):
        return self.process is not None

    def power_off(self, seconds=TIMEOUT):
        """Shuts the host down gracefully."""
        self.run("systemctl poweroff")  # The shutdown may kill the command.
        self.wait_off(seconds)

    def reboot(self, seconds=TIMEOUT):
        self.run("systemctl reboot")
        self.wait_off(seconds)
        self.boot()

    def power_cut(self):
        """Stops the host without notifying its peers. Data that was not synced survives."""
        self.cut()
        if pid := self.find_init():  # A failed boot may have left no process.
            os.kill(pid, signal.SIGKILL)
        self.wait_off(TIMEOUT)

    def wait_off(self, seconds):
        self.process.wait(seconds)
        self.process = self.init_pid = None
        ip("link", "delete", self.link)
        ip("netns", "delete", self.name)
        remove_cgroup(self.cgroup)

    # ---- Network

    def add_route(self, target, gateway):
        """Adds a route that survives reboots. partition() has no effect on routed packets."""
        add = f"ip route add {target} via {gateway}"
        self.write(
            f"/etc/systemd/system/network.service.d/{target}.conf", f"[Service]\nExecStart={add}\n"
        )
        self.sh(add)

    def cut(self):
        """Unplugs the cable, so that eth0 loses its carrier."""
        ip("link", "set", self.link, "down")

    def partition(self):
        """Silently drops the packets between this host and the other hosts. The test still reaches all of them."""
        for source, target in self.routes():
            ip(
                "-netns",
                source.name,
                "neighbor",
                "replace",
                target.host,
                "dev",
                "eth0",
                "lladdr",
                UNUSED_MAC,
            )

    def heal(self):
        """Reverts cut() and partition()."""
        ip("link", "set", self.link, "up")
        for source, target in self.routes():
            ip("-netns", source.name, "neighbor", "flush", "to", target.host, "nud", "all")

    def routes(self):
        return [
            pair
            for other in self.cluster.others(self)
            if other.is_up()
            for pair in ((self, other), (other, self))
        ]

    # ---- The package

    def install(self, version=None):
        """Installs or reinstalls the package, optionally relabeled with another version. A reinstallation runs
        the same maintainer scripts as an upgrade."""
        package = "/opt/moonkeeper.deb"
        if version:
            self.sh(
                f"cd /opt; dpkg-deb -R {package} tree; sed -i 's/^Version: .*/Version: {version}/' tree/DEBIAN/control; "
                "dpkg-deb -Znone -b tree relabeled.deb; rm -r tree"
            )
            package = "/opt/relabeled.deb"
        self.sh(["dpkg", "--install", package])


class Hosts(Network):
    """A network of n running hosts, with the test at 10.0.0.254. Installs nothing."""

    def __init__(self, n=3):
        self.directory, self.tls = tempfile.mkdtemp(dir="/run"), False
        create_bridge()
        self.nodes = [Host(self, i + 1) for i in range(n)]

    def __enter__(self):
        try:
            self.each(Host.boot)
        except BaseException:
            self.show_logs()
            self.__exit__()
            raise
        return self

    def __exit__(self, *error):
        for x in self.nodes:
            if x.is_up():
                x.power_cut()
            subprocess.run(["umount", "--recursive", x.root], check=True)
        ip("link", "delete", "bridge")

    def each(self, action):
        """Calls action(host), or runs a shell script, on all hosts in parallel. Returns the results."""
        with concurrent.futures.ThreadPoolExecutor() as pool:
            return list(
                pool.map(action if callable(action) else lambda x: x.sh(action), self.nodes)
            )

    def create_cluster(self, install=Host.install):
        """Calls install(host) for each host, and follows the instructions in README.md."""
        self.each(install)
        first, *others = self.nodes
        join = re.search(
            r"moonkeeper join \S+", first.sh(f"moonkeeper init --address {first.host} --name n1")
        )[0]
        for x in others:
            x.sh(f"{join} --name {x.name}")
        self.each("systemctl enable --now moonkeeper")
        self.wait_settled(voters=len(self.nodes))

    def deploy(self, name, script, config=None):
        """Deploys an app through the first running host. script is "bundled:NAME" or Lua source code, and config
        is the source code of the configuration file."""
        host = next(x for x in self.nodes if x.is_up())
        if not script.startswith("bundled:"):
            host.write(f"/opt/{name}.lua", script)
            script = f"/opt/{name}.lua"
        options = []
        if config:
            host.write(f"/opt/{name}-config.lua", config)
            options = ["--config", f"/opt/{name}-config.lua"]
        host.sh(["moonkeeper", "apps", "deploy", name, script, *options, "--trial", "1s"])

    def show_logs(self):
        for x in self.nodes:
            print(f"\n--- the last lines of {x.name}'s journal:", file=sys.stderr, flush=True)
            x.print_journal(sys.stderr, f"--lines={JOURNAL_LINES}")


class HostsTest(unittest.TestCase):
    """Boots `hosts` once for all tests of a class, and prints the journals after each failure."""

    host_count = 3

    @classmethod
    def setUpClass(cls):
        cls.hosts = Hosts(cls.host_count)
        cls.prepare_disks()
        cls.enterClassContext(cls.hosts)
        try:
            cls.prepare()
        except Exception:
            cls.hosts.show_logs()
            raise

    @classmethod
    def prepare_disks(cls):
        """Sets up the hosts before they boot."""

    @classmethod
    def prepare(cls):
        """Sets up the hosts after they have booted."""
        cls.hosts.create_cluster()

    def tearDown(self):
        if command.failure(self)[0]:
            self.hosts.show_logs()


# ---- Outside the namespaces


def build_package():
    """Returns a package of the build directory, and creates it if it is missing or outdated."""
    inputs = [pathlib.Path(command.BINARY), SOURCE / "CMakeLists.txt", *SOURCE.glob("conf/**/*")]
    for package in BUILD.glob("quick-package/moonkeeper_*.deb"):
        if all(path.stat().st_mtime < package.stat().st_mtime for path in inputs):
            return package
    result = subprocess.run(
        [SOURCE / "do", "package", "--from", BUILD], capture_output=True, text=True, check=False
    )
    if result.returncode != 0:
        sys.exit(f"cannot build the package:\n{result.stderr}")
    return result.stdout.strip()


def build_image(packages, downloads):
    """Returns an image with the dependencies of the packages, and creates it on first use."""
    release = os.environ.get("MK_RELEASE") or platform.freedesktop_os_release()["VERSION_CODENAME"]
    depends = [
        subprocess.check_output(["dpkg-deb", "--field", x, "Depends"], text=True).strip()
        for x in packages
    ]
    contents = [", ".join([PACKAGES, *depends]), *downloads]
    image = (
        BUILD / "images" / f"{release}-{hashlib.sha256(repr(contents).encode()).hexdigest()[:8]}"
    )
    if not image.exists():
        image.parent.mkdir(mode=0o700, exist_ok=True)  # An image contains setuid programs.
        subprocess.run([SOURCE / "tests/systemd/image.sh", release, image, *contents], check=True)
    return image


def remove_cgroup(path):
    """Removes a cgroup tree. Killed processes take a moment to leave it."""

    def remove():
        for directory, _, _ in os.walk(path, topdown=False):
            with contextlib.suppress(OSError):
                os.rmdir(directory)
        return not path.exists()

    poll(remove, f"the removal of {path}")


def create_cgroup():
    """Returns a new child of the current cgroup, or skips the test."""
    mounts = subprocess.run(
        ["findmnt", "-n", "-t", "cgroup2", "-o", "TARGET"],
        capture_output=True,
        text=True,
        check=False,
    )
    if not mounts.stdout:
        skip("requires a mounted cgroup2 file system")
    current = re.search(r"^0::/(.*)", pathlib.Path("/proc/self/cgroup").read_text(), re.MULTILINE)[
        1
    ]
    parent = pathlib.Path(mounts.stdout.splitlines()[0], current)
    for path in parent.glob(
        CGROUP_PREFIX + "*"
    ):  # A test that received SIGKILL could not remove its own.
        if not os.path.exists("/proc/" + path.name.removeprefix(CGROUP_PREFIX)):
            remove_cgroup(path)
    cgroup = parent / f"{CGROUP_PREFIX}{os.getpid()}"
    try:
        cgroup.mkdir()
    except OSError as error:
        skip(f"cannot create a cgroup: {error}")
    return cgroup


def run_in_namespaces(downloads, older_packages):
    """Runs this program again in new namespaces, and returns its exit status."""
    argv = namespace_command()
    if "overlay" not in pathlib.Path("/proc/filesystems").read_text().split():
        skip("requires the overlay file system: modprobe overlay")
    if not os.path.exists("/etc/debian_version"):
        skip("requires Debian to build the package and the image")
    for number in signal.SIGHUP, signal.SIGTERM:
        signal.signal(number, signal.default_int_handler)
    cgroup = create_cgroup()
    try:
        with open(BUILD / "systemd-tests.lock", "w", encoding="ascii") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            package = os.environ.get("MK_PACKAGE") or build_package()
            image = os.environ.get("MK_IMAGE") or build_image([package, *older_packages], downloads)
        settings = {
            "MK_PACKAGE": os.path.abspath(package),
            "MK_IMAGE": os.path.abspath(image),
            "MK_CGROUP": str(cgroup),
        }
        return subprocess.call(
            ["setpriv", "--pdeathsig", "KILL", *argv], env={**os.environ, **settings, INSIDE: "1"}
        )
    finally:
        remove_cgroup(cgroup)


def enter_namespaces(downloads, older_packages=()):
    """Returns only in a process that can create hosts. `downloads` names additional packages that the hosts can
    install with apt-get. The hosts also get the dependencies of the files in `older_packages`."""
    if INSIDE not in os.environ:
        sys.exit(run_in_namespaces(downloads, older_packages))
    os.umask(0o022)
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/run"], check=True)


def main(downloads=(), older_packages=()):
    """Runs the test cases."""
    enter_namespaces(downloads, older_packages)
    command.main()
