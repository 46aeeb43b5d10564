#!/usr/bin/env python3
"""Tests the dashboard in headless Chromium, through `moonkeeper ui` on a cluster with TLS and tokens."""
import json
import os
import re
import shutil
import subprocess
import sys
import time
import unittest
import urllib.parse

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from browser import Browser  # noqa: E402
from cluster import ProductionCluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from secured import SETTINGS, rpc, users  # noqa: E402
from ui_command import serve_ui  # noqa: E402

TIMEOUT = 60
APPS = """{ script = "bundled:cron", config = { jobs = {
    { name = "report", schedule = "@yearly", argv = { "sh", "-c", "echo '<b>no database</b>'; exit 3" } } } } },
  { script = "bundled:tasks", config = { kinds = { mail = { argv = { "sh", "-c", "exit $TASK_ARGS" } } } } },
  { script = "bundled:worker", config = { workers = { { name = "indexer", argv = { "sleep", "600" } } } } }"""
SHOP = """local mk = require "moonkeeper"
mk.singleton("vip", function() end)
mk.kv.subscribe("orders", "orders/", function() end)
mk.task.spawn(function() mk.lock.with("migration", function() mk.task.event():wait() end) end)
mk.on("shop.fail", function() error "out of stock" end, { name = "checkout" })
mk.task.spawn(function()
  for _ in mk.kv.watch "fail" do mk.emit "shop.fail" end
end)
mk.command("stock", function()
  if mk.info().id == "n3" then return nil, "no database" end
  return { { item = "<b>bolt</b>", count = 120 }, { item = "nut", count = 7, bins = { "a1", "b4" } } }
end, { help = "List the stock", read_only = true, columns = { "item", "count", "bins" } })
mk.command("clear", function() mk.kv.set("cleared", true) end, { help = "Clear the stock" })
"""
LATE = """local mk = require "moonkeeper"
mk.health.report("mail", { cause = "mail is " .. mk.info().id:sub(2) .. " s late", remedy = "hurry up" })
"""
MANY_JOBS = """local jobs = {}
for i = 1, %d do
  jobs[i] = { name = i < 1000 and "j0" .. i // 100 .. i // 10 %% 10 .. i %% 10 or "j" .. i,
    schedule = "@yearly", nodes = { "n1" }, spread = true,
    argv = { "sh", "-c", "sleep 600", { from_file = "%s" } }, env = { PASSWORD = "hunter2" } }
end
return { prefix = "many", jobs = jobs }
"""
HOSTILE_NAMES = [
    '<img src=x onerror="document.title=1">',
    "<script>alert(1)<!--",
    "'; touch x; '$(id)",
    "a&b=c#d?%00+",
    "__proto__",
    "line\nbreak\x1b",
    "\u202egpj.exe",
    "x" * 900,
    "\t'; touch x #",
    "\\'; touch x #",
    "\udcff\udcfe",
]  # The last name is not UTF-8.


