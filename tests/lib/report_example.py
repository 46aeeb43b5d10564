"""Test files for `moonkeeper test --report`, and a base class that runs them."""
import os
import subprocess
import tempfile
import unittest

from command import BINARY, environment

HOSTILE = "</script><img src=x onerror=alert(1)><!--"

SCRIPT = """local mk = require "moonkeeper"
local UNORDERED = { a = "1", b = "2", c = "3", d = "4", e = "5" }
mk.singleton("payments", function()
  while true do
    for _, order in ipairs(mk.kv.list("orders/") or {}) do
      if mk.http.post("http://bank.example/pay", { body = order.value, headers = UNORDERED }) then
        mk.kv.delete(order.key)
        mk.exec.run({ "receipt", order.key }, { env = UNORDERED })
      end
    end
    mk.task.sleep(500)
  end
end)
"""

TESTS = (
    """local t = require "moonkeeper.test"
local HOSTILE = [["""
    + HOSTILE
    + """]]

t.it("pays once " .. HOSTILE, function()
  local c <close> = t.cluster { n = 3, scripts = { "pay.lua" } }
  c:http_server("http://bank.example/", {})
  c:program("receipt", { run_ms = 10 })
  c:start()
  c:wait_leader()
  c:run_for(200)
  c:propose("kv", "set", { key = "orders/1", value = HOSTILE .. "\\xff\\0" })
  c:explore { for_ms = 2000, faults = { "crash" }, runs = 8, max_faults = 1 }
  c:check_at_most_once { url = "http://bank.example/pay" }
end)

t.it("survives faults", function(mode)
  local c <close> = t.cluster { n = 3, spares = 1, mode = mode }
  c:start()
  local leader = c:wait_leader()
  c:propose("kv", "set", { key = "color", value = ("x"):rep(1000) })
  c:crash(leader.id)
  c:wait_leader()
  c:restart(leader.id)
  c:pause(leader.id)
  c:isolate(leader.id)
  c:run_for(100)
  c:resume(leader.id)
  c:heal()
  c:run_for(100)
end, { seeds = 2 })

t.it("logs a lot", function()
  local c <close> = t.cluster { n = 1 }
  c:start()
  c:node(1):eval 'for i = 1, 20007 do mk.log.info("line " .. i) mk.task.sleep(3) end'
end, { timeout_ms = 120000 })
"""
)


class ReportCase(unittest.TestCase):
    def setUp(self):
        temporary = tempfile.TemporaryDirectory(prefix="moonkeeper-")
        self.addCleanup(temporary.cleanup)
        self.directory = temporary.name
        self.path = os.path.join(self.directory, "report.html")
        for name, text in ("pay.lua", SCRIPT), ("test.lua", TESTS):
            with open(os.path.join(self.directory, name), "w") as f:
                f.write(text)

    def run_tests(self, *flags, code=0):
        result = subprocess.run(
            [BINARY, "test", "test.lua", *flags],
            cwd=self.directory,
            capture_output=True,
            errors="replace",
            timeout=120,
            env=environment(),
        )
        self.assertEqual(result.returncode, code, result.stdout + result.stderr)
        return result.stdout

    def report(self, *flags, code=0):
        """Writes the page to self.path and returns its text, which must be valid UTF-8."""
        self.run_tests("--report", self.path, *flags, code=code)
        with open(self.path, encoding="utf-8") as f:
            return f.read()
