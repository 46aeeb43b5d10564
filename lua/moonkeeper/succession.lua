-- Orders the exclusive work of two versions of a deployed app, because work that one version adds may be the
-- other's work under a new name:
--
--   Work starts only if the wanted version declares it, and only beside work with which it shares a version.
--
-- A version declares the singletons and the leader-only work that it registers while it loads or applies
-- settings. The wanted version is the one on trial, or else the current one.
--
-- Each node stores its declarations under one key per app (apps.declarations). Work first appears there, then
-- acquires its holder key or the leadership, and then checks the rule. Of two conflicting starts, the later
-- one in the log therefore sees the earlier one, even with local reads. A node without declarations
-- neither waits nor is waited for.
local core = require "moonkeeper.core"
local keys = require "moonkeeper.singleton.keys"
local kv = require "moonkeeper.kv"
local names = require "moonkeeper.names"
local stored = require "moonkeeper.job.stored"

local PREFIX = keys.path("mk.declared", "") -- Writing there requires the permission to run programs.
local POLL_MIN_MS, POLL_MAX_MS, ASK_MS = 8, 256, 250
local WARNING_MS, ERROR_MS = 2000, 90000 -- durations after which a wait is reported

---@class succession.Declaration
---@field version integer ID of the app's version.
---@field work table<string, true> Set of titles.
---@field has_ended boolean? True once the work that the node's latest version lacks has ended on that node.

---@class succession.Obstacle
---@field reason string
---@field node string? Node whose work must end first.
---@field is_removed boolean? True if the wanted version lacks the work.

local succession = {
  SINGLETON = "singleton ",
  LEADER_WORK = "leader-only work ", -- A title is one of these and a name.
  REFRESH_TOPIC = "moonkeeper.declarations", -- makes an app manager verify what it has stored
  LIST_TOPIC = "moonkeeper.singletons.", -- followed by the name of the app that answers
}

local me = core.info().id

-- ---- replicated state ----------------------------------------------------------------------------

function succession.key(app, node)
  return ("%s%s/node=%s"):format(PREFIX, app, node)
end

