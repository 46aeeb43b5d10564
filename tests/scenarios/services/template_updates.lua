-- bundled:template updates a service: several files at once, and a unit that may be stopped.
local t = require "moonkeeper.test"
local Hosts = require "lib.template_hosts"
local Pair = require "lib.template_pair"
local wait_healthy = require "lib.wait_healthy"

t.requires "sim"

local RELOAD = { reload = { "reload" } }
local UNIT = { unit = "web.service", serial = true }

local function it(name, fn)
  t.it(name, fn, { timeout_ms = 3600000 })
end

local function count_turn_keys(c)
  return #t.ok(c:query("kv", "list", { prefix = "lock/template/web/turn/" })).items
end

local function wait_for_reload(c)
  return c:wait_action { call = "systemctl", subject = "try%-reload" }.node
end

it("two files change with one reload", function()
  local pair <close> = Pair.new(RELOAD, 1)
  pair:set "b"
  pair:expect "b"
  t.eq(pair.loads, 2)
  t.eq(pair.c:node(1):eval 'return mk.fs.list "/etc/web"', { "crt", "key" })
end)

t.describe("an update [slow]", function()
  for name, case in pairs {
    ["a unit with and without its suffix"] = { { unit = "web" }, UNIT, loads = 1 },
    ["a unit with one reload"] = { UNIT, { unit = "web", reload = { "reload" } }, loads = 1 },
    ["a reload with one unit"] = { RELOAD, { unit = "web", reload = { "reload" } }, loads = 1 },
    ["a reload for each file"] = { { reload = { "reload", "{file}" } }, loads = 2 },
  } do
    it("is formed by " .. name, function()
      local pair <close> = Pair.new(RELOAD, 1)
      t.ok(pair:deploy(case[1], case[2]))
      pair:set "b"
      pair:expect "b"
      t.eq({ pair.loads - 1, pair.mismatches }, { case.loads, {} })
    end)
  end

  it("installs nothing after one check has failed, unless the templates are independent", function()
    for _, case in ipairs {
      { RELOAD, crt = "a" },
      { {}, crt = "invalid" },
      {
        { reload = { "check", "-" } },
        { reload = { "check", "-" }, user = false },
        crt = "invalid",
      },
    } do
      local pair <close> = Pair.new(RELOAD, 1)
      t.ok(pair:deploy(case[1], case[2]))
      pair:set "invalid"
      pair.c:run_for(13000)
      t.eq(pair:read(1), { case.crt, "a" })
      t.match(pair:problems(1), "/etc/web/key: the check command exited with code 1")
    end
  end)

  it("includes all edits of a deployment", function()
    local pair <close> = Pair.new(RELOAD, 1)
    t.ok(pair:deploy { reload = { "reload" }, template = "edited" })
    pair:expect "edited"
    t.eq(pair.loads, 2)
  end)

  it("includes the new permissions of a file whose text is unchanged", function()
    local pair <close> = Pair.new(RELOAD, 1)
    pair.c:program("reload", {})
    t.ok(
      pair:deploy(
        { reload = { "reload" }, template = "edited" },
        { reload = { "reload" }, mode = "0640" }
      )
    )
    pair.c:run_until(function()
      return #pair.c:programs "reload" == 2
    end, 5000, "the reload begins")
    t.eq(pair.c:node(1):eval("return mk.fs.stat(...).mode", Pair.KEY), "0640")
  end)

  -- The second value cannot be installed, so the host has to recover from what is on its disk.
  for _, values in ipairs { { "b", "invalid" }, { "b", "fatal" }, { "fatal", "invalid" } } do
    it("is all new or all old after a crash at any step: " .. table.concat(values, ", "), function()
      for call, count in pairs { ["fs.write"] = values[1] == "b" and 9 or 13, ["fs.remove"] = 6 } do
        for nth = 1, count do
          local pair <close> = Pair.new({ unit = "web" }, 1)
          local c = pair.c
          pair:set(values[1])
          c:wait_action { call = call, subject = "/etc/web", nth = nth }
          c:crash(1, { host = true })
          c:allow_user("root", { allowed = false })
          t.ok(c:restart(1))
          pair:set(values[2])
          c:allow_user "root"
          c:run_for(8000)
          t.ok(pair:is_settled(1, "a") or pair:is_settled(1, "b"), call .. nth)
          t.eq(pair.mismatches, {})
        end
      end
    end)
  end

  it("stays within the start limit, and tries a new rendering at once", function()
    local pair <close> = Pair.new({ reload = { "reload" }, delay_ms = 0 }, 1)
    pair:set "fatal"
    for i = 1, 70 do
      t.ok(pair.c:propose("kv", "set", { key = "web/other", value = i }))
      pair.c:run_for(500)
    end
    t.eq(pair.outages, 4)
    pair:set "b"
    pair:expect("b", 500)
    t.eq(pair.has_hit_limit, nil)
  end)

  it("stays within the start limit while its failing rendering keeps changing", function()
    local pair <close> = Pair.new(RELOAD, 1)
    for _ = 1, 10 do
      for _, value in ipairs { "fatal", "refused" } do
        pair:set(value)
        pair.c:run_for(1500)
      end
    end
    pair:set "b"
    pair:expect "b"
    t.eq(pair.has_hit_limit, nil)
  end)

  it("reports a hang as an error, and the wait for it as a warning", function()
    local hosts <close> = Hosts.new { serial = true }
    hosts.c:run_for(3000)
    hosts:set "hang"
    hosts.c:run_for(13000)
    local id = hosts:list_exposed("hang")[1]
    t.match(hosts:problems(id), "^error: .*the reload has not finished")
    t.match(hosts:problems(id % 3 + 1), "^warning: .*still has the turn")
  end)

  it("creates a file with a secret for its owner only", function()
    local secret = { from_file = "/etc/secret" }
    local hosts <close> = Hosts.new(nil, { n = 1 })
    local node = hosts.c:node(1)
    t.ok(node:write_file("/etc/secret", "4711"))
    local templates = {
      {
        destination = "/etc/a",
        template = "<%= vars.a[1]:reverse() %>",
        vars = { a = { secret } },
      },
      { destination = "/etc/b", template = secret },
      { destination = "/etc/c", template = secret, mode = "640" },
      { destination = "/etc/d", template = "public", vars = {} },
    }
    t.ok(
      hosts.c:deploy(
        "web",
        "bundled:template",
        { config = { templates = templates }, trial_ms = 100 }
      )
    )
    for i, mode in ipairs { "0600", "0600", "0640", "0644" } do
      t.eq(node:eval("return mk.fs.stat(...).mode", templates[i].destination), mode)
    end
  end)
end)

