#!/usr/bin/env python3
"""Tests bundled:cron and the `moonkeeper cron` subcommands on real processes."""
import json
import os
import sys
import time
import unittest
import urllib.error
import urllib.request

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import SHORT_ELECTION_MS, Cluster, wait_until  # noqa: E402
from command import BINARY, failure, main, moonkeeper  # noqa: E402
from growing_file import complete_lines  # noqa: E402

# Records each start. The first attempt runs until it is killed.
PROGRAM = 'echo {job} {attempt} $$ >> "$OUT"; [ {attempt} = 2 ] || sleep 600'


def job(name, out, more=""):
    return (
        f"{{ name = '{name}', schedule = '@yearly', argv = {{ 'sh', '-c', '{PROGRAM}' }}, "
        f"env = {{ OUT = '{out}' }}, retry_ms = 0, {more} }}"
    )


def is_alive(pid):
    try:
        with open(f"/proc/{pid}/stat") as f:
            return f.read().rsplit(")", 1)[1].split()[0] != "Z"
    except OSError:
        return False


class Cron(unittest.TestCase):
    def start(self, jobs, other_apps="", **options):
        self.cluster = Cluster(BINARY, **options)
        self.addCleanup(lambda: self.cluster.__exit__(*failure(self)))
        self.out = os.path.join(self.cluster.directory, "out")
        listed = ", ".join(jobs(self.out))
        self.cluster.set_apps(
            f'{{ script = "bundled:cron", config = {{ jobs = {{ {listed} }} }} }}, {other_apps}'
        )
        self.cluster.__enter__()
        return self.cluster.wait_settled()

    def cron(self, node, *args):
        return moonkeeper("cron", *args, "-e", f"127.0.0.1:{node.client}")

    def listed(self, node, name):
        """Returns the job's replicated state, or None if it is not registered yet."""
        jobs = json.loads(self.cron(node, "list", "-o", "json").stdout or "[]")
        return next((job for job in jobs if job["name"] == name and "considered_ms" in job), None)

    def define(self, node, name, **cursor):
        """Adds a job to the queue "other", which has no scheduler."""
        limits = {"history": 1, "history_bytes": 1, "failed_history": 1, "failed_history_bytes": 1}
        for command, args in (
            ("define", {"limits": limits, "kinds": {name: {"policy": {"overlap": "skip"}}}}),
            ("advance", {"kind": name, "version": 0, "cursor": cursor}),
        ):
            done = moonkeeper(
                "propose",
                "mk.jobs",
                command,
                json.dumps({"queue": "other", **args}),
                "-e",
                node.address(),
            )
            self.assertEqual(done.returncode, 0, done.stderr)

    def history(self, node, name):
        done = self.cron(node, "history", name, "-o", "json")
        return json.loads(done.stdout) if done.returncode == 0 else []

    def starts(self):
        return [line.split() for line in complete_lines(self.out)]

    def test_interrupted_run_is_retried_only_if_configured(self):
        old = self.start(
            lambda out: [
                job("once", out, "labels = { 'a' }"),
                job("again", out, "labels = { 'a' }, retries = 1"),
            ]
        )

        def label(node):
            done = moonkeeper("labels", "add", node.name, "a", "-e", old.address())
            self.assertEqual(done.returncode, 0, done.stderr)

        label(old)
        wait_until(lambda: self.listed(old, "again") and self.listed(old, "once"), 10, "the jobs")
        for name in ("once", "again"):
            done = self.cron(old, "run", name)
            self.assertEqual(done.returncode, 0, done.stderr)
        first = wait_until(lambda: len(self.starts()) == 2 and self.starts(), 10, "two runs")
        self.assertTrue(all(is_alive(pid) for _, _, pid in first))
        others = [x for x in self.cluster.nodes if x is not old]
        label(others[0])
        old.kill()
        new = self.cluster.wait_leader(among=others)
        again = wait_until(
            lambda: [x for x in self.starts() if x[:2] == ["again", "2"]], 10, "a retry"
        )
        self.assertFalse(any(is_alive(pid) for _, _, pid in first))

        def run_of(name):
            runs = self.history(new, name)
            return runs and "ended_ms" in runs[0] and runs[0]

        run = wait_until(lambda: run_of("again"), 10, "the run to finish")
        self.assertEqual(
            (run["state"], run["attempt"], run["retry_after"]), ("ok", 2, "interrupted")
        )
        self.assertNotEqual(run["node"], old.name)
        run = wait_until(lambda: run_of("once"), 10, "the run to finish")
        self.assertEqual((run["state"], run["attempt"], run["node"]), ("interrupted", 1, old.name))
        self.assertEqual(len(self.starts()), 3, self.starts())
        self.assertEqual(len(again), 1)
        shown = self.cron(new, "history", "once")
        self.assertRegex(shown.stdout, r"SLOT +STATE +ATTEMPT")
        self.assertRegex(shown.stdout, r"interrupted +1 +" + old.name)

    def test_subcommands_report_schedules_and_unknown_jobs(self):
        node = self.start(lambda out: [job("nightly", out, "tz = 'Europe/Berlin'")], n=1)
        wait_until(lambda: self.listed(node, "nightly"), 10, "the job")
        self.assertRegex(
            self.cron(node, "list").stdout,
            r"nightly +@yearly +Europe/Berlin +waiting +\d+-01-01 00:00",
        )
        for subcommand in ("run", "history"):
            done = self.cron(node, subcommand, "nighly")
            self.assertEqual(done.returncode, 1)
            self.assertIn('unknown job "nighly"; did you mean "nightly"?', done.stderr)
        done = self.cron(node, "simulate", "--from", "2026-06-01", "--to", "2028-06-01")
        self.assertRegex(done.stdout, r"2027-01-01 00:00 \+01:00 +Europe/Berlin +nightly")
        self.assertRegex(done.stdout, r"2028-01-01 00:00 \+01:00 +Europe/Berlin +nightly")
        self.assertIn("use --to", self.cron(node, "simulate", "--from", "2026-06-01").stderr)
        self.assertEqual(self.cron(node, "simulate", "--from", "soon").returncode, 2)

    def test_manual_run_for_a_slot_does_not_use_up_that_slot(self):
        argv = "{ 'sh', '-c', 'echo {slot} >> %s' }"
        settings = "{ name = 'close', schedule = '0 23 L * *', tz = 'Europe/Berlin', argv = %s }"
        node = self.start(lambda out: [settings % argv % out], n=1)
        next_ms = wait_until(lambda: self.listed(node, "close"), 10, "the job")["next_ms"]
        upcoming = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(next_ms // 1000))
        for slot, is_scheduled in (
            ("2024-02-29 23:00", True),
            ("2024-02-29", False),
            (upcoming, True),
        ):
            done = self.cron(node, "run", "close", "--slot", slot, "--wait")
            self.assertEqual(done.returncode, 0, done.stderr)
            self.assertEqual("is not one of the scheduled times" in done.stderr, not is_scheduled)
        slots = [line[0] for line in self.starts()]
        self.assertEqual(slots, ["2024-02-29T22:00:00Z", "2024-02-28T23:00:00Z", upcoming])
        self.assertEqual(self.listed(node, "close")["next_ms"], next_ms)
        self.assertRegex(
            self.cron(node, "history", "close").stdout, r"2024-02-29 23:00 \+01:00 +ok"
        )
        self.assertEqual(self.cron(node, "logs", "close", "2024-02-29 23:00").returncode, 0)
        for slot in "yesterday", "1970-01-01", "9999-12-31 23:59 -12:00":
            self.assertEqual(self.cron(node, "run", "close", "--slot", slot).returncode, 2)
        self.assertEqual(len(self.history(node, "close")), 3)

    def test_backfill_does_not_kill_the_run_of_a_later_slot(self):
        node = self.start(lambda out: [job("a", out, "overlap = 'kill'")], n=1)
        wait_until(lambda: self.listed(node, "a"), 10, "the job")
        self.assertEqual(self.cron(node, "run", "a", "--slot", "2022-01-01").returncode, 0)
        refused = self.cron(node, "run", "a", "--slot", "2021-01-01")
        self.assertIn("would kill the later run 2022-01-01T", refused.stderr)
        self.assertEqual((refused.returncode, len(self.history(node, "a"))), (6, 1))
        self.assertEqual(self.cron(node, "run", "a", "--slot", "2022-01-01").returncode, 0)

    def test_history_shows_the_output_of_a_failed_backfill(self):
        argv = "{ 'sh', '-c', 'echo for {slot}; exit 1' }"
        node = self.start(lambda _: [f"{{ name = 'a', schedule = '@yearly', argv = {argv} }}"], n=1)
        wait_until(lambda: self.listed(node, "a"), 10, "the job")
        for year in "2024", "2020":
            self.cron(node, "run", "a", "--slot", f"{year}-01-01", "--wait")
        self.assertIn("attempt:\n  for 2020-01-01T", self.cron(node, "history", "a").stdout)

    def test_records_can_be_read_without_a_quorum(self):
        node = self.start(
            lambda out: [job("nightly", out)],
            '{ script = "bundled:tasks" }',
            n=2,
            election_ms=SHORT_ELECTION_MS,
        )
        wait_until(lambda: self.listed(node, "nightly"), 20, "the job")
        wait_until(lambda: self.cron(node, "run", "nightly").returncode == 0, 20, "the request")
        wait_until(lambda: self.history(node, "nightly"), 20, "the run")
        submit = (
            "tasks",
            "submit",
            "--delay",
            "1h",
            "-e",
            node.address(),
            "--",
            "echo",
            "x" * 100000,
        )
        wait_until(lambda: moonkeeper(*submit).returncode == 0, 20, "the queue")
        for _ in range(4):  # The listing has more than one page.
            self.assertEqual(moonkeeper(*submit).returncode, 0)
        next(x for x in self.cluster.nodes if x is not node).kill(guardian=True)
        wait_until(lambda: "no_quorum" in str(node.status()), 20, "the loss of quorum")

        def read(
            *args,
        ):  # A client with several endpoints, as in a token, checks their health first.
            done = moonkeeper(
                *args, "--read", "local", "-e", ",".join(x.address() for x in self.cluster.nodes)
            )
            self.assertEqual(done.returncode, 0, done.stderr)
            return done.stdout

        self.assertRegex(read("cron", "list"), r"nightly +@yearly")
        self.assertRegex(read("cron", "history", "nightly"), r"SLOT .*\n\d+-")
        self.assertEqual(read("tasks", "list").count(" queued until "), 5)

    def test_missed_run_is_logged(self):
        node = self.start(lambda out: [job("nightly", out, "missed = 'skip'")], n=1)
        wait_until(lambda: self.listed(node, "nightly"), 10, "the job")
        args = {"queue": "cron", "kind": "nightly"}
        kind = json.loads(
            moonkeeper(
                "query", "mk.jobs", "kind", json.dumps(args), "-o", "json", "-e", node.address()
            ).stdout
        )["kind"]
        # Simulate a year of downtime.
        cursor = {
            **kind["cursor"],
            "considered_ms": kind["cursor"]["considered_ms"] - 366 * 24 * 3600 * 1000,
        }
        del cursor["deployed"]
        done = moonkeeper(
            "propose",
            "mk.jobs",
            "advance",
            "-e",
            node.address(),
            json.dumps({**args, "version": kind["cursor_version"], "cursor": cursor}),
        )
        self.assertEqual(done.returncode, 0, done.stderr)
        wait_until(lambda: self.history(node, "nightly"), 10, "the slot")

        def log():
            with open(node.log) as f:
                return f.read()

        wait_until(lambda: 'msg="cron: missed"' in log(), 5, "the log message")
        self.assertEqual(self.starts(), [])

    def test_unknown_time_zone_does_not_hide_other_jobs(self):
        node = self.start(lambda out: [job("nightly", out)], n=1)
        wait_until(lambda: self.listed(node, "nightly"), 10, "the job")
        self.define(node, "lost", schedule="@daily", tz="Lost/Island", considered_ms=1)
        self.define(node, "nightly", schedule="@yearly", tz="UTC")
        done = self.cron(node, "list", "--prefix", "other")
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertRegex(done.stdout, r"lost +@daily +Lost/Island +waiting +- +-")
        self.assertRegex(done.stdout, r"nightly +@yearly +UTC +waiting +\d+-01-01 00:00")
        self.assertIn("job lost: time zone 'Lost/Island'", done.stderr)
        self.assertEqual(self.cron(node, "run", "nightly", "--prefix", "other").returncode, 0)
        names = [
            value["name"]
            for value in json.loads(
                self.cron(node, "list", "--prefix", "other", "-o", "json").stdout
            )
        ]
        self.assertEqual(names, ["lost", "nightly"])
        self.assertNotIn("is overdue", done.stderr)
        self.define(node, "orphan", schedule="@daily", tz="UTC", considered_ms=1)
        self.assertIn("orphan is overdue", self.cron(node, "list", "--prefix", "other").stderr)

    def test_a_configuration_is_simulated_without_a_cluster(self):
        root = os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "..")
        done = moonkeeper(
            "cron",
            "simulate",
            "-c",
            os.path.join(root, "conf/examples/cron.lua"),
            "--limit",
            "4000",
            "--from",
            "2026-03-29",
            "--to",
            "2026-03-30",
        )
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertRegex(done.stdout, r"2026-03-29 03:00 \+02:00 +Europe/Berlin +backup")
        self.assertEqual(done.stdout.count(" hello"), 24 * 60)
        done = moonkeeper(
            "cron",
            "simulate",
            "backup",
            "-c",
            os.path.join(root, "conf/examples/cron.lua"),
            "--from",
            "2026-03-28",
            "--to",
            "2026-03-31",
        )
        self.assertEqual(
            [line.split()[0] for line in done.stdout.splitlines()[1:]],
            ["2026-03-28", "2026-03-29", "2026-03-30"],
        )

    def test_invalid_settings_are_logged_once_and_not_fatal(self):
        node = self.start(
            lambda out: ["{ name = 'a', schedul = '@daily', argv = { 'true' } }"], n=1
        )
        message = "config: unknown key 'jobs[1].schedul'; did you mean 'schedule'?"
        wait_until(
            lambda: f'app "cron" failed: {message}'
            in moonkeeper("status", "-e", f"127.0.0.1:{node.client}").stdout,
            10,
            "the error in the status",
        )
        with self.assertRaises(urllib.error.HTTPError) as caught:
            urllib.request.urlopen(f"http://127.0.0.1:{node.http}/readyz", timeout=5)
        self.assertEqual(caught.exception.code, 503)
        with open(node.log) as f:
            self.assertEqual(f.read().count(message), 1)
        done = moonkeeper("kv", "set", "a", "b", "-e", f"127.0.0.1:{node.client}")
        self.assertEqual(done.returncode, 0, done.stderr)


if __name__ == "__main__":
    main()
