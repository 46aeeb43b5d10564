#!/usr/bin/env python3
"""Loads each page of the dashboard over HTTPS, and the test report, in headless Firefox."""
import contextlib
import json
import os
import re
import shutil
import sys
import unittest
import urllib.parse

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from firefox import Firefox  # noqa: E402
from hosts import in_namespaces, ip  # noqa: E402
from report_example import HOSTILE, ReportCase  # noqa: E402
from secured import SETTINGS, users  # noqa: E402

TIMEOUT = 60
APPS = """{ script = "bundled:cron", config = { jobs = {
    { name = "report", schedule = "@yearly", argv = { "echo", "sales" } } } } },
  { script = "bundled:tasks", config = { kinds = { mail = { argv = { "echo", "sent" } } } } },
  { script = "bundled:worker", config = { workers = { { name = "indexer", argv = { "sleep", "600" } } } } }"""
# TASK stands for the ID of a finished task.
PAGES = {
    "overview": r"Leader n1 .* 1 of 1 .* Singleton worker/indexer .*\d\d:\d\d:\d\d [A-Z]",
    "work": "report .* mail .* worker/indexer worker running",
    "job?name=report": "echo sales .* ok",
    "tasks": "mail done",
    "task?id=TASK": "Arguments .*ann@example.com.* Output .*sent",
    "apps": "worker running",
    "app?name=worker": "singleton acquired",
    "keys": "order/ directory",
    "key?key=order/1": str(2**63 - 1),
    "events": "n1 became leader",
}

needs_firefox = unittest.skipUnless(
    shutil.which("firefox-esr") and shutil.which("certutil"),
    "firefox-esr or libnss3-tools is not installed",
)


@needs_firefox
class Dashboard(unittest.TestCase):
    def setUp(self):
        self.cluster = self.enterContext(Cluster(BINARY, n=1, extra=SETTINGS, apps=APPS))
        (self.node,) = self.cluster.nodes
        self.token = users(self.node, "add", "ann", "--admin")
        self.cli("propose", "kv", "set", json.dumps({"key": "order/1", "value": 2**63 - 1}))
        self.cli("cron", "run", "report", "--wait")
        submit = "tasks", "submit", "mail", "--args", '"ann@example.com"', "--wait", "-o", "json"
        self.task = json.loads(self.cli(*submit))["id"]

    def cli(self, *args):
        done = moonkeeper("--timeout", "30s", *args, env={"MOONKEEPER_DATA_DIR": self.node.data})
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout

    def expect(self, browser, selector, pattern):
        with contextlib.suppress(AssertionError):
            return wait_until(lambda: re.search(pattern, browser.text(selector)), TIMEOUT, pattern)
        self.fail(f"no {pattern!r} in {selector}: {browser.text()}")

    def check_pages(self, browser):
        base = f"https://127.0.0.1:{self.node.http}/"
        for page, pattern in PAGES.items():
            browser.open(f"{base}#{page.replace('TASK', self.task)}")
            self.expect(browser, "main", pattern)

    def check_across_a_restart(self, browser):
        # Marionette cannot answer the password prompt. The browser remembers this password as well.
        password = urllib.parse.quote(self.token, safe="")
        browser.open(f"https://ann:{password}@127.0.0.1:{self.node.http}/")
        self.check_pages(browser)
        self.node.stop()
        self.expect(browser, "#connection", "stale")
        self.node.start()
        self.cluster.wait_settled()
        self.expect(browser, "#connection", "live")
        self.check_pages(browser)

    def test_with_the_exported_certificate(self):
        with Firefox(trusted=[self.cli("certificates")]) as browser:
            self.check_across_a_restart(browser)

    def test_with_an_exception_for_the_certificate(self):
        with Firefox(accepts_any_certificate=True) as browser:
            self.check_across_a_restart(browser)


@needs_firefox
class Report(ReportCase):
    def test_a_failure_opens_at_its_cause(self):
        self.report("--filter", "pays once", code=1)
        with Firefox() as browser:
            browser.open("file://" + self.path)
            self.assertEqual(browser.text("#name"), "pays once " + HOSTILE)
            self.assertRegex(browser.text("#events"), "POST http://bank.example/pay .* crash ")
            self.assertIn(HOSTILE, browser.text("#details"))


if __name__ == "__main__":
    in_namespaces()
    ip("link", "set", "lo", "up")
    main()
