-- Watches resume across snapshots and restarts, and never skip a change.
local t = require "moonkeeper.test"

local HISTORY_BYTES = 256 << 10
local SIM = { modes = { "sim" } }

local function start(n, history_bytes)
  local c = t.cluster {
    n = n,
    limits = { history_bytes = history_bytes or HISTORY_BYTES },
    snapshot = { keep_entries = 0, hold_bytes = 0 },
  }
  c:start()
  c:wait_leader()
  return c
end

local function eval(c, id, code, ...)
  return t.ok(c:node(id):eval(code:format(...)))
end

local function catch_up(c, id)
  c:wait_leader()
  c:run_until(function()
    return c:node(id):eval "return mk.raft.barrier()"
  end, 20000)
end

local function snapshot(c, id)
  eval(c, id, "mk.raft.barrier() return assert(mk.raft.snapshot())")
end

local function restart_all(c)
  for id = 1, c.n do
    c:crash(id, { host = true })
  end
  for id = 1, c.n do
    c:restart(id)
  end
  for id = 1, c.n do
    catch_up(c, id)
  end
end

-- Writes more than the history holds.
local function overflow(c, id)
  eval(c, id, [[for _ = 1, 8 do assert(mk.kv.set("noise", ("x"):rep(30000))) end return true]])
end

