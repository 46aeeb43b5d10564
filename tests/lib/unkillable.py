"""Delays the exit of a process with ptrace(2)."""
import contextlib
import ctypes
import os
import signal


@contextlib.contextmanager
def unkillable(pid):
    """Makes a process hang when it exits, like one that is waiting for storage. Kills it at the end."""
    seize, detach, trace_exit = 0x4206, 17, 0x40
    ptrace = ctypes.CDLL(None).ptrace
    ptrace.argtypes = [ctypes.c_long] * 4
    assert ptrace(seize, pid, 0, trace_exit) == 0
    try:
        yield
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        ptrace(detach, pid, 0, 0)
