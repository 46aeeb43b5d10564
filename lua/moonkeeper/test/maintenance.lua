-- The cluster methods that label and drain nodes. They write the same records as the subcommands.
local controls = require "moonkeeper.job.controls"
local core = require "moonkeeper.core"
local drain = require "moonkeeper.job.drain"
local expect = require "moonkeeper.test.expect"

local POLL_MS, DRAIN_TIMEOUT_MS = 100, 60000

local maintenance = {}

local function name_of(c, id) return "n" .. c:node(id).id end

local function set(c, name, record)
  record.user = "the test"
  return c:propose("kv", "set", { key = controls.key("node", name), value = record, reserve = true })
end

function maintenance.set_labels(c, id, labels)
  if type(labels) ~= "table" then expect.usage_error "set_labels(id, labels): labels must be a list" end
  return set(c, name_of(c, id) .. "/labels", { labels = labels })
end

function maintenance.undrain(c, id)
  return set(c, name_of(c, id) .. "/drain", drain.record(name_of(c, id), false))
end

local function find_obstacles(c, name, check)
  local leader = c:leader()
  local status = leader and leader:status()
  if not status then return { "there is no leader" } end
  local apps, err = c:query("mk.apps", "list")
  if not apps and err.code ~= "not_found" then return { "the deployed apps cannot be read" } end
  local cluster, drained = { nodes = {}, draining = {}, apps = apps or {} }, nil
  for i, member in ipairs(status.members) do
    local record = c:query("kv", "get", { key = controls.key("node", member.id .. "/drain") })
    if not record then return { "the drain records cannot be read" } end
    cluster.draining[member.id] = record.value and record.value.state and true
    cluster.nodes[i] = { id = member.id, voter = member.voter,
      status = c:node(tonumber(member.id:sub(2))):status() }
    if member.id == name then drained = cluster.nodes[i] end
  end
  if not drained then return { name .. " is not a member" } end
  return check:find_obstacles(cluster, drained, core.now_ms())
end

function maintenance.drain(c, id, timeout_ms)
  local name, until_ms = name_of(c, id), core.now_ms() + (timeout_ms or DRAIN_TIMEOUT_MS)
  local written, err = set(c, name .. "/drain", drain.record(name, true))
  if not written then return nil, err end
  local check = drain.new_check(written.version)
  while true do
    local reasons = find_obstacles(c, name, check)
    if #reasons == 0 then return true end
    if core.now_ms() >= until_ms then return nil, core.error("timeout", table.concat(reasons, "; ")) end
    core.sleep(POLL_MS)
  end
end

return maintenance
