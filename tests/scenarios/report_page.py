#!/usr/bin/env python3
"""Tests the file that `moonkeeper test --report` writes. interop/report_page.py displays it in a browser."""
import json
import os
import re
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from command import main  # noqa: E402
from report_example import HOSTILE, ReportCase  # noqa: E402


def parse(page):
    return json.loads(re.search(r'type="application/json">(.*?)</script>', page, re.DOTALL)[1])


class Report(ReportCase):
    def test_failures_are_escaped_and_independent_of_the_number_of_jobs(self):
        page = self.report("--filter", "pays", "--jobs", "1", code=1)
        self.assertTrue(
            page == self.report("--filter", "pays", "--jobs", "3", code=1), "the pages differ"
        )
        self.assertNotIn("<img", page)
        self.assertNotIn("<!--", page)
        (run,) = parse(page)["runs"]
        self.assertEqual(run["name"], "pays once " + HOSTILE)
        self.assertIn("was received 2 times", run["message"])
        self.assertRegex(run["faults"], r"crashed .*pay\.lua:\d")
        self.assertIn("--schedule", run["replay"])
        lists = {name: value["items"] for name, value in run["clusters"][0]["lists"].items()}
        self.assertEqual([request[5] for request in lists["requests"]], [HOSTILE + "\ufffd\0"] * 2)
        self.assertEqual(
            [action[5] for action in lists["actions"] if action[1] == "http"], ["pay.lua:6"] * 2
        )
        self.assertIn("the singleton payments", [lease[3] for lease in lists["leases"]])
        self.assertEqual([program["name"] for program in lists["programs"]], ["receipt"])
        self.assertLessEqual({"up", "leader", "down"}, {mark[2] for mark in lists["states"]})

    def test_a_passing_test_shows_its_first_run(self):
        (run,) = parse(self.report("--filter", "survives"))["runs"]
        self.assertEqual((run["has_failed"], run["seed"], run["runs"]), (False, "1", 2))
        lists = run["clusters"][0]["lists"]
        self.assertEqual(
            {fault[1] for fault in lists["faults"]["items"]},
            {"cluster_crash", "cluster_pause", "cluster_cut", "cluster_heal"},
        )
        self.assertIn("x… (1000 bytes)", json.dumps(lists["calls"], ensure_ascii=False))

    def test_recording_does_not_change_the_run(self):
        flags = "--filter", "pays", "--schedule", "", "--trace", os.devnull
        hashes = [
            re.search(r"trace hash \w+", self.run_tests(*flags, *more))[0]
            for more in ([], ["--report", self.path])
        ]
        self.assertEqual(hashes[0], hashes[1])


if __name__ == "__main__":
    main()
