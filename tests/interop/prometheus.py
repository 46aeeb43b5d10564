#!/usr/bin/env python3
"""Checks the metrics and the alert rules in conf/prometheus with promtool."""
import collections
import pathlib
import re
import shutil
import subprocess
import sys
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests" / "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, main  # noqa: E402

CONF = ROOT / "conf" / "prometheus"
RULES = (CONF / "alerts.yml").read_text()
# Every bundled script that exports metrics, and a script with a subscription and several hooks.
APPS = """
  { script = "bundled:cron", config = { jobs = { { name = "report", schedule = "@daily", argv = { "true" } } } } },
  { script = "bundled:worker", config = { workers = { { name = "failing", argv = { "false" } } } } },
  { script = "bundled:tasks", config = {} },
  { script = "bundled:notify", config = { argv = { "true" }, forward = { { name = "orders", prefix = "orders/" } } } },
  { script = "bundled:backup", config = { directory = "%s" } },
  { script = "bundled:etcd" },
  { script = "%s" },
"""
SCRIPT = """
local mk = require "moonkeeper"
for _ = 1, 2 do mk.on("leader_elected", function() end) end
mk.metrics.histogram("wait_seconds"):observe(1)
"""


def promtool(*arguments, text=None):
    done = subprocess.run(["promtool", *arguments], input=text, text=True, check=False,
                          stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    assert done.returncode == 0, done.stdout


@unittest.skipUnless(shutil.which("promtool"), "promtool is not installed")
class Prometheus(unittest.TestCase):
    def test_rules_pass_their_unit_tests(self):
        promtool("check", "rules", CONF / "alerts.yml")
        promtool("test", "rules", CONF / "alerts_test.yml")

    def test_every_alert_has_a_unit_test_and_a_runbook_entry(self):
        alerts = re.findall(r"- alert: (\w+)", RULES)
        self.assertEqual(re.findall(r"- alertname: (\w+)", (CONF / "alerts_test.yml").read_text()), alerts)
        self.assertEqual(re.findall(r"(?m)^## (\w+)$", (CONF / "README.md").read_text()), alerts)
        self.assertEqual(re.findall(r"runbook: \S+#(\w+)", RULES), [alert.lower() for alert in alerts])

    def test_rules_use_declared_problem_codes(self):
        declared = (ROOT / "conf" / "REFERENCE.md").read_text()
        for code in "|".join(re.findall(r'code[=!~]+"([^"]+)"', RULES)).split("|"):
            self.assertIn(f"- `{code}`", declared)

    def test_metrics_are_valid_and_include_those_that_the_rules_use(self):
        cluster = Cluster(BINARY)
        script = pathlib.Path(cluster.directory, "hooks.lua")
        script.write_text(SCRIPT)
        cluster.set_apps(APPS % (cluster.directory, script))
        wanted = {*re.findall(r"moonkeeper_\w+", RULES), "moonkeeper_script_cron_runs_total",
                  "moonkeeper_script_singleton_failures_total", "moonkeeper_subscription_lag_changes"}
        with cluster:
            leader = cluster.wait_settled()

            def scrape():
                page = leader.http_request("GET", "/metrics")[1]
                return wanted <= set(re.findall(r"(?m)^\w+", page)) and page

            page = wait_until(scrape, 60, f"samples of {sorted(wanted)}")
        promtool("check", "metrics", text=page)
        series = collections.Counter(line.rsplit(" ", 1)[0] for line in page.splitlines() if line[0] != "#")
        self.assertEqual([name for name, count in series.items() if count > 1], [])


if __name__ == "__main__":
    main()
