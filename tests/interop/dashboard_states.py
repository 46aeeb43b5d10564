#!/usr/bin/env python3
"""Loads every page of the dashboard in each state of real/cli/cluster_states.py, and checks that it
never calls something absent or healthy that it could not ask about."""
import os
import re
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import SHORT_ELECTION_MS  # noqa: E402
from command import main, moonkeeper  # noqa: E402
from dashboard_case import TIMEOUT, DashboardCase  # noqa: E402
from secured import SETTINGS, users  # noqa: E402
from troubled_cluster import TroubledCluster, isolate  # noqa: E402

FILES = {
    "shop.lua": """local mk = require "moonkeeper"
        mk.kv.subscribe("feed", "feed/", function() end)
        mk.on("leader_elected", function() end)
        mk.log.info "opened" """,
    "cron.lua": 'return { jobs = { { name = "report", schedule = "@yearly", argv = { "echo" } } } }',
    "tasks.lua": 'return { kinds = { mail = { argv = { "echo", "sent" } } } }',
    "worker.lua": """return { workers = {
        { name = "mailer", argv = { "sleep", "600" }, prefer = { "n2" } } } }""",
}
SETUP = """
transfer n2
apps deploy shop shop.lua --trial 0
apps deploy cron bundled:cron --config cron.lua --trial 0
apps deploy tasks bundled:tasks --config tasks.lua --trial 0
apps deploy worker bundled:worker --config worker.lua --trial 0
workers start mailer
singletons move worker/mailer n2
kv set order/1 paid
cron run report --wait
tasks submit mail --wait
"""
# Each page, and what it shows for a healthy cluster.
PAGES = {
    "overview": "3 of 3",
    "work": "report .* mail .* cron cron running .* worker/mailer worker running .* No locks are held.* feed",
    "job?name=report": "echo .* ok",
    "job?name=other": "There is no such job",
    "tasks": "mail done",
    "task?id=other": "There is no such task",
    "apps": "shop running v1",
    "app?name=shop": "There are no recent errors.* leader_elected .* opened",
    "app?name=other": "There is no such app",
    "keys?prefix=order/": "1 key",
    "keys?prefix=other/": "No keys have this prefix",
    "key?key=order/1": "paid",
    "key?key=other": "The key does not exist",
    "events": "deploy succeeded",
    "events?app=other": "There are no events",
}
# The statements that need a current copy of the replicated state, and those that need every member.
RECORD_CLAIMS = (
    "There (is|are) no (such (job|task)|cron jobs|tasks|subscriptions)|No (locks|keys|job|task)"
    "|does not exist|has not run|not configured"
)
MEMBER_CLAIMS = (
    "Healthy|Leader None|There (is|are) no (such app|apps|singletons|recent errors|events|leader,)"
    "|No node runs|has no hooks|has not logged"
)
ALL_CLAIMS = f"{RECORD_CLAIMS}|{MEMBER_CLAIMS}|There is no leader-only|vacant|not loaded"
GAP = "Unknown, because|incomplete, because"
LONGEST_LEADERLESS_PERCENT = """{
  const bars = [...document.querySelector(".chart > svg").querySelectorAll("[class^=node-]")]
    .map((bar) => ["x", "width"].map((name) => parseFloat(bar.getAttribute(name))));
  Math.max(...bars.slice(1).map(([x], i) => x - bars[i][0] - bars[i][1]))
}"""