t.describe("a unit [slow]", function()
  it("that is stopped gets checked files, even while another host keeps the turn", function()
    local pair <close> = Pair.new(UNIT)
    pair:stop(3)
    pair:set "refused"
    pair.c:run_for(4000)
    pair:set "invalid"
    pair.c:run_for(4000)
    t.eq(pair:read(3), { "refused", "refused" })
    pair:set "b"
    pair:expect "b"
    t.eq(pair.units[3].loaded, nil)
    wait_healthy(pair.c, 3000)
  end)

  it("that is stopped after a failed reload gives up the turn, and stays down", function()
    local pair <close> = Pair.new(UNIT, 1)
    pair:set "refused"
    pair.c:run_for(4000)
    t.eq(count_turn_keys(pair.c), 2)
    pair:stop(1)
    pair:set "invalid"
    pair.c:run_for(3000)
    t.eq({ count_turn_keys(pair.c), pair.units[1].loaded }, { 0 })
  end)

  it("that starts while its files are written is reloaded", function()
    local pair <close> = Pair.new(UNIT, 1)
    pair.c:run_for(3000)
    pair.units[1].loaded = nil
    pair:set "b"
    pair.c:wait_action { call = "fs.write", subject = "undo$" }
    pair.units[1].loaded = "a"
    pair:expect "b"
  end)

  it("that a reload brings down is restarted, keeps the turn, and is rarely tried again", function()
    local pair <close> = Pair.new(UNIT)
    pair:set "fatal"
    local id = wait_for_reload(pair.c)
    pair:expect "a"
    pair.c:run_for(60000)
    t.eq(pair.outages, 3)
    t.match(pair:problems(id), "^error: .*web.service went down")
    t.match(pair:problems(id % 3 + 1), ("n%d keeps the turn"):format(id))
    pair:set "b"
    pair:expect "b"
    for _, name in ipairs { "check", "systemctl" } do
      for _, run in ipairs(pair.c:programs(name)) do
        t.eq(run.user, "root")
      end
    end
  end)

  it("that exits a moment after its reload is restarted with the old files", function()
    local pair <close> = Pair.new(UNIT)
    pair:set "b"
    local id = wait_for_reload(pair.c)
    pair.c:run_for(1800)
    pair.units[id].loaded = nil
    pair:expect("a", 3000)
  end)

  it("that Restart= revives only briefly is restarted with the old files at once", function()
    local pair <close> = Pair.new(UNIT, 1)
    pair:set "fatal"
    wait_for_reload(pair.c)
    pair.c:wait_action { call = "fs.write", subject = "/crt$" }
    pair.units[1].loaded = "fatal"
    wait_for_reload(pair.c)
    pair.c:run_for(100)
    pair.units[1].loaded = nil
    pair:expect("a", 2000)
  end)

  it("that moves away during a reload stays down, and gets the new files", function()
    local pair <close> = Pair.new { unit = "web" }
    pair:set "b"
    local id = wait_for_reload(pair.c)
    pair:stop(id)
    pair.units[id].is_forbidden = true
    pair:expect "b"
    t.eq(pair.units[id].loaded, nil)
  end)

  it("that does not exist is an error", function()
    local pair <close> = Pair.new(UNIT, 1)
    pair.c:program(
      "systemctl",
      { run_ms = 1, stdout = "LoadState=not-found\nActiveState=inactive\n" }
    )
    pair:set "b"
    pair.c:run_for(13000)
    t.match(pair:problems(1), "the unit web.service does not exist")
  end)
end)

