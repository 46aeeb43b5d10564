"""Runs `moonkeeper ui`."""
import contextlib
import subprocess

from command import BINARY, environment


@contextlib.contextmanager
def serve_ui(env):
    """Yields the one-time URL."""
    with subprocess.Popen(
        [BINARY, "ui", "--timeout", "20s"], env=environment(env), stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            url = process.stdout.readline().strip()
            assert url, "moonkeeper ui did not start"
            yield url
        finally:
            process.terminate()
    assert process.returncode == 0, process.returncode