class States(TroubledCluster, DashboardCase):
    """n1 serves the page, and n2 is the leader and runs the worker."""

    def start(self, extra="", **options):
        self.start_cluster(FILES, extra, **options)
        for command in SETUP.strip().splitlines():
            self.cli(command)
        self.cluster.wait_settled()

    def cli(self, command):
        env = {"MOONKEEPER_DATA_DIR": self.n2.data}
        done = moonkeeper("--timeout", "30s", *command.split(), env=env, timeout=2 * TIMEOUT)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout

    def load(self, page):
        """Opens a page, and returns the first text that it shows."""
        self.browser.evaluate(
            f"""history.replaceState(null, "", "#{page}");
            dispatchEvent(new Event("hashchange"));
            document.querySelector("main").replaceChildren()"""
        )
        self.wait_for("document.querySelector('h1') !== null")
        return self.browser.text()

    def check_pages(self, claims, reason):
        """No page makes one of the claims, and each gap has this reason."""
        for page, healthy in PAGES.items():
            with self.subTest(page, server=self.base):
                text = self.load(page)
                self.assertNotRegex(text, claims)
                if not re.search(healthy, text) or re.search(GAP, text):
                    self.assertRegex(text, reason)

    def check(self, claims, reason):
        """Checks the pages of n1, and those of `moonkeeper ui` on its host."""
        self.open_ui({"MOONKEEPER_DATA_DIR": self.n1.data})
        self.check_pages(claims, reason)
        self.open_node(self.n1)
        self.check_pages(claims, reason)

    def check_healthy(self):
        for page, healthy in PAGES.items():
            with self.subTest(page):
                self.load(page)
                self.expect("main", healthy)
                self.assertNotRegex(self.browser.text(), GAP)

    def test_no_quorum(self):
        self.start(election_ms=SHORT_ELECTION_MS)
        self.kill_majority()
        self.check(ALL_CLAIMS, "n1 cannot reach a leader")

        # A shorter outage is a failover, and has no event of its own.
        self.load("overview")
        self.wait_for(
            "[...document.querySelectorAll('.gap title')].some((title) => /for ([6-9]|\\d\\d)[.\\d]* s/.test(title.textContent))"
        )
        for node in self.n2, self.n3:
            node.start()
        self.cluster.wait_settled()
        self.load("events")
        self.expect("History", "leader lost n2 the leader n2 crashed")
        self.load("overview")
        self.expect("Timeline", "Singleton worker/mailer .*n2 unreachable")
        self.assertGreater(self.browser.evaluate(LONGEST_LEADERLESS_PERCENT), 10)

    def test_no_quorum_and_silent_hosts(self):
        self.start(election_ms=SHORT_ELECTION_MS)
        self.silence_majority()
        self.check(ALL_CLAIMS, "n1 cannot reach a leader")

    def test_lone_node_after_a_restart(self):
        self.start(election_ms=SHORT_ELECTION_MS)
        self.restart_n1_alone()
        self.check(ALL_CLAIMS, "n1 cannot reach a leader")

        # Nobody has seen when the leader failed.
        for node in self.n2, self.n3:
            node.start()
        self.cluster.wait_settled()
        self.load("overview")
        self.expect("Timeline", r"Leader .*n2 (\(last known\)|unreachable).* Singleton")

    def test_one_member_down(self):
        self.start()
        self.n3.stop()
        self.cluster.wait_offline(self.n3)
        self.check(MEMBER_CLAIMS, "n3 (is )?unreachable")

    def test_the_node_that_serves_the_page_is_down(self):
        self.start()
        self.open_node(self.n1)
        for page in PAGES:
            with self.subTest(page):
                self.load(page)
                # All requests fail, as they do below, but the node need not restart for each page.
                self.browser.evaluate("window.send = fetch; fetch = () => Promise.reject()")
                self.browser.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
                self.expect("#connection", "stale")
                text = self.browser.text()
                self.browser.evaluate("fetch = send")
                self.assertNotRegex(text, ALL_CLAIMS + "|0 of 3")
        self.load("work")
        self.n1.kill(guardian=True)
        self.expect("Leader-only work", "Unknown")
        self.expect("#banner", rf"Other dashboards: n2 at 127.0.0.1:{self.n2.http}, n3 at ")
        self.activate("#banner a", f"127.0.0.1:{self.n2.http}")
        self.expect(".tiles", "Degraded .* Leader n2 .* 2 of 3")

    def test_contacted_node_is_cut_off_from_the_leader(self):
        self.start(election_ms=SHORT_ELECTION_MS)
        with self.cut_off_n1():
            self.cli("kv set other created")
            self.check(ALL_CLAIMS, "n1 cannot reach a leader.* Other dashboards: n2")
            self.open_node(self.n3)
            self.expect("Problems", "error n2, n3: n1 is unreachable")
        self.cluster.wait_settled()
        self.open_node(self.n1)
        self.expect("Recent events", "resolved: n1 is unreachable")
        self.assertNotRegex(self.browser.text('[aria-label="Timeline"]'), "n[23] unreachable")
        self.assertNotIn("leader lost", self.load("events"))

    def test_one_member_reachable_only_through_another(self):
        self.start(SETTINGS)
        token = users(self.n1, "add", "ann", "--admin")
        self.prohibit(("dport", self.n3.client))
        self.open_ui({"MOONKEEPER_TOKEN": token})
        self.check_healthy()

    def test_full_disk(self):
        self.start(has_small_disk=True)
        self.fill_disk(self.cli)
        self.cli("kv set other created")  # n1 misses this change.
        self.check(RECORD_CLAIMS + "|Healthy|There is no such app", "n1 does not apply the log")

    def test_directly_after_a_deployment(self):
        self.start()
        self.open_node(self.n1)
        for app, page, claim in (
            ("worker", "work", "There are no singletons"),
            ("cron", "job?name=report", "There is no such job|not configured"),
            ("shop", "app?name=shop", "There is no such app|not loaded|has no hooks"),
        ):
            with self.subTest(app):
                self.cli(f"apps remove {app}")
                self.cli(f"apps rollback {app}")
                self.assertNotRegex(self.load(page), claim)

    def test_token_that_lacks_the_permission(self):
        self.start(SETTINGS)
        self.cli("drain n3")
        self.open_ui({"MOONKEEPER_TOKEN": users(self.n1, "add", "olga", "--observe")})
        self.check_pages(
            "There (is|are) no (such|cron jobs|tasks|recent errors)|No (locks|keys|job|task)"
            "|does not exist|has not (run|logged)",
            "Not permitted",
        )
        self.load("overview")
        self.expect("Set by operators", "Not permitted")


if __name__ == "__main__":
    isolate()
    main()
