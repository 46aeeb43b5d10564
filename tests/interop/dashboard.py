#!/usr/bin/env python3
"""Tests the dashboard in headless Chromium, through `moonkeeper ui` on a cluster with TLS and tokens."""
import json
import os
import re
import shlex
import subprocess
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import ProductionCluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from dashboard_case import TIMEOUT, DashboardCase  # noqa: E402
from secured import SETTINGS, rpc, users  # noqa: E402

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
POOL = """local mk = require "moonkeeper"
for _ = 1, 5 do
  mk.task.spawn(mk.lock.with, "pool", { limit = 2 }, function() mk.task.event():wait() end)
end
"""
FLAKY = """return { prefix = "flaky", workers = { { name = "crasher", argv = { "false" } } } }"""
COUNT_COVERED_SPANS = """{
  const mark = document.querySelector(".merged");
  const edges = ({ x, width }) => [x.baseVal.value, x.baseVal.value + width.baseVal.value];
  const [left, right] = edges(mark);
  const SLACK = 4; // A bar has a minimum width.
  [...mark.parentNode.children].filter((bar) => bar !== mark).map(edges)
    .filter(([from, to]) => from < right - SLACK && to > left + SLACK).length
}"""
MANY_JOBS = """local jobs = {}
for i = 1, %d do
  jobs[i] = { name = i < 1000 and "j0" .. i // 100 .. i // 10 %% 10 .. i %% 10 or "j" .. i,
    schedule = "@yearly", nodes = { "n1" }, spread = true,
    argv = { "sh", "-c", "sleep 600", { from_file = "%s" } }, env = { PASSWORD = "hunter2" } }
end
return { prefix = "many", jobs = jobs }
"""
LIST_UNREADABLE = """[
  ...[document.documentElement, ...document.querySelectorAll(".scroll, .panel")]
    .filter((box) => box.scrollWidth > box.clientWidth),
  ...[...document.querySelectorAll("td")]
    .filter((cell) => cell.checkVisibility() && !/\\w/.test(getComputedStyle(cell, "::before").content.slice(1, -1))),
].map((element) => element.textContent)"""
HOSTILE_NAMES = [
    '<img src=x onerror="document.title=1">',
    "<script>alert(1)<!--",
    "'; touch x; '$(id)",
    "a&b=c#d?%00+",
    "__proto__",
    "line\nbreak\x1b",
    "\u202egpj.exe",
    "x" * 900,
    "two  spaces",
    "\t'; touch x #",
    "\\'; touch x #",
    "\udcff\udcfe",
]  # The last name is not UTF-8.


