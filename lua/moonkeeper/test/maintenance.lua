-- The cluster methods and faults that label and drain nodes and move singletons. They write the
-- same records as the subcommands.
local controls = require "moonkeeper.api.cluster.controls"
local core = require "moonkeeper.core"
local drain = require "moonkeeper.work.drain"
local expect = require "moonkeeper.test.expect"

local NOT_DRAINING <const> = false
local POLL_MS = 100
-- A check of a drain asks every node, so it is less frequent in a large cluster.
local NODES_PER_POLL = 6
local DRAIN_FAILOVERS = 2 -- the default time limit of a drain, in multiples of c.failover_ms

local maintenance = {}

local function name_of(c, id)
  return "n" .. c:node(id).id
end

-- Sets a control record, and returns the result of the write, whose `version` identifies it.
local function write_control(c, kind, name, record, opts)
  record.user = "the test"
  return c:propose(
    "kv",
    "set",
    { key = controls.key(kind, name), value = record, reserve = true },
    opts
  )
end

local function write_drain(c, name, record, opts)
  return write_control(c, "node", name .. "/drain", record, opts)
end

-- Returns the result of `kv get` for the drain record of a node, or nil and an error.
local function read_drain(c, name)
  return c:query("kv", "get", { key = controls.key("node", name .. "/drain") })
end

function maintenance.set_labels(c, id, labels)
  if type(labels) ~= "table" then
    expect.usage_error "set_labels(id, labels): labels must be a list"
  end
  return write_control(c, "node", name_of(c, id) .. "/labels", { labels = labels })
end

function maintenance.undrain(c, id)
  c:node(id).is_drained = false
  local name = name_of(c, id)
  return write_drain(c, name, drain.record(name, NOT_DRAINING))
end

-- Returns the reasons why the drain of a node is not complete, and whether it has failed.
-- This function only collects the state of all members. `check`, a result of drain.new_check,
-- judges it.
local function find_obstacles(c, name, check)
  local leader = c:leader()
  local status = leader and leader:status()
  if not status then
    return { "there is no leader" }
  end
  local apps, err = c:query("mk.apps", "list")
  if not apps and err.code ~= "not_found" then
    return { "the deployed apps cannot be read" }
  end
  local cluster = { nodes = {}, draining = {}, apps = apps or {} }
  local drained
  for i, member in ipairs(status.members) do
    local record = read_drain(c, member.id)
    if not record then
      return { "the drain records cannot be read" }
    end
    -- The record of an undrain has no state.
    local is_draining = record.value and record.value.state
    if is_draining then
      cluster.draining[member.id] = true
    end
    cluster.nodes[i] = {
      id = member.id,
      voter = member.voter,
      status = c:node(member.id):status(),
    }
    if member.id == name then
      drained = cluster.nodes[i]
    end
  end
  if not drained then
    return { name .. " is not a member" }
  end
  return check:find_obstacles(cluster, drained, core.now_ms())
end

-- A drain has two steps. Each writes a control record, and then waits until no obstacle remains.
-- The first record starts the drain, and the second one marks it as complete.
function maintenance.drain(c, id, timeout_ms)
  local name = name_of(c, id)
  local until_ms = core.now_ms() + (timeout_ms or DRAIN_FAILOVERS * c.failover_ms)
  c:node(id).is_drained = true
  local current = read_drain(c, name) or {}
  local written, err = write_drain(c, name, drain.first_record(name, current.value))
  if not written then
    return nil, err
  end
  local check = drain.new_check(written.version)
  local completion -- the result of writing the second record; nil during the first step
  while true do
    local reasons, has_failed = find_obstacles(c, name, check)
    if #reasons == 0 then
      if completion then
        return true
      end
      completion, err = write_drain(c, name, drain.completion(name))
      if not completion then
        return nil, err
      end
      check:advance(completion.version)
      until_ms = math.max(until_ms, core.now_ms() + drain.COMPLETION_MS)
    end
    if has_failed then
      return nil, core.error("rejected", reasons[1])
    end
    if core.now_ms() >= until_ms then
      return nil, core.error("timeout", table.concat(reasons, "; "))
    end
    core.sleep(POLL_MS * math.max(1, c.n // NODES_PER_POLL))
  end
end

-- ---- faults -------------------------------------------------------------------------------------

--- Starts or ends a drain, and waits only until the record is committed.
function maintenance.force_drain(c, node, is_draining)
  local name = tostring(node)
  -- All attempts share one key, so that an attempt that has timed out cannot take effect after the
  -- opposite command.
  local opts = { idempotency_key = ("drain %s %s"):format(name, core.now_ms()) }
  while not write_drain(c, name, drain.record(name, is_draining), opts) do
    core.sleep(POLL_MS)
  end
end

--- Returns the status entries of the singletons that a node holds.
function maintenance.list_singletons(node)
  local held = {}
  local status = node:is_running() and node:status()
  if not status then
    return held
  end
  for _, app in ipairs(status.apps or {}) do
    for _, singleton in ipairs(app.singletons) do
      if singleton.holder == status.id then
        table.insert(held, singleton)
      end
    end
  end
  return held
end

--- Requests a move of each singleton that a node holds. Other faults can make this fail.
function maintenance.move_singletons(c, node)
  for _, singleton in ipairs(maintenance.list_singletons(node)) do
    write_control(c, "singleton", singleton.name, { token = singleton.token })
  end
end

return maintenance
