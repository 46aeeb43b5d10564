-- Implements the RPC method job_output by asking the app that runs the queue. The node that
-- received the request has authorized its queue and owner.
--
-- Also cleans up after purged apps, which the mk.apps state machine no longer knows. Each node
-- deletes their output files, and the leader removes the kinds (job definitions) of their queues.
-- queue/output.lua describes the files.
local cluster = require "moonkeeper.api.cluster"
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"

local DIR = ".mk-output"
local CALL_MS = 2000
local STOP_POLL_MS = 250
local FIELDS =
  { queue = "string", kind = "string", id = "string", token = "integer", offset = "integer" }

-- Returns true if the request has exactly the FIELDS, and optionally an `owner` of any type.
local function is_valid(request)
  if type(request) ~= "table" then
    return false
  end
  for name, value in pairs(request) do
    local value_type = math.type(value) or type(value)
    if name ~= "owner" and FIELDS[name] ~= value_type then
      return false
    end
  end
  for name in pairs(FIELDS) do
    if not request[name] then
      return false
    end
  end
  return request.offset >= 0 and request.offset < math.maxinteger
end

local function fetch_output(params)
  local request = params[2] -- params[1] is the ID of the addressed member.
  if not is_valid(request) then
    return nil,
      core.error("invalid", "job_output takes member id, {queue, kind, id, token, offset}")
  end
  if request.owner ~= nil then -- The query fails unless the run belongs to that owner.
    local args = { queue = request.queue, id = request.id, owner = request.owner }
    local _, err = core.request("query", "mk.jobs", "run", args, { read = "local" })
    if err then
      return { error = { code = err.code, message = err.message } }
    end
  end
  local topic = require("moonkeeper.queue.output").topic(request.queue)
  local reply, err = cluster.call(core.info().id, topic, request, CALL_MS)
  if err and err.code == "not_found" then
    return nil, "no app runs the queue on that node"
  end
  return reply, err
end

core.handle(host.INSPECT_PREFIX .. "job_output", fetch_output)

local function is_purged(name)
  local _, err = core.request("query", "mk.apps", "history", { name = name }, { read = "local" })
  return err ~= nil and err.code == "not_found"
end

-- Calls visit(app name, directory, marker) for each queue of a deployed app that has run on this
-- node. The marker is the path of a file beside the queue's directory, which contains the name of
-- the app.
local function visit_queues(visit)
  for _, file in ipairs(core.fs.list(DIR) or {}) do
    local queue = file:match "^(%x+)%.app$"
    local marker = DIR .. "/" .. file
    local name = queue and core.fs.read(marker)
    if name then
      visit(name, DIR .. "/" .. queue, marker)
    end
  end
end

-- The marker goes last, so that an interrupted deletion is repeated.
local function discard_queue(name, dir, marker)
  for _, file in ipairs(core.fs.list(dir) or {}) do
    core.discard_file(dir .. "/" .. file)
  end
  local _, err = core.discard_file(dir)
  if err and err.code ~= "not_found" then
    core.log("warn", "cannot delete the output of a purged app", { name = name, err = err.message })
    return
  end
  core.discard_file(marker)
end

-- Deletes the output of a queue if its app has been purged, after waiting for that app to stop.
local function discard_if_purged(name, dir, marker)
  while is_purged(name) do
    local app = host.app(name)
    if app and app.kind ~= "deployed" then
      return -- A local app has taken over the name.
    end
    if not app then
      return discard_queue(name, dir, marker)
    end
    core.sleep(STOP_POLL_MS) -- Its programs can write until they have stopped.
  end
end

-- Queries this node's copy of mk.jobs, the state machine that stores the queues.
local function query_jobs(name, args)
  return core.request("query", "mk.jobs", name, args, { read = "local" })
end

-- Finds the first page of a queue's kinds that has any left to remove, or else the last page.
-- Returns the page and an empty definition for each of those kinds, which is how the command
-- "define" removes a kind. Returns nil if a read fails or the queue has a new app.
local function find_remaining_kinds(owner)
  local after
  while true do
    local page = query_jobs("kinds", { queue = owner.queue, after = after })
    if not page or page.app ~= owner.app then
      return nil
    end
    local kinds = {}
    for _, row in ipairs(page.kinds) do
      if not row.kind.is_removed then
        kinds[row.name] = {}
      end
    end
    if next(kinds) or not page.next then
      return page, kinds
    end
    after = page.next
  end
end

-- Removes a page of the kinds of a purged app's queue, and marks the queue as abandoned with the
-- last one. Returns true if the call must be repeated. After an error, the next deployment tries
-- again.
---@param owner { queue: string, app: string }
local function remove_page_of_kinds(owner)
  -- The version is read first, so that the command fails if an app has taken over since the checks.
  local queue = query_jobs("version", { queue = owner.queue })
  if not queue then
    return false
  end
  local page, kinds = find_remaining_kinds(owner)
  if not page or not is_purged(owner.app) then
    return false
  end
  local args = {
    queue = owner.queue,
    version = queue.version,
    limits = page.limits,
    kinds = kinds,
    app = owner.app,
  }
  local is_last_page = page.next == nil
  if is_last_page then
    args.app = false -- This marks the queue as abandoned.
  end
  if not core.request("propose", "mk.jobs", "define", args, {}) then
    return false
  end
  return not is_last_page
end

-- Removes the kinds of all queues that belong to a purged app.
local function abandon_queues()
  for _, owner in ipairs(query_jobs("owners", {}) or {}) do
    if not host.app(owner.app) and is_purged(owner.app) then
      repeat
        local has_more = remove_page_of_kinds(owner)
      until not has_more
    end
  end
end

local job_output = {}

local is_running = false -- True while the task of discard_purged() exists.
local is_requested = false -- True if that task has to make another pass.

--- Deletes the output files of an app that was purged and deployed again before this node noticed.
function job_output.discard(name)
  visit_queues(function(owner, dir, marker)
    if owner == name and not host.app(name) then
      discard_queue(name, dir, marker)
    end
  end)
end

--- Deletes the output files and removes the kinds of the apps that mk.apps no longer knows, in the
--- background. This node's copy of that state machine must be up to date.
function job_output.discard_purged()
  is_requested = true
  if is_running then
    return
  end
  is_running = true
  core.spawn_work(function()
    while is_requested do
      is_requested = false
      visit_queues(discard_if_purged)
      if core.is_leader() then
        abandon_queues()
      end
    end
    is_running = false
  end)
end

return job_output
