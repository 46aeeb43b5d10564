"""Helpers for tests that run the binary. Usage: test.py BINARY [unittest flags]."""
import os
import subprocess
import sys
import unittest

if len(sys.argv) < 2:
    sys.exit(f"usage: {sys.argv[0]} path/to/moonkeeper [unittest flags]")
BINARY = os.path.abspath(sys.argv[1])


def environment(extra=None):
    """Returns the environment without the variables that affect the binary."""
    kept = {
        k: v
        for k, v in os.environ.items()
        if not k.startswith(("MOONKEEPER_", "SSL_CERT_")) and not k.lower().endswith("_proxy")
    }
    kept.update(extra or {})
    return kept


def moonkeeper(*args, timeout=30, env=None, stdin=subprocess.DEVNULL):
    """Runs the binary and returns a CompletedProcess with text output."""
    return subprocess.run(
        [BINARY, *args],
        stdin=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        timeout=timeout,
        env=environment(env),
    )


def failure(test):
    """Returns the arguments for Cluster.__exit__() in tearDown(), so that failed tests keep
    their files."""
    result = test._outcome.result
    failed = any(getattr(t, "test_case", t) is test for t, _ in result.failures + result.errors)
    return (AssertionError if failed else None, None, None)


def main():
    """Runs the test cases. Exits with 1 if any failed, otherwise with 77 if any were skipped."""
    result = unittest.main(argv=[sys.argv[0]] + sys.argv[2:], verbosity=2, exit=False).result
    for test, reason in result.skipped:
        print(f"skipped: {test.id().removeprefix('__main__.')}: {reason}")
    sys.exit(1 if not result.wasSuccessful() else 77 if result.skipped else 0)