class Dashboard(DashboardCase):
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
        return done.stdout

    def log_in(self, token):
        self.open_ui({"MOONKEEPER_TOKEN": token})

    def deploy(self, name, script, settings):
        path = os.path.join(self.cluster.directory, name + "-settings.lua")
        with open(path, "w") as f:
            f.write(settings)
        self.cli("apps", "deploy", name, script, "--config", path, "--trial", "0")

    def run_in_shell(self, shell, command):
        """Returns the arguments that a suggested command passes to moonkeeper."""
        return subprocess.run(
            [shell, "-c", 'moonkeeper() { printf "%s|" "$@"; }; ' + command],
            capture_output=True,
            cwd=self.cluster.directory,
            env={"PATH": os.defpath},
        ).stdout

    def assert_fits_a_phone(self):
        """Every visible value lies within the window and has a label."""
        for width in 360, 700:
            self.browser.emulate(width, 740)
            self.wait_for(f"innerWidth === {width}")
            self.assertEqual(self.browser.evaluate(LIST_UNREADABLE), [])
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
        self.expect(".tiles", "Unavailable .* Leader Unknown .* 1 of 3")
        self.expect("Problems", "Start the missing nodes.* no_quorum")
        self.expect("Nodes", "n1 unreachable")
        self.assert_fits_a_phone()
        self.visit("work")
        self.expect("Cron jobs", "report .*@yearly")
        self.expect("Singletons", "worker/indexer worker (unconfirmed|unknown|running)")
        self.visit("overview")
        self.expect(".tiles", "1 of 3")

        survivor.kill(guardian=True)
        self.expect(
            "#banner", r"Cannot reach the cluster.* The data below is from .*\d\d:\d\d:\d\d"
        )
        self.expect(".tiles", "Health Unknown .* Leader Unknown Nodes reachable Unknown")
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
        self.assertIn("Unknown, because the leader has not replied", text)

    def test_work_and_apps(self):
        self.start(1)
        self.activate("#tabs a", "Work")
        for panel, pattern in (
            ("Cron jobs", r"report sh -c .* waiting – (\w+ \d+ )?\d\d:\d\d:00 \S+ @yearly"),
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
        command = self.browser.evaluate("document.querySelector('[open] code').innerText")
        self.assertIn("no database", self.cli(*shlex.split(command)[1:]))

        self.cli("kv", "set", "fail", "now")
        self.visit("overview")
        self.expect("Problems", "job report did not succeed.* moonkeeper cron history report")
        self.activate(".problems a", "job report")
        self.expect("Runs", "exit code 3")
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

    def test_a_failed_task_shows_its_arguments_and_the_end_of_its_output(self):
        self.start(1)
        self.deploy(
            "noisy",
            "bundled:tasks",
            'return { prefix = "tasks-noisy", kinds = { count = { argv = { "sh", "-c", "seq 5000; exit 4" } } } }',
        )
        small = {"to": "two  spaces"}
        large = {  # The CLI packs these arguments.
            "text": ["", "é" * 100, "x" * 1000],
            "numbers": [0, -1, 200, -200, 70000, -70000, 2**63 - 1, -(2**63), 0.5],
            "many": {str(i): i % 2 == 0 for i in range(20)},
        }
        for args in small, large:
            submit = "tasks", "submit", "count", "--queue", "tasks-noisy", "-o", "json"
            task = json.loads(self.cli(*submit, "--args", json.dumps(args)))["id"]
            self.visit("overview")
            self.activate(".problems a", "tasks of kind count")
            self.activate("main a", task)
            self.expect("Result", "exit code 4 .* moonkeeper tasks retry --queue tasks-noisy")
            shown = self.browser.evaluate("document.querySelector('pre').innerText")
            self.assertEqual(json.loads(shown), args)
        self.assertTrue(
            self.browser.evaluate(
                """{ const box = document.querySelector(".tail");
                box.scrollHeight > box.clientHeight &&
                  box.firstChild.getBoundingClientRect().bottom <= box.getBoundingClientRect().bottom }"""
            )
        )
        self.expect(".tail", "4999 5000$")
        command = self.browser.text('[aria-label="Output"] .command code')
        self.assertRegex(self.cli(*shlex.split(command)[1:]), "^1\n2\n")
        self.assert_fits_a_phone()

        self.log_in(users(self.node, "add", "viewer", "--observe"))
        self.visit("task", tasks="tasks-noisy", id=task)
        self.expect("main", f"{task} Not permitted: ")

    def test_an_unknown_name_has_no_actions(self):
        self.start(1)
        for view, params in ("job", {"name": "x"}), ("app", {"name": "x"}), ("task", {"id": "x"}):
            self.visit(view, **params)
            self.expect("main", rf"/x There is no such {view}\.$")

    def test_every_holder_of_a_lock_is_listed(self):
        self.start(1)
        path = os.path.join(self.cluster.directory, "pool.lua")
        with open(path, "w") as f:
            f.write(POOL)
        self.cli("apps", "deploy", "pool", path, "--trial", "0")
        self.visit("work")
        self.expect(
            "Locks", r"migration n1\S* \d+ 0 pool .*\(limit 2\) \d+ 3 pool .*\(limit 2\) \d+$"
        )
        self.assertEqual(self.browser.text('[aria-label="Locks"]').count("(limit 2)"), 2)

    def test_the_timeline_marks_merged_events(self):
        self.start(1)
        self.deploy("flaky", "bundled:worker", FLAKY)
        self.expect("Timeline", r"Singleton flaky/crasher .*\d+ merged events")
        self.assertEqual(self.browser.evaluate(COUNT_COVERED_SPANS), 0)
        self.visit("work")
        self.expect("Singletons", "flaky/crasher .* exited with code 1")
        self.assert_fits_a_phone()

    def test_times_name_their_zone(self):
        node = self.enterContext(ProductionCluster(BINARY, n=1)).wait_settled(TIMEOUT)
        self.browser.call("Emulation.setTimezoneOverride", timezoneId="Asia/Tokyo")
        self.addCleanup(self.browser.call, "Emulation.setTimezoneOverride", timezoneId="")
        self.open_node(node)
        for where in "Recent events", ".axis":
            self.expect(where, r"\d\d:\d\d:\d\d GMT\+9")

    def test_many_tasks(self):
        self.start(1)
        self.deploy(
            "media",
            "bundled:tasks",
            'return { prefix = "tasks-media", kinds = { resize = { argv = { "false" } }, scan = { argv = { "true" } } } }',
        )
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
        self.browser.press("Enter")
        self.expect("Tasks", "51–75 of")
        self.activate("main a", "Previous page")
        self.expect("Tasks", "26–50 of")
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
        secret = os.path.join(self.cluster.directory, "secret")

        def deploy(count):
            self.deploy("many", "bundled:cron", MANY_JOBS % (count, secret))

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
        self.browser.press("Enter")  # "Next" has kept the focus.
        self.expect("Cron jobs", r"Failed j0051 .* 51 to 75 of 1100")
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
        records.update({f"many/{i:03}": i for i in range(450)})
        records["--endpoints=other"] = "not an option"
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
        self.activate("main a", task)
        self.expect("Arguments", '"toString": 1')
        self.visit("key", key="--endpoints=other")
        self.expect("Value", "moonkeeper kv get -- '--endpoints=other'")
        self.visit("key", key="zero\0byte")
        self.expect("Value", "^Value hidden$")  # A command would refer to the key "zero".
        self.visit("keys")
        self.expect("Contents", "many/ directory .*x/ directory")
        self.visit("key", key="large")
        self.expect("Value", str(records["large"]))
        self.visit("keys", prefix="many/")
        self.expect("Contents", "199 key .*Next page")
        self.activate("main a", "Next page")
        self.expect("Contents", "Lease 200 key .* 399 key")
        self.assertEqual(self.browser.evaluate("scrollY"), 0)
        self.browser.press("Enter")
        self.expect("Contents", "Lease 400 key .* 449 key")
        self.activate("main a", "Previous page")
        self.expect("Contents", "Lease 200 key")
        self.activate("main a", "First page")
        self.expect("Contents", "Lease 000 key")

        self.visit("keys", prefix="x/")
        self.expect(
            "Contents", re.escape(r"line\u000abreak\u001b") + ".*" + re.escape(r"\u202egpj.exe")
        )
        self.assert_fits_a_phone()
        self.assertEqual(
            self.browser.evaluate("document.querySelectorAll('main :is(img, script)').length"), 0
        )
        self.assertIn("two  spaces", self.browser.evaluate("document.body.innerText"))
        self.assertTrue(  # The long name is also wrapped in a wide window.
            self.browser.evaluate("document.querySelector('table').offsetWidth < innerWidth")
        )
        links = self.browser.evaluate("[...document.querySelectorAll('td a')].map((a) => a.href)")
        self.assertEqual(len(links), len(HOSTILE_NAMES))
        for link, name in zip(links, sorted(HOSTILE_NAMES, key=os.fsencode)):
            self.browser.open(link)
            self.expect("Value", re.escape(records["x/" + name]))
            self.assert_fits_a_phone()
            command = self.browser.evaluate("document.querySelector('.command code').innerText")
            self.assertEqual(self.run_in_shell("bash", command), os.fsencode(f"kv|get|x/{name}|"))
            self.run_in_shell(
                "sh", command
            )  # It may not understand the quoting, but must not run the name.
            self.assertFalse(os.path.exists(os.path.join(self.cluster.directory, "x")), command)

    def test_a_node_serves_the_dashboard(self):
        node = self.enterContext(ProductionCluster(BINARY, n=1)).wait_settled(TIMEOUT)
        self.open_node(node)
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
        self.open_node(node)
        self.browser.evaluate(
            """fetch = () => new Promise(() => {  // Hangs, and stops the clock 2 s later.
            const stoppedMs = Date.now() + 2000;
            Date.now = () => stoppedMs;
        })"""
        )
        self.expect("#connection", r"\d s old|stale")


if __name__ == "__main__":
    main()
