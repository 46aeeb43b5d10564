-- `moonkeeper workers`, against prepared replies.
local fake_cli = require "lib.fake_cli"
local t = require "moonkeeper.test"

t.requires "sim"

local function status(id, list)
  local workers = { prefix = "worker", list = list }
  return fake_cli.status(id, { grace_ms = 1000,
    apps = { { app = "other" }, { app = "worker", workers = workers } } })
end

local function items(prefix, values)
  local list = {}
  for name, value in pairs(values) do list[#list + 1] = { key = prefix .. name, value = value } end
  table.sort(list, function(a, b) return a.key < b.key end)
  return { items = list }
end

-- Returns a session in which n3 is unreachable. An order for a worker replaces its record with the one in
-- `outcomes`, if there is one, and n1 then reports that record's process, except for the worker "held".
local function new_session(outcomes)
  local records = {
    web = { state = "running", node = "n1", pid = 7, argv = { "web", "-p", 80 }, exits_total = 2 },
    old = { state = "running", node = "n2", pid = 8 }, gone = { state = "stopped", node = "n1" },
    far = { state = "running", node = "n3", pid = 9 }, idle = { state = "stopped", node = "n1", order = 3 },
    bad = { state = "waiting", node = "n2", reason = "exited with code 1" },
    held = { state = "given_up", node = "n1" }, late = { state = "running", node = "n1", is_queued = true },
  }
  local list = { { name = "web", placement = "leader", pid = 7 }, { name = "new", placement = "labels ssd" } }
  for _, name in ipairs { "idle", "bad", "held", "late" } do
    list[#list + 1] = { name = name, placement = "any node" }
  end
  local orders = { ["worker/idle"] = { state = "stopped", user = "ann" }, ["worker/web"] = {},
    ["other/web"] = { state = "stopped" } }
  return fake_cli.new {
    whoami = "bob", status = status("n1", list),
    ["status n2"] = status("n2", { { name = "old", pid = 8, is_stopping = true } }),
    range = function() return items("worker/workers/", records) end,
    ["kv list"] = function() return items("mk.control/worker/", orders) end,
    ["kv set"] = function(_, _, args)
      local name = args.key:match "[^/]*$"
      records[name], orders["worker/" .. name] = outcomes[name] or records[name], args.value
      for _, entry in ipairs(list) do
        if entry.name == name and name ~= "held" then entry.pid = (records[name] or {}).pid end
      end
      return { version = 5 }
    end,
  }
end

t.it("list combines the records with the processes that the nodes report", function()
  local cli = new_session {}
  cli:run("workers list", "workers list old --output=json", "workers list wbe")
  cli:expect [[
$ workers list
WORKER|STATE|NODE|>PID|>EXITS|PLACEMENT|COMMAND|LAST FAILURE
bad|restarting<bad>|n2|-|0|any node|-|exited with code 1
far|unconfirmed<bad>|n3|-|0|-<dim>|-|-
held|suspended<bad>|n1|-|0|any node|-|-
idle|stopped (by ann)<warn>|-|-|0|any node|-|-
late|queued<warn>|n1|-|0|any node|-|-
new|not running<bad>|-|-|0|labels ssd|-|-
old|stopping<warn>|n2|8|0|removed<dim>|-|-
web|running<good>|n1|7|2|leader|web -p 80|-
$ workers list old --output=json
print: {{exits_total=0 name=old node=n2 pid=8 removed=true state=stopping}}
$ workers list wbe
error (not_found): cannot list wbe: there is no such worker
  try: moonkeeper workers list
exit 1
]]
end)

t.it("stop waits for a worker that starts while the order is being written", function()
  local cli = new_session { new = { state = "running", node = "n1", pid = 4, order = 0 } }
  cli:run "workers stop new"
  t.match(table.concat(cli.out.parts), "no node has carried it out yet")
end)

t.it("an order waits for the worker's node and reports the outcome", function()
  local cli = new_session { web = { state = "stopped", order = 5 },
    idle = { state = "running", node = "n1", pid = 3, order = 6 },
    bad = { state = "waiting", order = 5, reason = "cannot run bad" },
    held = { state = "running", node = "n1", pid = 4, order = 5 } }
  cli:run("workers start web", "workers stop web", "workers restart idle", "workers start idle",
    "workers restart bad", "workers start held", "workers stop new", "workers stop",
    "workers stop web --all")
  cli:expect [[
$ workers start web
web is running on n1
$ workers stop web
> whoami
> propose kv set {key=mk.control/worker/worker/web value={action=stopped the worker web at_ms=1700000000000
    state=stopped subject=worker web undo=workers start web user=bob}} {id=ID timeout_ms=5000}
web is stopped
$ workers restart idle
error (rejected): cannot restart idle: ann has stopped it
  try: moonkeeper workers start idle
exit 1
$ workers start idle
> whoami
> propose kv set {key=mk.control/worker/worker/idle value={action=started the worker idle at_ms=1700000000000
    user=bob}} {id=ID timeout_ms=5000}
idle is running on n1
$ workers restart bad
> whoami
> propose kv set {key=mk.control/worker/worker/bad value={action=restarted the worker bad at_ms=1700000002000
    user=bob}} {id=ID timeout_ms=5000}
error (rejected): cannot restart bad: cannot run bad
exit 1
$ workers start held
> whoami
> propose kv set {key=mk.control/worker/worker/held value={action=started the worker held at_ms=1700000002000
    user=bob}} {id=ID timeout_ms=5000}
error (timeout): the order to start held is in effect, but no node has carried it out yet
  try: moonkeeper status
exit 1
$ workers stop new
> whoami
> propose kv set {key=mk.control/worker/worker/new value={action=stopped the worker new at_ms=1700000007000
    state=stopped subject=worker new undo=workers start new user=bob}} {id=ID timeout_ms=5000}
new is stopped
$ workers stop
usage: workers stop needs either the name of a worker or --all
exit 2
$ workers stop web --all
usage: workers stop needs either the name of a worker or --all
exit 2
]]
end)

t.it("a restart fails unless the process stays up", function()
  local cli = new_session { web = { state = "running", node = "n1", pid = 10, order = 5 } }
  local first = cli.replies.status
  cli.replies.status = function()
    if cli.now_ms < fake_cli.NOW_MS + 1500 then return first end
    return status("n1", { { name = "web", placement = "leader", pid = 11 } })
  end
  cli:run "workers restart web"
  t.match(table.concat(cli.out.parts), "cannot restart web: its process did not stay up\nexit 1")
end)
