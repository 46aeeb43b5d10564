#!/usr/bin/env python3
"""Replays a day of incidents in simulation, and lists its notifications and Prometheus alerts.

The simulator has no metrics endpoint, so the series are derived from each node's status.
"""
import collections
import json
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests" / "lib"))
from command import BINARY, main  # noqa: E402

SCRAPE_SECONDS = 30  # as in day.lua
FIRED = 'count by (alertname, code) (count_over_time(ALERTS{alertstate="firing"}[1d]))'
# The poller recovers before the minute for which MoonkeeperJobFailing waits.
EXPECTED_ALERTS = [
    '{alertname="MoonkeeperJobFailing", code="cleanup_failed"}',
    '{alertname="MoonkeeperJobFailing", code="subscription_lag"}',
    '{alertname="MoonkeeperJobFailing", code="app_report"}',
    '{alertname="MoonkeeperNodeCrashing"}',
]


def replay():
    """Prints the notifications, and returns the samples by series and number of the scrape."""
    samples = collections.defaultdict(dict)
    # The output of a scenario that passes appears only in its trace.
    argv = [BINARY, "test", "tests/scenarios/day/day.lua", "--seed", "1", "--trace", "/dev/stdout"]
    with subprocess.Popen(argv, cwd=ROOT, stdout=subprocess.PIPE, errors="replace") as process:
        for line in process.stdout:
            if match := re.search(r"sample: (\d+) (\d+) (.*}) app=", line):
                samples[match[3]][int(match[1])] = match[2]
            elif match := re.search(r"(notification: .*) app=", line):
                print(match[1])
    assert process.returncode == 0, "run moonkeeper test tests/scenarios/day/day.lua for details"
    return samples


def build_rule_test(samples):
    """Returns the input of `promtool test rules`."""
    scrapes = range(max(map(max, samples.values())))
    values = {name: [samples[name].get(number, "stale") for number in scrapes] for name in samples}
    query = {
        "expr": FIRED,
        "eval_time": f"{len(scrapes) * SCRAPE_SECONDS}s",
        "exp_samples": [{"labels": labels, "value": 1} for labels in EXPECTED_ALERTS],
    }
    test = {
        "interval": f"{SCRAPE_SECONDS}s",
        "input_series": [{"series": name, "values": " ".join(values[name])} for name in values],
        "promql_expr_test": [query],
    }
    return {
        "rule_files": [str(ROOT / "conf/integrations/prometheus/alerts.yml")],
        "evaluation_interval": f"{SCRAPE_SECONDS}s",
        "tests": [test],
    }


@unittest.skipUnless(shutil.which("promtool"), "promtool is not installed")
class Day(unittest.TestCase):
    def test_only_incidents_cause_alerts(self):
        with tempfile.NamedTemporaryFile("w", suffix=".yml") as file:
            json.dump(build_rule_test(replay()), file)
            file.flush()
            subprocess.run(["promtool", "test", "rules", file.name], check=True)
        for labels in EXPECTED_ALERTS:
            print("alert:", labels)


if __name__ == "__main__":
    main()