t.describe("a stopped service without a unit [slow]", function()
  it("keeps the turn and the checked files, and can return to the last good ones", function()
    local pair <close> = Pair.new({ reload = { "reload" }, serial = true }, 1)
    pair:stop(1)
    for _, value in ipairs { "b", "refused" } do
      pair:set(value)
      pair.c:run_for(15000)
      t.eq(pair:read(1), { value, value })
    end
    t.eq(count_turn_keys(pair.c), 2)
    t.eq(pair.c:node(1):read_file "/etc/web/.key.mk-undo", "mode=0644\na")
    pair.units[1].is_stopped = false
    pair:expect("a", 22000)
  end)

  it("sees the old files ever more rarely, and is reloaded soon after its start", function()
    local pair <close> = Pair.new(RELOAD, 1)
    local texts = {}
    pair.c:program("reload", function(node)
      table.insert(texts, (node:read_file(Pair.CRT)))
      return { run_ms = 20, code = #texts < 10 and 1 or 0 }
    end)
    pair:stop(1)
    pair:set "b"
    pair:expect("b", 70000)
    t.eq(table.concat(texts, " "), "b a b a b b a b b b")
  end)

  it("does not keep unchecked files", function()
    local pair <close> = Pair.new({ reload = { "reload" }, check = false }, 1)
    pair:stop(1)
    pair:set "b"
    pair.c:run_for(5000)
    t.eq(pair:read(1), { "a", "a" })
  end)
end)

t.describe("the turn [slow]", function()
  it("that cannot be ended is an error until a retry ends it", function()
    local hosts <close> = Hosts.new(nil, { n = 1 })
    t.ok(hosts:deploy({ serial = true }, 3000))
    hosts:set "b"
    for _ = 1, 4 do
      hosts.c:inject({ fault = "lose_request", call = "delete", subject = "/turn/" }):wait()
    end
    t.match(hosts:problems(1), "^error: .*cannot end the turn")
    wait_healthy(hosts.c, 20000)
    t.eq(count_turn_keys(hosts.c), 0)
  end)

  it("stays with a host that is down for less than stall_tolerance_ms", function()
    local hosts <close> = Hosts.new(
      { serial = true },
      { heartbeat_ms = 300, stall_tolerance_ms = 60000 }
    )
    hosts:set "fatal"
    hosts.c:run_for(5000)
    local id = hosts:list_exposed("fatal")[1]
    hosts.c:crash(id, { host = true })
    hosts:set "b"
    hosts.c:run_for(55000)
    t.eq(hosts:list_exposed "b", {})
    hosts:expect("b", { id % 3 + 1, (id + 1) % 3 + 1 }, 30000)
  end)
end)