-- Returns "INDEX:KEY" for each change that a node reports, or "compacted".
local function changes(c, id, from, prefix, first_key, end_key)
  return eval(
    c,
    id,
    [[
    local core, found, from, last = require "moonkeeper.core", {}, %d, assert(mk.raft.barrier())
    repeat
      local batch <close>, next_index, is_compacted = assert(core.changes(%q, from, 0, %q, %q))
      if is_compacted then return "compacted" end
      for index in batch.next, batch do
        found[#found + 1] = index .. ":" .. core.decode_event(batch:encoded()).key
      end
      from = next_index
    until from > last
    return table.concat(found, " ")
  ]],
    from,
    prefix,
    first_key,
    end_key
  )
end

local function set(c, key, value)
  return t.ok(c:propose("kv", "set", { key = key, value = value })).index
end

local function delete(c, key)
  return t.ok(c:propose("kv", "delete", { key = key })).index
end

-- ---- random histories ---------------------------------------------------------------------------

local function random_key()
  local key = ""
  for _ = 1, math.random(3) do
    key = key .. string.char(96 + math.random(4))
  end
  return key
end

-- The model is a list of { index, key, bytes }, where bytes is the size of the key's old and new
-- values.
local function write_randomly(c, model)
  local ops, keys = {}, {}
  for _ = 1, math.random(4) do
    keys[random_key()] = true
  end
  for key in pairs(keys) do
    ops[#ops + 1] = { op = "set", key = key }
  end
  table.sort(ops, function(a, b)
    return a.key < b.key
  end)
  for _, op in ipairs(ops) do
    if model.sizes[op.key] and math.random(2) == 1 then
      op.op = "delete"
    else
      op.value = ("x"):rep(math.random(20000))
    end
  end
  local index = t.ok(c:propose("kv", "txn", { ops = ops })).index
  for _, op in ipairs(ops) do
    local bytes = (model.sizes[op.key] or 0) + #(op.value or "")
    model[#model + 1] = { index = index, key = op.key, bytes = bytes }
    model.sizes[op.key] = op.value and #op.value
  end
end

local function check_random_watch(c, model, outcomes)
  local from = model[math.random(#model)].index + math.random(0, 1)
  local prefix, first_key, end_key = random_key(), nil, nil
  local kind = math.random(3)
  if kind == 1 then
    first_key, end_key = prefix, prefix .. "\0"
  end
  if kind == 2 then
    prefix, first_key, end_key = "", prefix, random_key()
  end
  local expected, bytes, age_bytes = {}, 0, 0 -- age_bytes counts from the first expected change.
  for _, change in ipairs(model) do
    local key = change.key
    if change.index >= from then
      if
        key:sub(1, #prefix) == prefix and (not first_key or key >= first_key and key < end_key)
      then
        expected[#expected + 1] = change.index .. ":" .. key
      end
      bytes, age_bytes = bytes + change.bytes, age_bytes + (expected[1] and change.bytes or 0)
    end
  end
  local actual = changes(c, math.random(c.n), from, prefix, first_key, end_key)
  if actual == "compacted" then
    t.gt(age_bytes, HISTORY_BYTES // 4, "the age of the first change of a compacted watch")
    outcomes.compacted = true
  else
    t.eq(actual, table.concat(expected, " "))
    outcomes.proven = outcomes.proven or bytes > 2 * HISTORY_BYTES
  end
end

local function install_snapshot(c, while_down)
  local leader = c:wait_leader().id
  local victim = leader % c.n + 1
  c:crash(victim)
  while_down()
  snapshot(c, leader)
  c:run_for(200)
  c:restart(victim)
  local index = c:node(leader):status().snapshot.index
  c:run_until(function()
    return c:node(victim):status().last_applied >= index
  end, 20000)
  c:heal()
  catch_up(c, victim)
  c:run_for(500) -- The history is saved after the installation.
  return victim
end

local FAULTS = {
  function(c)
    snapshot(c, math.random(c.n))
  end,
  function(c)
    restart_all(c)
  end,
  function(c, model)
    install_snapshot(c, function()
      write_randomly(c, model)
    end)
  end,
  function(c) -- A crash at any point of a snapshot.
    local id = c:wait_leader().id % c.n + 1
    eval(c, id, "mk.task.spawn(mk.raft.snapshot) return true")
    c:run_for(math.random(0, 20))
    c:crash(id, { host = true })
    c:restart(id)
    catch_up(c, id)
  end,
}

t.describe("the key history", function()
  t.it(
    "reports exactly the changes of a model, or compaction if a needed change is old [slow]",
    function()
      local c <close> = start(3)
      local model, outcomes = { sizes = {} }, {}
      for _ = 1, 16 do
        for _ = 1, math.random(6) do
          write_randomly(c, model)
        end
        FAULTS[math.random(#FAULTS)](c, model)
        for _ = 1, 10 do
          check_random_watch(c, model, outcomes)
        end
      end
      t.eq(outcomes, { compacted = true, proven = true })
    end,
    { modes = { "sim" }, seeds = 3, timeout_ms = 600000 }
  )

  t.it("serves watches and old revisions after a snapshot and a power loss", function()
    local c <close> = start(1)
    local first = set(c, "a", "old")
    set(c, "a", "new")
    delete(c, "a")
    snapshot(c, 1)
    restart_all(c)
    t.eq(
      eval(
        c,
        1,
        [[
      local watch <close> = mk.kv.watch("a", { from_index = %d })
      return { watch:next().value, watch:next().value, watch:next().type,
        assert(mk.raft.query("kv", "list", { prefix = "a", revision = %d })).items[1].value }
    ]],
        first,
        first
      ),
      { "old", "new", "delete", "old" }
    )
  end, SIM)

  t.it("is transferred in several parts to a node that installs a snapshot [slow]", function()
    local c <close> = start(3, 4 << 20)
    local expected, first = {}, nil
    local victim = install_snapshot(c, function()
      local ops = {}
      for i = 1, 5 do
        ops[i] = { op = "set", key = "k" .. i, value = ("x"):rep(150000) }
      end
      first = t.ok(c:propose("kv", "txn", { ops = ops })).index
      for i = 1, 5 do
        expected[i] = first .. ":k" .. i
      end
      expected[6] = delete(c, "k1") .. ":k1"
    end)
    t.gt(c:node(victim):status().snapshot.index, first)
    t.eq(changes(c, victim, first, "k"), table.concat(expected, " "))
    restart_all(c)
    t.eq(changes(c, victim, first, "k"), table.concat(expected, " "))
  end, SIM)

  t.it("still proves one key unchanged if its transfer fails [slow]", function()
    local c <close> = start(3, 4 << 20)
    local from, leader = set(c, "lock", 1) + 1, c:wait_leader().id
    catch_up(c, leader % 3 + 1)
    c:run_for(100)
    local victim = install_snapshot(c, function()
      set(c, "lock/b", 1)
      delete(c, "lock/b")
      c:drop(leader % 3 + 1, leader, 1, { type = "other" })
    end)
    t.eq(
      { changes(c, victim, from, "lock", "lock", "lock\0"), changes(c, victim, from, "lock/") },
      { "", "compacted" }
    )
  end, SIM)

  t.it("gives a gap only to the open watches whose changes a snapshot has replaced", function()
    local c <close> = start(3)
    local leader = c:wait_leader().id
    local victim = leader % 3 + 1
    catch_up(c, victim)
    eval(
      c,
      victim,
      [[
      for _, prefix in ipairs { "idle/", "early/" } do
        mk.task.spawn(function() mk.emit("seen." .. prefix:sub(1, -2), mk.kv.watch(prefix):next().type) end)
      end
      mk.task.sleep(10)
      return true
    ]]
    )
    c:isolate(victim)
    c:run_for(5000)
    set(c, "early/a", 1)
    overflow(c, leader)
    snapshot(c, leader)
    c:heal()
    catch_up(c, victim)
    set(c, "idle/a", 1)
    c:run_for(500)
    t.eq(
      { c:events({ name = "seen.idle" })[1].payload, c:events({ name = "seen.early" })[1].payload },
      { "set", "gap" }
    )
  end, SIM)

  t.it(
    "lets an etcd watch resume after a restart if only keys outside its range were evicted",
    function()
      local c <close> = start(1)
      local from = set(c, "a", "x") + 1
      set(c, "z", "x")
      delete(c, "z")
      overflow(c, 1)
      snapshot(c, 1)
      restart_all(c)
      set(c, "b", "x")
      t.eq(
        eval(
          c,
          1,
          [[
      package.path = "scripts/?.lua"
      local requests, outcomes = {}, {}
      for id, range in ipairs { { "a" }, { "a", "c" }, { "o", "\0" } } do
        requests[id] = { create_request = { watch_id = id, key = range[1], range_end = range[2],
          start_revision = %d } }
      end
      local function write(_, response)
        outcomes[response.watch_id] = response.compact_revision and "compacted"
          or response.events and "event" or "waiting"
      end
      local stream = { req = { format = "protobuf" }, lock = function() end, write = write,
        receive = function() return table.remove(requests) end }
      mk.task.with_timeout(100, mk.task.scope, require("etcd.watch").serve, stream, 1000)
      return outcomes
    ]],
          from
        ),
        { "waiting", "event", "compacted" }
      )
    end,
    SIM
  )

  t.it(
    "proves that a key is unchanged although the summary has merged it with its neighbors",
    function()
      local c <close> = start(1)
      local from = set(c, "locks/1234", 1) + 1
      eval(
        c,
        1,
        [[
      for batch = 10, 59 do
        local ops = {}
        for i = 1, 100 do ops[i] = { op = "set", key = "locks/" .. batch * 100 + i .. "/", value = 1 } end
        assert(mk.kv.txn(ops))
      end
      return true
    ]]
      )
      overflow(c, 1)
      local function watch(key)
        return changes(c, 1, from, "locks/", key, key .. "\0")
      end
      t.eq(watch "locks/1235", "compacted", "a key that never existed")
      t.eq(watch "locks/1234", "")
      local released = delete(c, "locks/1234")
      t.eq(watch "locks/1234", released .. ":locks/1234")
      overflow(c, 1)
      t.eq(watch "locks/1234", "compacted")
    end,
    SIM
  )
end)
