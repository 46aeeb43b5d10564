#!/usr/bin/env python3
"""Checks the metrics and the alert rules in conf/integrations/prometheus with promtool."""
import collections
import json
import pathlib
import re
import shutil
import subprocess
import sys
import time
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests" / "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402

CONF = ROOT / "conf/integrations/prometheus"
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
    done = subprocess.run(
        ["promtool", *arguments],
        input=text,
        text=True,
        check=False,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    assert done.returncode == 0, done.stdout


@unittest.skipUnless(shutil.which("promtool"), "promtool is not installed")
class Prometheus(unittest.TestCase):
    def test_rules_pass_their_unit_tests(self):
        promtool("check", "rules", CONF / "alerts.yml")
        promtool("test", "rules", CONF / "alerts_test.yml")

    def test_every_alert_has_a_unit_test_and_a_runbook_entry(self):
        alerts = re.findall(r"- alert: (\w+)", RULES)
        self.assertEqual(
            re.findall(r"- alertname: (\w+)", (CONF / "alerts_test.yml").read_text()), alerts
        )
        runbook = (CONF.parent / "README.md").read_text()
        self.assertEqual(re.findall(r"(?m)^### (Moonkeeper\w+)$", runbook), alerts)
        self.assertEqual(
            re.findall(r"runbook: \S+#(\w+)", RULES), [alert.lower() for alert in alerts]
        )

    def test_rules_use_declared_problem_codes(self):
        declared = [
            row[0] for row in json.loads(moonkeeper("help", "problems", "-o", "json").stdout)
        ]
        for code in "|".join(re.findall(r'code[=!~]+"([^"]+)"', RULES)).split("|"):
            self.assertIn(code, declared)

    def test_metrics_are_valid_and_include_those_that_the_rules_use(self):
        cluster = Cluster(BINARY)
        script = pathlib.Path(cluster.directory, "hooks.lua")
        script.write_text(SCRIPT)
        cluster.set_apps(APPS % (cluster.directory, script))
        wanted = {
            *re.findall(r"moonkeeper_\w+", RULES),
            "moonkeeper_script_cron_runs_total",
            "moonkeeper_script_singleton_failures_total",
            "moonkeeper_subscription_lag_changes",
        }
        with cluster:
            leader = cluster.wait_settled()

            def scrape():
                page = leader.http_request("GET", "/metrics")[1]
                return wanted <= set(re.findall(r"(?m)^\w+", page)) and page

            page = wait_until(scrape, 60, f"samples of {sorted(wanted)}")
        promtool("check", "metrics", text=page)
        series = collections.Counter(
            line.rsplit(" ", 1)[0] for line in page.splitlines() if line[0] != "#"
        )
        self.assertEqual([name for name, count in series.items() if count > 1], [])


class Recording:
    """Scrapes of a real cluster, each of which stands for some minutes, and the alerts that they must raise."""

    def __init__(self, cluster):
        self.cluster, self.started = cluster, time.time()
        self.minutes = []  # value by series
        self.checks = []

    def scrape(self):
        samples = {}
        for node in self.cluster.nodes:
            target = f'job="moonkeeper",instance="{node.name}"'
            page = node.http_request("GET", "/metrics")[1] if node.is_running() else ""
            samples[f"up{{{target}}}"] = int(bool(page))
            for name, labels, value in re.findall(r"(?m)^(\w+)(?:{(.*)})? (\S+)$", page):
                offset = (
                    self.started if "timestamp" in name else 0
                )  # The clock of promtool starts at 0.
                if name in RULES:
                    samples[f"{name}{{{target},{labels}}}"] = float(value) - offset
        return samples

    def hold(self, minutes, problems=(), alerts=()):
        """Waits for exactly these problems. If they last that long, exactly these alerts must have fired."""

        def settle():
            samples = self.scrape()
            return set(re.findall(r'code="(\w+)"', " ".join(samples))) == set(problems) and samples

        self.minutes += [wait_until(settle, 60, f"the problems {problems}")] * minutes
        self.checks.append(
            {
                "expr": f'group by (alertname) (max_over_time(ALERTS{{alertstate="firing"}}[{minutes * 60 - 1}s]))',
                "eval_time": f"{len(self.minutes) - 1}m",
                "exp_samples": [
                    {"labels": f'{{alertname="Moonkeeper{name}"}}', "value": 1} for name in alerts
                ],
            }
        )

    def verify(self):
        series = [
            {
                "series": name,
                "values": " ".join(str(minute.get(name, "stale")) for minute in self.minutes),
            }
            for name in set().union(*self.minutes)
        ]
        path = pathlib.Path(self.cluster.directory, "recording.yml")
        path.write_text(
            json.dumps(
                {
                    "rule_files": [str(CONF / "alerts.yml")],
                    "tests": [
                        {"interval": "1m", "input_series": series, "promql_expr_test": self.checks}
                    ],
                }
            )
        )
        promtool("test", "rules", path)


@unittest.skipUnless(shutil.which("promtool"), "promtool is not installed")
class Alerts(unittest.TestCase):
    HOST_DOWN = ["NodeDown", "MemberUnreachable"]

    def setUp(self):
        self.cluster = Cluster(BINARY)
        self.cluster.set_apps(
            """
          { script = "bundled:backup", config = { directory = "%s" } },
          { script = "bundled:cron", config = { jobs = { { name = "broken", schedule = "@yearly", argv = { "false" } } } } },
          { script = "bundled:tasks", config = { kinds = { mail = { argv = { "sh", "-c", "exit $TASK_ARGS" } } } } },
          { script = "bundled:worker", config = { workers = { { name = "indexer", argv = { "sleep", "600" } } } } },
        """
            % self.cluster.directory
        )
        self.enterContext(self.cluster).wait_settled()
        self.recording = Recording(self.cluster)
        self.wait_for_metric(self.cluster.nodes[0], "backup_completed_total")
        self.recording.hold(30)

    def cli(self, *arguments):
        done = moonkeeper(
            *arguments, env={"MOONKEEPER_DATA_DIR": self.cluster.wait_leader().data}, timeout=120
        )
        self.assertEqual(done.returncode, 0, done.stderr)

    def wait_for_metric(self, node, name, is_present=True):
        pattern = rf"(?m)^moonkeeper_script_{name}{{.*}} 1$"
        wait_until(
            lambda: bool(re.search(pattern, node.http_request("GET", "/metrics")[1])) == is_present,
            60,
            name,
        )

    def test_routine_raises_no_critical_alert(self):
        for node, minutes in zip(self.cluster.nodes, (5, 1, 1)):
            self.cli("drain", node.name)
            self.wait_for_metric(node, "node_drained")
            node.stop()
            self.recording.hold(
                minutes, ["peer_unreachable"], self.HOST_DOWN if minutes > 2 else []
            )
            node.start()
            self.cluster.wait_settled()
            self.cli("undrain", node.name)
            self.wait_for_metric(node, "node_drained", is_present=False)
            self.recording.hold(1)
        self.cli("tasks", "submit", "mail", "--args", "0", "--wait")
        self.cli("tasks", "submit", "mail", "--args", "1")
        self.recording.hold(10, ["app_report"], ["TasksFailed"])
        for script, name in ("tasks", "mail"), ("cron", "broken"):
            self.cli(script, "pause", name)
            self.wait_for_metric(node, f"{script}_paused")
        self.recording.verify()

    def test_failed_job_is_critical(self):
        self.cli("cron", "run", "broken")
        self.recording.hold(2, ["app_report"], ["JobFailing"])
        self.recording.verify()

    def test_quorum_loss_is_critical(self):
        for node in self.cluster.nodes[1:]:
            node.kill(guardian=True)
        self.recording.hold(
            3, ["no_quorum", "peer_unreachable"], ["NoLeader", "NodeNotReady", *self.HOST_DOWN]
        )
        self.cluster.nodes[0].kill(guardian=True)
        self.recording.hold(3, [], ["NoLeader", "NodeDown"])
        self.recording.verify()


if __name__ == "__main__":
    main()
