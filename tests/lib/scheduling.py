"""Decorators that tell tests/lib/discover.py how to register a test with CTest.

They apply to a test method, to a class, or to the main() function of a file without test classes."""


def suite(name):
    """Moves the test from the suite "real" to "default" or "long"."""
    assert name in ("default", "long"), name

    def mark(test):
        test.suite = name
        return test

    return mark


def cpu_bound(test):
    """Marks a test that keeps a CPU busy for seconds, so that fewer tests run at the same time."""
    test.is_cpu_bound = True
    return test


def slow(test):
    """Marks a test that takes more than about 15 seconds, so that it starts early."""
    test.is_slow = True
    return test


def serial(test):
    """Marks a test that measures latency or depends on a fixed short timeout, so that it runs alone."""
    test.is_serial = True
    return test


def needs_release(test):
    """Marks a test that runs the binary of the newest release, so that CTest builds it first."""
    test.needs_release = True
    return test
