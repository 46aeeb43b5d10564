"""FUSE mounts that stand in for a network file system whose server has stopped responding. Requires root and
a private mount namespace."""
import contextlib
import errno
import os
import stat
import struct
import subprocess
import threading
import unittest

LOOKUP, GETATTR, OPEN, READ, FLUSH, INIT = 1, 3, 14, 15, 25, 26  # operations of fuse(4)
REQUEST_BYTES_MAX = 1 << 21


class HungMount(contextlib.AbstractContextManager):
    """Mounts a file system over a directory. Every access blocks until release(), and then fails."""

    def __init__(self, path):
        try:
            self.device = os.open("/dev/fuse", os.O_RDWR)
        except OSError as error:
            raise unittest.SkipTest(f"requires /dev/fuse: {error}")
        self.path = path
        os.makedirs(path, exist_ok=True)
        options = f"fd={self.device},rootmode=40000,user_id=0,group_id=0,allow_other"
        subprocess.run(
            ["mount", "-i", "-t", "fuse", "-o", options, "hung", path],
            pass_fds=[self.device],
            check=True,
        )

    def hang_after_open(self):
        """Lets one file be opened, and blocks until the first request for its contents has arrived. That
        request is never answered, so not even SIGKILL interrupts the caller."""
        server = self.start_server({})
        server.join(60)
        assert not server.is_alive(), "no process has read from the mount"

    def hang_after_close(self):
        """Lets one file be opened, read and closed. Returns at once."""
        self.start_server({READ: b"x", FLUSH: b""})

    def hang_after_lookup(self):
        """Reports for one lookup that the file does not exist. Returns at once."""
        self.start_server({LOOKUP: None})

    def start_server(self, further_replies):
        """Returns a thread that serves a file of one byte, until the file is closed or a request has
        no reply. The reply None fails a request, and is the last one."""
        attributes = struct.pack("6Q10I", 2, 1, 0, 0, 0, 0, 0, 0, 0, stat.S_IFREG, 1, *[0] * 5)
        replies = {
            INIT: struct.pack("2I56x", 7, 31),
            LOOKUP: struct.pack("4Q8x", 2, 0, 3600, 3600) + attributes,
            GETATTR: struct.pack("Q8x", 3600) + attributes,
            OPEN: bytes(16),
            **further_replies,
        }

        def serve():
            while True:
                request = os.read(self.device, REQUEST_BYTES_MAX)
                _, operation, number = struct.unpack_from("2IQ", request)
                if operation not in replies:
                    return
                reply = replies[operation]
                if reply is None:
                    os.write(self.device, struct.pack("IiQ", 16, -errno.ENOENT, number))
                    return
                os.write(self.device, struct.pack("IiQ", 16 + len(reply), 0, number) + reply)
                if operation == FLUSH:
                    return

        server = threading.Thread(target=serve, daemon=True)
        server.start()
        return server

    def release(self):
        """Fails the blocked calls, and uncovers the directory."""
        if self.device is not None:
            subprocess.run(["umount", "--lazy", "--no-canonicalize", self.path], check=True)
            os.close(self.device)
            self.device = None

    def __exit__(self, *error):
        self.release()
