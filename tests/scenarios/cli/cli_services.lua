-- Tests the refusals of `moonkeeper services`. tests/systemd/service.py covers the successful
-- commands.
local fake_cli = require "lib.fake_cli"
local t = require "moonkeeper.test"

t.requires "sim"

t.it("the end of maintenance needs the host or --force", function()
  local records = { service = { state = "unmanaged" }, ["service-pin"] = { node = "n3" } }
  local status = fake_cli.status("n1", {
    apps = {
      {
        app = "service",
        singletons = {
          {
            name = "service/web",
            state = "running",
            holder = "n1",
            token = 5,
            has_stayed_up = true,
          },
        },
      },
    },
  })
  local cli = fake_cli.new {
    status = status,
    whoami = "ann",
    ["kv list"] = { items = {} },
    ["kv get"] = function(_, _, args)
      return { value = records[args.key:match "/(.*)/web"] }
    end,
    ["kv set"] = { version = 9 },
  }
  cli:run("services start web", "services manage web", "services manage web --force")
  cli:expect [[
$ services start web
error (rejected): cannot start web: it is unmanaged
  hint: Run moonkeeper services manage web
exit 1
$ services manage web
> whoami
> propose kv set {key=mk.control/service/web value={action=resumed managing the service web
    at_ms=1700000000000 user=ann}} {id=ID timeout_ms=5000}
error (timeout): web stays unmanaged until n3 confirms the order
  hint: Start that node, or make sure that its host is off and run moonkeeper services manage web --force
exit 1
$ services manage web --force
> whoami
> propose kv set {key=mk.control/service/web value={action=resumed managing the service web
    at_ms=1700000015000 user=ann}} {id=ID timeout_ms=5000}
> whoami
> propose kv set {key=mk.control/service/web value={action=resumed managing the service web by force
    at_ms=1700000015000 is_forced=true user=ann}} {id=ID timeout_ms=5000}
web is running on n1
]]
end)

t.it(
  "--force bypasses neither a running host nor a removed app, and a refusal is reported",
  function()
    local records = {
      ["service-pin"] = { node = "n1", parts = "nginx.service", confirm_ms = 20000 },
      service = { refusal = "the disk is full on n1" },
    }
    local status = fake_cli.status("n1", {
      apps = {
        {
          app = "service",
          singletons = { { name = "service/web", state = "draining", holder = "n1", token = 5 } },
        },
      },
    })
    local cli = fake_cli.new {
      status = status,
      whoami = "ann",
      ["kv list"] = { items = {} },
      ["kv get"] = function(_, _, args)
        return { value = records[args.key:match "/(.*)/web"] }
      end,
      ["kv set"] = { version = 9 },
    }
    cli:run("services manage web --force", "services unmanage web")
    status.apps = {}
    cli:run "services manage web --force"
    cli:expect [[
$ services manage web --force
> whoami
> propose kv set {key=mk.control/service/web value={action=resumed managing the service web
    at_ms=1700000000000 user=ann}} {id=ID timeout_ms=5000}
error (timeout): web stays unmanaged: n1 was running, but has not confirmed
  hint: Run moonkeeper status to find the cause. Before you use --force, turn that host off
exit 1
$ services unmanage web
> whoami
> propose kv set {key=mk.control/service/web value={action=stopped managing the service web
    at_ms=1700000035000 state=unmanaged subject=service web token=5 undo=services manage web user=ann}} {id=ID
    timeout_ms=5000}
error (rejected): cannot unmanage web: the disk is full on n1
  hint: Run moonkeeper status to find the cause
exit 1
$ services manage web --force
error (rejected): cannot manage web: it is unmanaged on n1, but no running app has it
  hint: Deploy the service again with the same parts: nginx.service
exit 1
]]
  end
)

t.it("manage accepts a holder whose claim was committed before any status showed it", function()
  local singleton = { name = "service/web", state = "standby" }
  local status = fake_cli.status(
    "n1",
    { commit_index = 9, apps = { { app = "service", singletons = { singleton } } } }
  )
  local cli = fake_cli.new {
    status = status,
    whoami = "ann",
    ["kv list"] = { items = {} },
    ["kv get"] = {},
    ["kv set"] = function()
      singleton.state, singleton.holder, singleton.token, singleton.has_stayed_up =
        "running", "n1", 5, true
      return { version = 10 }
    end,
  }
  cli:run "services manage web"
  cli:expect [[
$ services manage web
> whoami
> propose kv set {key=mk.control/service/web value={action=resumed managing the service web
    at_ms=1700000000000 user=ann}} {id=ID timeout_ms=5000}
web is running on n1
]]
end)
