"""Records when the instances of work.c were running.

The observer answers each message with a timestamp, which the instance echoes. An instance was
certainly running from the arrival of its first message until the last timestamp that it echoed, so
neither delayed packets nor the guest's clock can produce a false overlap."""
import dataclasses
import itertools
import socket
import struct
import threading
import time

ADDRESS = "10.0.0.254", 9000


@dataclasses.dataclass(eq=False)
class Instance:
    name: str
    host: str
    start: float  # Seconds of time.monotonic().
    end: float = 0


class Observer:
    def __init__(self):
        self.instances = {}
        self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.socket.bind(ADDRESS)
        self.thread = threading.Thread(target=self.serve, daemon=True)
        self.thread.start()

    def close(self):
        self.socket.sendto(b"", ADDRESS)
        self.thread.join()
        self.socket.close()

    def serve(self):
        while True:
            message, sender = self.socket.recvfrom(128)
            if not message:
                return
            now = time.monotonic()
            name, pid, echoed = message.decode().split()
            instance = self.instances.setdefault((sender, pid), Instance(name, sender[0], now))
            instance.end = max(instance.end, float(echoed))
            self.socket.sendto(struct.pack("d", now), sender)

    def running_after(self, moment):
        """Returns the instances that were running at some time after the moment."""
        return [x for x in list(self.instances.values()) if x.end > moment]

    def overlaps_after(self, moment):
        """Describes each pair of those instances that did the same work at the same time."""
        overlaps = []
        for a, b in itertools.combinations(self.running_after(moment), 2):
            seconds = min(a.end, b.end) - max(a.start, b.start)
            if a.name == b.name and seconds > 0:
                overlaps.append(f"{a.name} ran on {a.host} and {b.host} for {seconds:.2f} s")
        return overlaps