--- Returns the name in a title of the given kind, or nil.
function succession.parse_title(title, kind)
  return title:sub(1, #kind) == kind and title:sub(#kind + 1) or nil
end

local function is_singleton(title)
  return succession.parse_title(title, succession.SINGLETON) ~= nil
end

local function is_title(value)
  if type(value) ~= "string" then
    return false
  end
  return is_singleton(value) or succession.parse_title(value, succession.LEADER_WORK) ~= nil
end

-- An operator can store anything.
local function parse_declarations(value)
  local declarations = {}
  for i, element in ipairs(stored.table(value)) do
    local fields, work = stored.table(element), {}
    for title in pairs(stored.table(fields.work)) do
      work[title] = is_title(title) or nil
    end
    declarations[i] =
      { version = stored.count(fields.version), work = work, has_ended = fields.has_ended }
  end
  return declarations
end

--- Returns { app, node, declarations, key_version } for each key of one app or of all apps, or nil if the
--- read fails. The declarations of a node begin with that of its latest version.
function succession.list_records(app)
  local items, records = kv.list(app and succession.key(app, "") or PREFIX, { read = "local" }), {}
  if not items then
    return nil
  end
  for _, item in ipairs(items) do
    local name, node = item.key:match("^([^/]+)/node=(.+)$", #PREFIX + 1)
    records[#records + 1] = name
      and {
        app = name,
        node = node,
        declarations = parse_declarations(item.value),
        key_version = item.version,
      }
  end
  return records
end

--- Returns false if the node is known not to have the lease that the work needs.
function succession.may_hold(node, title)
  local name = succession.parse_title(title, succession.SINGLETON)
  if not name then
    return (core.status().leader_id or node) == node
  end
  local holder, err = kv.get(keys.path(name, "holder"), { read = "local" })
  return err ~= nil or holder == node
end

-- ---- the rule ------------------------------------------------------------------------------------

-- Asks a node to bring its declarations up to date.
local function request_refresh(node)
  core.cluster_call(node, succession.REFRESH_TOPIC, nil, ASK_MS)
end

-- Returns the title of work in the declaration that may be running on the node and is not in `kept`, or nil.
local function find_leftover(node, declaration, kept)
  if declaration.has_ended then
    return nil
  end
  for _, title in ipairs(names.sorted_keys(declaration.work)) do
    if not kept[title] and succession.may_hold(node, title) then
      if not is_singleton(title) then
        request_refresh(node)
      end
      return title
    end
  end
end

-- Returns nil if a read fails, or a table with these fields:
--   own         set of the work in this node's latest declaration
--   wanted      set of the work of the wanted version; nil until a node has loaded that version
--   leftovers   { title, node, companions } for running work that this node's version lacks, where
--               `companions` is the set of the work of its own version
local function read_view(app)
  local records = succession.list_records(app)
  local apps = records and core.request("query", "mk.apps", "list", nil, { read = "local" })
  if not apps then
    return nil
  end
  -- A script can declare different work on each node, so a version has the work of all of them.
  local by_version, own = {}, nil
  for _, record in ipairs(records) do
    if record.node == me then
      own = record.declarations[1]
    end
    for _, declaration in ipairs(record.declarations) do
      local work = by_version[declaration.version] or {}
      for title in pairs(declaration.work) do
        work[title] = true
      end
      by_version[declaration.version] = work
    end
  end
  local view = { own = own and own.work or {}, wanted = {}, leftovers = {} }
  local wanted = apps[app] and (apps[app].candidate or apps[app].current)
  if wanted then
    view.wanted = by_version[wanted.id]
  end
  for _, record in ipairs(own and records or {}) do
    for _, declaration in ipairs(record.declarations) do
      local title = find_leftover(record.node, declaration, by_version[own.version])
      view.leftovers[#view.leftovers + 1] = title
        and { title = title, node = record.node, companions = by_version[declaration.version] }
    end
  end
  return view
end

---@return succession.Obstacle?
local function find_conflict(view, title)
  for _, leftover in ipairs(view.leftovers) do
    if not leftover.companions[title] then
      return {
        node = leftover.node,
        reason = ("%s waits until %s has ended on %s"):format(title, leftover.title, leftover.node),
      }
    end
  end
end

--- Returns an obstacle if any work of an app on this node must wait for the work of another version.
---@return succession.Obstacle?
function succession.find_any_conflict(app)
  local view = read_view(app)
  for _, title in ipairs(names.sorted_keys(view and view.own or {})) do
    local conflict = find_conflict(view, title)
    if conflict then
      return conflict
    end
  end
end

-- ---- in the app ----------------------------------------------------------------------------------

local next_read -- task that has yet to begin reading, so that its result is recent enough for any caller

local function read_shared_view()
  if not next_read then
    next_read = core.spawn_shared(function()
      next_read = nil
      return read_view(core.info().app)
    end)
    core.set_urgent(next_read, true)
  end
  return (next_read:join())
end

--- Returns what keeps declared work of this app from starting, or nil.
---@return succession.Obstacle?
function succession.find_obstacle(title)
  local view = read_shared_view()
  if not view then
    return { reason = title .. " waits until this node can read the app's declarations" }
  end
  if not view.own[title] then
    if not view.is_refreshing then -- One request serves all callers that share the view.
      view.is_refreshing = true
      request_refresh(me)
    end
    return { reason = title .. " waits until this node has loaded the app and recorded its work" }
  end
  if view.wanted and not view.wanted[title] then
    return { reason = title .. " is being removed", is_removed = true }
  end
  return find_conflict(view, title)
end

local reporter -- title of the work whose wait is reported; one problem stands for all waits of the app

local function report_wait(title, obstacle, waited_ms)
  if (reporter or title) ~= title then
    return
  end
  if obstacle and not obstacle.is_removed and waited_ms >= WARNING_MS then
    reporter = title
    core.health.report("succession", {
      cause = obstacle.reason,
      severity = waited_ms < ERROR_MS and "warning" or nil,
      remedy = "Wait, or see the problems and the log of that node",
    })
  elseif reporter then
    reporter = nil
    core.health.clear "succession"
  end
end

--- Waits until declared work of this app may start.
---@param pause fun(ms: integer, reason: string): boolean? Sleeps. Returns true to abandon the wait.
function succession.wait(title, pause)
  local since_ms, poll_ms = core.now_ms(), POLL_MIN_MS
  local _ <close> = setmetatable({}, {
    __close = function()
      report_wait(title, nil)
    end,
  })
  while true do
    local obstacle = succession.find_obstacle(title)
    if not obstacle then
      return
    end
    report_wait(title, obstacle, core.now_ms() - since_ms)
    -- All waits end at multiples of the interval, so that they share their next read.
    if pause(poll_ms - core.now_ms() % poll_ms, obstacle.reason) then
      return
    end
    poll_ms = math.min(2 * poll_ms, POLL_MAX_MS)
  end
end

--- Performs one run of declared leader-only work.
function succession.run_leader_work(name, fn, holder)
  succession.wait(succession.LEADER_WORK .. name, function(ms)
    core.sleep(ms)
  end)
  return fn(holder)
end

return succession
