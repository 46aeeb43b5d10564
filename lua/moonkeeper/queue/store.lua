-- Access to one queue of the mk.jobs state machine, and the loops that react to its changes.
--
-- One blocking query watches the version of the queue and wakes all listeners. Each listener then
-- reads what it needs from this node's copy of the state. The executor must react at once, but only
-- to some changes, so a second query watches those.
local arguments = require "moonkeeper.queue.arguments"()
local core = require "moonkeeper.core"
local keys = require "moonkeeper.queue.concurrency_keys"
local request_timeout = require "moonkeeper.api.lease.request_timeout"
local task = require "moonkeeper.api.task"

local MACHINE = "mk.jobs"
local SOURCE = "moonkeeper/machines/jobs.sm.lua"
local RETRY_MS = 250
local WATCH_MS = 600000 -- duration of one blocking query
local LOCAL = { read = "local" }
local NO_OPTIONS = {}

---@class queue.Store
---@field name string Name of the queue.
---@field on_notice fun(notice: table)
---@field listeners mk.TaskEvent[]
---@field listening mk.TaskEvent Set when a listener has become ready for the next change.
---@field work_changed mk.TaskEvent Set when `poll_version` has changed.
---@field poll_version integer Log index of the last change that concerns executors, or 0.
---@field connected mk.TaskEvent Set when the state machine is installed and this node has caught up.
---@field connected_ms integer? Time at which that happened.
---@field connected_index integer? Log index that this node had then applied.
local Store = { RETRY_MS = RETRY_MS }
Store.__index = Store

--- `on_notice` receives the notices in the replies to commands. A notice is an outcome of an
--- attempt or a run, which the sender of the command should log.
function Store.new(name, on_notice)
  return setmetatable({
    name = name,
    on_notice = on_notice,
    listeners = {},
    listening = task.event(),
    work_changed = task.event(),
    poll_version = 0,
    connected = task.event(),
  }, Store)
end

--- Returns true if a request would fail with this error again, because its data exceeds a limit.
function Store.is_permanent(err)
  return err.code == "too_large" or err.code == "rejected" or err.code == "invalid"
end

--- Sends a query about this queue, whose name it adds to `args`. Returns the reply, or nil and an
--- error.
function Store:query(name, args, opts)
  args.queue = self.name
  local reply, err = core.request("query", MACHINE, name, args, request_timeout.apply(opts))
  if name == "run" or name == "input" then
    arguments.unpack(reply) -- Large arguments are stored in a packed form.
  elseif name == "runs" and reply then
    for _, run in ipairs(reply.runs) do
      arguments.unpack(run)
      core.reset_budget()
    end
  end
  return reply, err
end

--- Queries this node's copy of the state.
function Store:peek(name, args)
  return self:query(name, args, LOCAL)
end

--- Returns an iterator over the local replies to a paginated query. It raises an error on failure.
function Store:pages(name, args)
  local page
  return function()
    if page and not page.next then
      return nil
    end
    if page then
      args.after = page.next
    end
    page = assert(self:peek(name, args))
    return page
  end
end

-- Returns an error if the cluster has nodes that do not know concurrency keys.
local function check_key_support()
  if core.cluster_version() >= keys.CLUSTER_VERSION then
    return nil
  end
  -- A node that has just started may have yet to apply the entry that has raised the version.
  local index, err = core.request "barrier"
  if not index then
    return err
  end
  if core.cluster_version() < keys.CLUSTER_VERSION then
    return core.error("rejected", keys.UNSUPPORTED)
  end
end

--- Sends a command for this queue, and passes the notices of its reply to `on_notice`. Returns the
--- reply, or nil and an error. `args` is modified: it gets the queue's name, and a task's large
--- arguments are packed.
---@param is_remote boolean? Let the leader reply, which works even if this node's disk is full or hung.
function Store:propose(command, args, opts, is_remote)
  local refusal = args.concurrency_key and check_key_support()
  if refusal then
    return nil, refusal
  end
  args.queue = self.name
  if args.args then
    arguments.pack(args)
  end
  local method = "propose"
  if is_remote and not core.is_leader() then
    method = "propose_remotely"
  end
  local reply, err = core.request(method, MACHINE, command, args, request_timeout.apply(opts))
  if reply and reply.notices then
    for _, notice in ipairs(reply.notices) do
      self.on_notice(notice)
    end
  end
  return reply, err
end

-- Returns a true value once the state machine is installed. Every load is a log entry, so the
-- source is sent only if the version that it declares is newer than the installed one.
local function try_install()
  local source = core.embedded_file(SOURCE)
  local installed = core.request("query", MACHINE, "mk.status", {}, LOCAL)
  if installed and installed.version >= tonumber(source:match "\n  version = (%d+),") then
    return true
  end
  return core.request("load", source, NO_OPTIONS)
end

-- Waits until this node has caught up and the state machine is installed. The request "barrier"
-- returns a log index once the node has applied everything that was committed before the call.
---@param self queue.Store
local function connect(self)
  self.connected_index = core.request "barrier"
  while not self.connected_index or not try_install() do
    task.sleep(RETRY_MS)
    self.connected_index = core.request "barrier"
  end
  self.connected_ms = core.now_ms()
  self.connected:set()
end

--- Returns an event for loop() that is set whenever the queue changes.
function Store:listen()
  local event = task.event()
  table.insert(self.listeners, event)
  return event
end

--- Calls step() forever: again when `wake` is set, or after the delay that it returns. An error is
--- retried.
function Store:loop(wake, step, ...)
  local is_listener = false
  for _, event in ipairs(self.listeners) do
    is_listener = is_listener or event == wake
  end
  self.connected:wait()
  while true do
    wake:clear()
    if is_listener then
      self.listening:set()
    end
    local ok, result = pcall(step, ...)
    if ok then
      wake:wait(result)
    else
      task.sleep(RETRY_MS) -- Raises an error if this task was canceled.
      -- An error that is not a string comes from a failed request, which is normal during an
      -- election.
      local level = type(result) == "string" and "warn" or "debug"
      core.log(level, "retrying after error", { queue = self.name, err = tostring(result) })
    end
  end
end

-- Calls on_change(self, version) whenever the version that a query returns has changed.
---@param self queue.Store
local function watch_version(self, query, on_change)
  local version
  -- loop() serves only to retry after errors and delays, so nothing sets its event.
  self:loop(task.event(), function()
    while true do
      local opts = { read = "local", changed_from = version, timeout_ms = WATCH_MS }
      local reply = assert(self:query(query, {}, opts))
      if reply.version == version then
        -- While the node is stopping, queries return at once, and this loop would spin.
        return RETRY_MS
      end
      version = reply.version
      on_change(self, version)
    end
  end)
end

---@param self queue.Store
local function wake_listeners(self)
  self.listening:clear()
  for _, event in ipairs(self.listeners) do
    event:set()
  end
  -- The listeners pause between their steps, so most changes of a busy queue need no query.
  self.listening:wait()
end

---@param self queue.Store
local function wake_executor(self, version)
  self.poll_version = version
  self.work_changed:set()
end

--- Installs or upgrades the state machine, and then reports changes. Does not return.
function Store:run()
  connect(self)
  task.spawn(watch_version, self, "poll_version", wake_executor)
  watch_version(self, "version", wake_listeners)
end

--- Gives the options of a submission the names that the state machine uses.
function Store.rename_options(submission)
  submission.timeout_ms = submission.run_timeout_ms
  submission.run_timeout_ms = nil
  submission.key = submission.idempotency_key
  submission.idempotency_key = nil
end

return Store
