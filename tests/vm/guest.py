"""Moves a host of lib/systemd_hosts.py into a QEMU virtual machine with its own kernel."""
import contextlib
import pathlib
import socket
import subprocess

from hosts import ip
from systemd_hosts import poll

QEMU = "qemu-system-x86_64"
KERNEL_PACKAGE = "linux-image-cloud-amd64"
# The last three options speed up the emulation.
KERNEL_OPTIONS = (
    "root=/dev/nvme0n1 rootwait rw console=ttyS0 quiet mitigations=off tsc=reliable norandmaps"
)
# The limits are those of a typical cloud volume. Syncs do not wait for the real disk.
DISK_OPTIONS = "cache=unsafe,throttling.iops-total=3000,throttling.bps-total=125000000"
MEMORY_MIB = 256
TIMEOUT = 300
SHELL_PORT = 9002

# The kernel boots from NVMe without an initrd, so only the network needs modules.
UNPACK_KERNEL = """
apt-get install -y --no-install-recommends kmod
dpkg-deb -x /var/cache/apt/archives/linux-image-[0-9]*.deb /opt/kernel
mv /opt/kernel/boot/vmlinuz-* /boot/vmlinuz
mv "$(find /opt/kernel -path '*/lib/modules')" /usr/lib
depmod "$(ls /usr/lib/modules)"
apt-get clean
"""
UNITS = {
    "network.service.d/modules.conf": "[Service]\nExecStartPre=modprobe -a virtio_pci virtio_net\n",
    "shell.socket": f"[Socket]\nListenStream={SHELL_PORT}\nAccept=yes\n",
    "shell@.service": "[Service]\nExecStart=sh\nStandardInput=socket\n",
}


class Guest:
    """Shuts down a running host and copies its disk. The guest takes over the host's address."""

    def __init__(self, host):
        self.host, self.link, self.mac = host.host, host.link, host.mac
        self.kernel = host.root / "boot/vmlinuz"
        self.disk = host.root.with_name("disk.img")
        self.console = pathlib.Path(host.log)
        self.process = None
        host.sh(UNPACK_KERNEL, timeout=TIMEOUT)
        for name, text in UNITS.items():
            host.write(f"/etc/systemd/system/{name}", text)
        host.sh("systemctl add-wants sockets.target shell.socket")
        host.power_off()
        self.disk.touch()
        subprocess.run(["mke2fs", "-q", "-t", "ext4", "-d", host.root, self.disk, "2G"], check=True)
        ip("tuntap", "add", self.link, "mode", "tap")
        ip("link", "set", self.link, "master", "bridge", "up")

    def boot(self):
        self.process = subprocess.Popen(
            [
                # To the guest, a wait for a CPU of the machine looks like a pause of its node.
                *("nice", "-n", "-15"),
                QEMU,
                "-nodefaults",
                *("-accel", "tcg"),
                *("-m", str(MEMORY_MIB)),
                "-mem-prealloc",
                *("-display", "none"),
                *("-serial", f"file:{self.console}"),
                *("-kernel", self.kernel),
                *("-append", KERNEL_OPTIONS),
                *("-drive", f"id=disk,if=none,format=raw,file={self.disk},{DISK_OPTIONS}"),
                *("-device", "nvme,drive=disk,serial=disk"),
                *("-netdev", f"tap,id=net,ifname={self.link},script=no,downscript=no"),
                *("-device", f"virtio-net-pci,netdev=net,mac={self.mac},romfile="),
            ],
            stdin=subprocess.DEVNULL,
        )
        poll(self.has_booted, "the guest to boot", TIMEOUT)

    def has_booted(self):
        assert self.process.poll() is None, "QEMU has exited"
        with contextlib.suppress(OSError):
            self.sh("systemctl start moonkeeper")
            return True
        return False

    def close(self):
        if self.process:
            self.process.kill()
            self.process.wait()
        ip("link", "delete", self.link)
        self.disk.unlink()

    def sh(self, script):
        """Runs a shell script as root, and fails unless it succeeds. Returns its stripped output."""
        with socket.create_connection((self.host, SHELL_PORT), TIMEOUT) as shell:
            shell.sendall(f"(set -e; {script}) </dev/null; printf '\\n%d' $?; exit\n".encode())
            with shell.makefile() as reply:
                output, _, status = reply.read().rpartition("\n")
        assert status == "0", f"guest: {script}: status {status}\n{output}"
        return output.strip()

    def partition(self):
        """Silently drops the packets between the guest and the other hosts, but not the test."""
        self.sh("ip route add blackhole 10.0.0.2/31")

    def heal(self):
        self.sh("ip route flush type blackhole")