@unittest.skipUnless(shutil.which("chromium"), "chromium is not installed")
class Dashboard(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.browser = cls.enterClassContext(Browser())

    def setUp(self):
        self.browser.emulate(1280, 900)
        self.addCleanup(self.browser.open, "about:blank")

    def tearDown(self):
        self.assertEqual(self.browser.errors, [])
        self.assertEqual(
            [url for url in self.browser.urls if not url.startswith("http://127.0.0.1:")], []
        )

    def start(self, n):
        """Starts a cluster with some work, and opens the dashboard as an administrator."""
        self.cluster = self.enterContext(ProductionCluster(BINARY, n=n, extra=SETTINGS, apps=APPS))
        self.node = self.cluster.wait_settled(TIMEOUT)
        self.token = users(self.node, "add", "operator", "--admin")
        index = self.node.status(TIMEOUT)[
            "commit_index"
        ]  # Until a follower applies it, the token is unknown.
        wait_until(
            lambda: all(
                node.status(TIMEOUT)["last_applied"] >= index for node in self.cluster.nodes
            ),
            TIMEOUT,
            "all nodes to know the user",
        )
        path = os.path.join(self.cluster.directory, "shop.lua")
        with open(path, "w") as f:
            f.write(SHOP)
        self.cli("apps", "deploy", "shop", path, "--trial", "0")
        self.log_in(self.token)

    def cli(self, *args):
        done = moonkeeper(
            "--timeout", "30s", *args, env={"MOONKEEPER_TOKEN": self.token}, timeout=120
        )
        self.assertEqual(done.returncode, 0, done.stderr)

    def log_in(self, token):
        url = self.enterContext(serve_ui({"MOONKEEPER_TOKEN": token}))
        self.base = url.partition("#")[0]
        self.browser.open(url)
        self.wait_for(f"location.href === '{self.base}#overview'")  # The page removes the code.
        self.expect("#connection", "live")

    def visit(self, view, **params):
        self.browser.open(f"{self.base}#{view}?{urllib.parse.urlencode(params)}")

    def wait_for(self, expression):
        """Waits until a JavaScript expression is true."""
        wait_until(lambda: self.browser.evaluate(expression), TIMEOUT, expression)

    def expect(self, where, pattern):
        """Waits for text in the panel with this title, or in the element that this selector matches."""
        selector = f'[aria-label="{where}"]' if where[0].isupper() else where
        deadline = time.monotonic() + TIMEOUT
        while not re.search(pattern, self.browser.text(selector)):
            self.assertLess(
                time.monotonic(), deadline, f"no {pattern!r} in {where}: {self.browser.text()}"
            )
            time.sleep(0.1)

    def activate(self, selector, text):
        """Activates the element with this text by keyboard."""
        self.wait_for(
            f"[...document.querySelectorAll({json.dumps(selector)})]"
            f".some((element) => element.textContent === {json.dumps(text)} && !element.focus())"
        )
        self.browser.press_enter()

    def run_in_shell(self, shell, command):
        """Returns the arguments that a suggested command passes to moonkeeper."""
        return subprocess.run(
            [shell, "-c", 'moonkeeper() { printf "%s|" "$@"; }; ' + command],
            capture_output=True,
            cwd=self.cluster.directory,
            env={"PATH": os.defpath},
        ).stdout

    def assert_fits_a_phone(self):
        self.browser.emulate(360, 740)
        self.wait_for("innerWidth === 360")
        self.assertLessEqual(self.browser.evaluate("document.documentElement.scrollWidth"), 360)
        self.assertTrue(
            self.browser.evaluate(
                "[...document.querySelectorAll('.prose')].every((text) => text.getBoundingClientRect().right <= 360)"
            )
        )
        self.browser.emulate(1280, 900)

    def test_the_timeline_marks_an_unreachable_holder(self):
        self.start(3)
        self.cli("transfer", "n1")
        self.cli("singletons", "move", "vip", "n2")
        self.assertEqual(self.browser.evaluate("document.querySelectorAll('.gap').length"), 0)
        holder = self.cluster.nodes[1]
        holder.kill(guardian=True)
        self.expect("Timeline", r"Singleton vip .*n2 unreachable")
        holder.start()
        self.visit("events")
        self.expect("History", "resolved: n2 is unreachable")
        self.visit("overview")
        self.expect("Timeline", r"Singleton vip .*n2 unreachable")
        self.assertNotRegex(self.browser.text('[aria-label="Timeline"]'), "n[13] unreachable")

    def test_leader_crash_lost_quorum_and_total_outage(self):
        self.start(3)
        self.expect(
            ".tiles", r"(Healthy|Warning) .* Leader n\d .* 3 of 3"
        )  # A loaded host causes warnings.
        self.expect("Nodes", r"moonkeeper transfer n\d")
        self.expect("#banner", "^$")
        self.cli("drain", "n1")
        self.expect("Set by operators", "node n1 draining operator")
        self.cli("undrain", "n1")
        self.visit("work")
        self.expect("Singletons", "worker/indexer worker running")

        old = self.cluster.wait_settled(TIMEOUT)
        old.kill()
        self.visit("events")
        self.expect("History", rf"after {old.name} crashed \(cause: crash\)")
        self.visit("overview")
        self.expect("Timeline", r"Leader n\d n\d .*Singleton vip n\d")

        *victims, survivor = self.cluster.nodes
        for node in victims:
            node.kill(guardian=True)
        self.expect("#banner", f"cannot reach a leader.* local copy on {survivor.name}")
        self.expect(".tiles", "Unavailable .* Leader None .* 1 of 3")
        self.expect("Problems", "Start the missing nodes.* no_quorum")
        self.expect("Nodes", "n1 unreachable")
        self.assert_fits_a_phone()
        self.visit("work")
        self.expect("Cron jobs", "report .*@yearly")
        self.expect("Singletons", "worker/indexer worker (unconfirmed|vacant|running)")
        self.visit("overview")
        self.expect(".tiles", "1 of 3")

        survivor.kill(guardian=True)
        self.expect(
            "#banner", r"Cannot reach the cluster.* The data below is from .*\d\d:\d\d:\d\d"
        )
        self.expect(".tiles", "Health Unknown .* Leader Unknown .* 0 of 3")
        self.expect("#connection", "stale")

        for node in self.cluster.nodes:
            node.start()
        self.expect(".tiles", r"Leader n\d .* 3 of 3")
        self.expect("#connection", "live")

    def test_problem_of_several_nodes_appears_once(self):
        self.start(3)
        path = os.path.join(self.cluster.directory, "late.lua")
        with open(path, "w") as f:
            f.write(LATE)
        self.cli("apps", "deploy", "late", path, "--trial", "0")
        self.expect("Problems", r"n\d, n\d, n\d: .* is \d s late \(as seen by n\d\)")
        self.assertEqual(self.browser.text(".problems").count("hurry up"), 1)

    def test_work_is_shown_if_the_leader_is_lost_after_loading(self):
        self.start(1)
        self.activate("#tabs a", "Work")
        self.expect("Leader-only work", "cron cron running")
        text = self.browser.evaluate(
            """(async () => {
              const { work } = await import("/dashboard/work.js");
              const cluster = await (await import("/dashboard/api.js")).survey();
              const parts = work.render(await work.load({}, cluster), { ...cluster, leader: undefined }, {});
              return parts.map((part) => part?.textContent).join();
            })()"""
        )
        self.assertIn("There is no leader", text)

    def test_work_and_apps(self):
        self.start(1)
        self.activate("#tabs a", "Work")
        for panel, pattern in (
            ("Cron jobs", r"report sh -c .* waiting – (\w+ \d+ )?\d\d:\d\d:00 @yearly"),
            ("Singletons", "worker/indexer worker running n1"),
            ("Leader-only work", "cron cron running n1 1 0"),
            ("Singletons", "vip shop running n1"),
            ("Locks", "migration n1"),
            ("Subscriptions", "orders orders/ shop"),
        ):
            self.expect(panel, pattern)
        self.assert_fits_a_phone()

        self.cli("cron", "run", "report")
        self.activate("main a", "report")
        self.expect("Runs", r"moonkeeper cron run report .* failed n1 .* exit code 3")
        self.activate("summary", "exit code 3")
        self.cli("cron", "run", "report")
        self.expect(".tiles", "2 failed")
        self.expect(
            "tbody tr:last-child", "<b>no database</b>"
        )  # The output is still open, and has the focus.
        self.assertEqual(self.browser.evaluate("document.activeElement.tagName"), "SUMMARY")

        self.cli("kv", "set", "fail", "now")
        self.visit("overview")
        self.expect("Problems", "job report did not succeed.* moonkeeper cron history report")
        background = "getComputedStyle(document.body).backgroundColor"
        light = self.browser.evaluate(background)
        self.browser.emulate(1280, 900, "dark")
        self.assertNotEqual(self.browser.evaluate(background), light)

        self.visit("apps")
        self.expect("Versions by node", "shop running v1")
        self.activate("main a", "shop")
        self.expect("Errors", "out of stock .* stack traceback: .*shop.lua:5")
        self.expect(
            "Hooks",
            r"n1 shop.fail checkout \S*shop.lua:5 failing 1 1 0 .* \S*shop.lua:5: out of stock",
        )
        self.expect("Versions", "v1 current .* operator")
        self.expect("Log", "singleton acquired")
        self.assert_fits_a_phone()

        self.log_in(users(self.node, "add", "viewer", "--observe"))
        self.visit("work")
        self.expect("Cron jobs", "Not permitted: .*read cron/")
        self.expect("Singletons", "vip shop running n1")
        self.visit("app", name="shop")
        self.expect("Log", "Not permitted: .*admin")

    def test_tables_of_an_app(self):
        self.start(3)
        self.visit("app", name="shop")
        self.expect(
            '[aria-label="stock"]', "n1, n2 <b>bolt</b> 120 .* nut 7 .* from n3: no database"
        )
        self.expect("Commands", "clear admin Clear the stock")
        self.assertEqual(self.browser.text('[aria-label="clear"]'), "")
        self.assert_fits_a_phone()
        self.log_in(users(self.cluster.wait_settled(TIMEOUT), "add", "viewer", "--observe"))
        self.visit("app", name="shop")
        self.expect('[aria-label="stock"]', 'requires the permission "admin"')

    def test_tasks(self):
        self.start(1)
        self.visit("work")
        self.expect("Tasks", "mail – 0 0 – 0 0 0 0")
        for code in "0", "7":
            self.cli("tasks", "submit", "mail", "--args", code)
        self.expect("Tasks", "mail exit code 7 0 0 – 0 1 1 0")
        self.cli("tasks", "pause", "mail")
        client = rpc(self.node, self.token)
        self.addCleanup(client.close)
        for _ in range(27):
            client.call(
                "propose", "mk.jobs", "submit", {"queue": "tasks", "kind": "mail"}, timeout=TIMEOUT
            )
        self.expect("Tasks", r"mail paused by operator exit code 7 27 0 [\d.]+ m?s 0 1 1 0")
        self.assert_fits_a_phone()
        self.activate("main a", "27")
        self.activate("main a", "Next page")
        self.expect("Tasks", r"Attempt (\w+ mail queued [^a-z]* 0 ){2}Cancel a task")
        self.visit("tasks", kind="mail", state="failed")
        self.expect("Tasks", r"(\w+) mail failed n1 .* exit code 7 .* moonkeeper tasks retry \1")
        self.visit("overview")
        self.expect("Set by operators", "tasks/mail paused operator")

    def test_many_tasks(self):
        self.start(1)
        config = os.path.join(self.cluster.directory, "media.lua")
        with open(config, "w") as f:
            f.write(
                'return { prefix = "tasks-media", kinds = { resize = { argv = { "false" } }, scan = { argv = { "true" } } } }'
            )
        self.cli("apps", "deploy", "media", "bundled:tasks", "--config", config, "--trial", "0")
        self.visit("work")
        self.activate("main a", "tasks-media")
        self.expect("Tasks", "resize .* scan")
        self.cli("tasks", "pause", "scan", "--queue", "tasks-media")
        client = rpc(self.node, self.token)
        self.addCleanup(client.close)
        ids = []
        for kinds in [["resize"] + ["scan"] * 99] + [["scan"] * 100] * 99:
            calls = [
                client.send("propose", "mk.jobs", "submit", {"queue": "tasks-media", "kind": kind})
                for kind in kinds
            ]
            ids += [client.wait(call, TIMEOUT)["id"] for call in calls]

        def choose(name, value):
            self.browser.evaluate(
                f"{{ const field = document.querySelector('[name={name}]'); field.value = '{value}';"
                "field.focus(); field.dispatchEvent(new Event('change', { bubbles: true })) }"
            )

        self.activate("main a", "List tasks")
        self.expect("Tasks", f"1–25 of 10,000 .* Attempt {ids[-1]} scan queued")
        self.activate("main a", "Next page")
        self.expect("Tasks", f"26–50 of 10,000 .* Attempt {ids[-26]} ")
        choose("state", "failed")
        self.expect("Tasks", f"1–1 of 1 .* {ids[0]} resize failed .* retry --queue tasks-media")
        choose("kind", "scan")
        self.expect("Tasks", "No task matches")
        choose("id", ids[5000])
        self.activate("main button", "Find")
        self.expect("Tasks", f"1–1 of 1 .* {ids[5000]} scan")
        self.assert_fits_a_phone()

    def test_many_cron_jobs(self):
        self.start(1)
        secret, config = (
            os.path.join(self.cluster.directory, name) for name in ("secret", "jobs.lua")
        )

        def deploy(count):
            with open(config, "w") as f:
                f.write(MANY_JOBS % (count, secret))
            self.cli("apps", "deploy", "many", "bundled:cron", "--config", config, "--trial", "0")

        with open(secret, "w") as f:
            f.write("hunter2")
        deploy(1102)
        self.visit("work", cron="many")
        self.expect("Cron jobs", r"1102 in total.* 1 to 25 of 1102")
        self.cli("cron", "run", "j1102", "--prefix", "many")
        self.cli("cron", "pause", "j1100", "--prefix", "many")
        self.expect("Cron jobs", r"1 running 1 paused")
        self.cli(
            "cron", "run", "j1101", "--prefix", "many"
        )  # A removed job is listed only if it has runs.
        self.cli("cron", "cancel", "j1101", "--prefix", "many")
        deploy(1100)
        self.expect("Removed cron jobs", "j1102 running n1 .* j1101 removed")
        self.expect(
            "Cron jobs", r"1100 in total.* j0001 sh -c 'sleep 600' '<file /.* spread; nodes n1"
        )
        self.assert_fits_a_phone()
        self.activate("main a", "Next")
        self.expect("Cron jobs", r"Failed j0026 .* 26 to 50 of 1100")
        self.activate("main a", "1 paused")
        self.expect("Cron jobs", r"Failed j1100 sh .* paused by operator – – @yearly (?!.*j\d{4} )")
        self.visit("work", cron="many", search="J109")
        self.expect("Cron jobs", r"10 in total")
        self.visit("job", cron="many", name="j1100")
        self.expect("Command", "sh -c 'sleep 600' '<file /")
        self.expect("Runs", "moonkeeper cron resume --prefix many j1100")
        self.assertNotIn("hunter2", self.browser.text())
        self.cli("cron", "cancel", "j1102", "--prefix", "many")
        self.visit("job", cron="many", name="j1102")
        self.expect("Runs", "canceled by operator")

        self.log_in(users(self.node, "add", "reader", "--observe", "--read", "many/"))
        self.visit("work", cron="many")
        self.expect("Cron jobs", r"j0001 waiting .* commands are not available: .*admin")

    def test_hostile_keys_and_records(self):
        self.start(1)
        client = rpc(self.node, self.token)
        self.addCleanup(client.close)
        odd = {
            "toString": 1,
            "state": {"toString": 1},
            "last": 7,
            "counts": "x",
            "argv": [{}],
            "output": ["<i>"],
            "succeeded_ms": 1e300,
            "schedule": {"toString": 1},
        }
        records = {f"x/{name}": f"<svg onload=alert({i})>" for i, name in enumerate(HOSTILE_NAMES)}
        records.update({f"many/{i:03}": i for i in range(250)})
        records.update(
            {"large": 2**63 - 1, "zero\0byte": "hidden", "lock/\udcff/" + "0" * 16: "holder"}
        )
        for key, value in records.items():
            client.call(
                "propose", "kv", "set", {"key": os.fsencode(key), "value": value}, timeout=TIMEOUT
            )
        wait_until(
            lambda: client.call("query", "mk.jobs", "version", {"queue": "tasks"})["version"] > 1,
            TIMEOUT,
            "the queue",
        )
        task = client.call(
            "propose", "mk.jobs", "submit", {"queue": "tasks", "argv": ["<i>"], "args": odd}
        )["id"]

        self.visit("work")
        self.expect("Locks", re.escape(r"\xff holder"))
        self.activate("main a", "(none)")
        self.expect("Tasks", f"{task} .* failed .* cannot run <i>")
        self.visit("job", name="--endpoints=attacker")
        self.expect("Runs", "moonkeeper cron run -- '--endpoints=attacker'")
        self.visit("key", key="zero\0byte")
        self.expect("Value", "^Value hidden$")  # A command would refer to the key "zero".
        self.visit("keys")
        self.expect("Contents", "many/ directory .*x/ directory")
        self.visit("key", key="large")
        self.expect("Value", str(records["large"]))
        self.visit("keys", prefix="many/")
        self.expect("Contents", "199 key .*Next page")
        self.activate("main a", "Next page")
        self.expect("Contents", "Lease 200 key .* 249 key")

        self.visit("keys", prefix="x/")
        self.expect(
            "Contents", re.escape(r"line\u000abreak\u001b") + ".*" + re.escape(r"\u202egpj.exe")
        )
        self.assert_fits_a_phone()
        self.assertEqual(
            self.browser.evaluate("document.querySelectorAll('main :is(img, script)').length"), 0
        )
        links = self.browser.evaluate("[...document.querySelectorAll('td a')].map((a) => a.href)")
        self.assertEqual(len(links), len(HOSTILE_NAMES))
        for link, name in zip(links, sorted(HOSTILE_NAMES, key=os.fsencode)):
            self.browser.open(link)
            self.expect("Value", re.escape(records["x/" + name]))
            self.assert_fits_a_phone()
            command = self.browser.evaluate("document.querySelector('.command code').textContent")
            self.assertEqual(self.run_in_shell("bash", command), os.fsencode(f"kv|get|x/{name}|"))
            self.run_in_shell(
                "sh", command
            )  # It may not understand the quoting, but must not run the name.
            self.assertFalse(os.path.exists(os.path.join(self.cluster.directory, "x")), command)

    def test_a_node_serves_the_dashboard(self):
        node = self.enterContext(ProductionCluster(BINARY, n=1)).wait_settled(TIMEOUT)
        self.browser.open(f"http://127.0.0.1:{node.http}/")
        self.expect(".tiles", "Leader n1 .* 1 of 1")
        self.browser.evaluate(
            """window.send = fetch;  // Only one request of each refresh fails.
            fetch = (url, options) => (url.includes("events") ? Promise.reject() : send(url, options))"""
        )
        self.expect("#connection", "stale")
        self.browser.evaluate("fetch = send")
        self.expect("#connection", "live")
        node.kill(guardian=True)
        self.expect("#banner", "Cannot reach the cluster")
        self.expect(".tiles", "Leader Unknown")

    def test_a_delayed_refresh_is_not_shown_as_live(self):
        node = self.enterContext(ProductionCluster(BINARY, n=1)).wait_settled(TIMEOUT)
        self.browser.open(f"http://127.0.0.1:{node.http}/")
        self.expect("#connection", "live")
        self.browser.evaluate(
            """fetch = () => new Promise(() => {  // Hangs, and stops the clock 2 s later.
            const stoppedMs = Date.now() + 2000;
            Date.now = () => stoppedMs;
        })"""
        )
        self.expect("#connection", r"\d s old|stale")


if __name__ == "__main__":
    main()
