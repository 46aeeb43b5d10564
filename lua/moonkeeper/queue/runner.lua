-- Runs the attempts of a queue on this node. Each step delivers results and claims runs in one command.
local Attempt = require "moonkeeper.queue.attempt"
local checked_file = require "moonkeeper.checked_file"
local core = require "moonkeeper.core"
local holder = require "moonkeeper.lease.holder"
local nodes = require "moonkeeper.job.nodes"
local Placement = require "moonkeeper.queue.placement"
local Session = require "moonkeeper.queue.session"
local task = require "moonkeeper.task"

local BATCH_MAX, BATCH_BYTES = 64, 128 * 1024 -- results or claims in one command
local DEFER_MS, RESCAN_MS = 100, 1000 -- intervals for looking at runs that this node has left to others
local CLASSES_PER_MS = 4 -- After a search that finds nothing, the pause grows with its length.
local SPARE_CLASSES = 4 -- classes to read in addition to one for each free slot
local STARVED_MS = 2000 -- time for which a node without a process slot claims nothing
local DELIVER_MS, SAVE_MS = 3000, 2000 -- times at a shutdown to deliver results, and then to save the rest

local me = core.info().id
local SHUT_DOWN = { outcome = "interrupted", is_planned = true, error = me .. " was shut down" }
local STOPPED = { outcome = "interrupted" } -- The state machine knows why.

---@class Runner
---@field attempts table<integer, Attempt> The attempts without a result, by `number`; `load` is their count.
---@field results table[] The undelivered results, each in the field `result` of its attempt.
---@field version integer? Version of this node's worker record after its last exchange.
---@field void integer? The `version` of a request for runs that has not been answered.
local Runner = {}
Runner.__index = Runner

function Runner.new(queue)
  return setmetatable({
    queue = queue,
    store = queue.store,
    definitions = queue.kinds.definitions,
    placement = Placement.new(),
    wake = queue.store:listen(),
    progressed = task.event(),
    attempts = {},
    load = 0,
    results = {},
    sessions = {},
    batch_max = BATCH_MAX,
    starved_ms = -math.huge,
    search_ms = 0,
    stop_ms = -1,
    path = ("queues/%s.results"):format(core.hex.encode(queue.name)),
  }, Runner)
end

--- Must be called after a local change that can affect which runs this node claims.
function Runner:notify()
  self.search_ms = 0
  self.wake:set()
end

--- Returns true if this node's settings permit the runs of a class, which is { kind, placement }.
function Runner:allows(class)
  local definition, options = self.definitions[class.kind], self.queue.options
  if not definition or definition.missing_secret or options.slots == 0 then
    return false
  end
  return Placement.allows(definition, class.placement, me)
end

local function is_open(self)
  if self.is_closed or holder.is_app_stopping() then
    return false
  end
  return nodes.is_synced() and not nodes.is_draining()
end

--- Returns true if the runs of a class may start here once a slot is free.
function Runner:accepts(class)
  return is_open(self) and self:allows(class)
end

local function offered_slots(self)
  if not is_open(self) or core.now_ms() < self.starved_ms + STARVED_MS then
    return 0
  end
  return self.queue.options.slots
end

-- ---- results -------------------------------------------------------------------------------------

function Runner:add_result(attempt)
  self.attempts[attempt.number], self.load, self.results[#self.results + 1] =
    nil, self.load - 1, attempt
  self:notify()
  self.progressed:set()
end

local function next_results(self)
  local batch, bytes = core.array {}, 0
  for i, attempt in ipairs(self.results) do
    if i > self.batch_max or bytes > BATCH_BYTES then
      break
    end
    batch[i], bytes =
      attempt.result, bytes + (attempt.result.bytes or #(attempt.result.output or ""))
  end
  return batch
end

-- flush() can have delivered the same results in the meantime.
local function forget_results(self, batch)
  for _, result in ipairs(batch) do
    local attempt = self.results[1]
    if attempt and attempt.result == result then
      table.remove(self.results, 1)
      if attempt.session then
        attempt.session:remove(attempt)
      end
      if result.outcome == "ok" then
        attempt.run.state, attempt.run.outcome, attempt.run.code = "done", "ok", result.code
        self.store.on_notice(attempt.run)
      end
    end
  end
  self.progressed:set()
end

-- A result that exceeds a limit of the node must not hold up the others.
local function reduce(self, batch)
  local result = self.batch_max == 1 and batch[1]
  self.batch_max = math.max(1, self.batch_max // 2)
  if not result then
    return
  end
  if result.result ~= nil then
    result.outcome, result.error = "failed", "the result is too large to store"
  end
  result.result, result.output = nil, result.output and "(output not stored: too_large)"
end

--- Makes one attempt to deliver all results, for a task that is being canceled.
function Runner:flush()
  while self.results[1] and not self.has_ended do
    local batch = next_results(self)
    if
      not self.store:propose("report", { results = batch }, { timeout_ms = Session.REPORT_MS })
    then
      return
    end
    forget_results(self, batch)
  end
end

local function is_settled(self)
  return self.load == 0 and not self.results[1] and not self.void
end

-- The last nodes to shut down have no quorum, so they deliver their results after the next start. Otherwise,
-- a graceful shutdown would look like a crash. The file is private, because it has the output of programs.
local function save(self)
  if is_settled(self) then
    return
  end
  local saved = { void = self.void, results = {} }
  for i, attempt in ipairs(self.results) do
    saved.results[i] = { run = attempt.run, result = attempt.result }
  end
  local _, err = checked_file.write(self.path, core.msgpack.encode(saved))
  if err then
    core.log("warn", "cannot save the results of attempts", { err = tostring(err) })
  end
end

local function load(self)
  local data, err = checked_file.read(self.path)
  if err and err.code ~= "not_found" then
    core.log("warn", "cannot read the saved results of attempts", { err = tostring(err) })
  end
  local saved = data and core.msgpack.decode(data)
  if type(saved) == "table" and type(saved.results) == "table" then
    self.results, self.void, self.has_file = saved.results, saved.void, true
  end
end

-- ---- shutdown ------------------------------------------------------------------------------------

-- Lets the attempts finish for finish_ms, and then stops the rest.
local function shut_down(self)
  local function is_idle()
    return self.load == 0
  end
  self.is_closed = true
  self:notify()
  -- If a lease is lost from now on, the likely cause is that the other nodes have been shut down too.
  for _, session in pairs(self.sessions) do
    if not session:is_lost() then
      session.shutdown = SHUT_DOWN
    end
  end
  self.progressed:wait_until(is_idle, self.queue.options.finish_ms)
  for _, attempt in pairs(self.attempts) do
    attempt:stop(attempt.session:describe_interruption())
  end
  self.progressed:wait_until(is_idle, self.stop_ms + Session.REPORT_MS)
  self.progressed:wait_until(function()
    return is_settled(self)
  end, DELIVER_MS)
  self.has_ended = true
  for _, session in pairs(self.sessions) do
    session.wake:set()
  end
  save(self)
end

-- The time limit of the hook extends that of the node's shutdown, so it must cover every attempt.
local function extend_shutdown(self, stop_ms)
  self.stop_ms = math.max(self.stop_ms, stop_ms)
  local timeout_ms = self.queue.options.finish_ms
    + self.stop_ms
    + Session.REPORT_MS
    + DELIVER_MS
    + SAVE_MS
  if timeout_ms == self.shutdown_ms or self.is_closed then
    return
  end
  self.shutdown_ms = timeout_ms
  core.on("shutdown", function()
    shut_down(self)
  end, { name = self.queue.name, timeout_ms = timeout_ms })
end

-- ---- claims --------------------------------------------------------------------------------------

-- Returns the session for the runs of a class. A new session notifies the runner when it has its lease.
local function find_session(self, class, definition)
  local options, is_exclusive = self.queue.options, class.placement and class.placement.exclusive
  if is_exclusive == nil then
    is_exclusive = definition.exclusive
  end
  local terms = { is_exclusive = is_exclusive, stop_ms = definition.stop_ms or options.stop_ms }
  if is_exclusive then
    terms.lease_ms = definition.lease_ms
  else
    terms.move_after_ms = options.move_after_ms
  end
  local key = core.msgpack.encode(terms)
  if not self.sessions[key] or self.sessions[key].has_ended then
    extend_shutdown(self, terms.stop_ms)
    self.sessions[key] = Session.new(self, terms)
    task.spawn(Session.run, self.sessions[key])
  end
  return self.sessions[key]
end

-- Returns this node's share of the ready runs as a list of { class, definition, session, count }, and the
-- number of classes that it has examined.
local function choose_claims(self, page, free)
  local claims, examined = {}, 0
  while page do
    for _, class in ipairs(page.classes) do
      local definition = self.definitions[class.kind]
      local is_usable = definition and not definition.missing_secret
      local count = is_usable and self.placement:share(class, definition, free) or 0
      if count > 0 and self:accepts(class) then
        local session = find_session(self, class, definition)
        claims[#claims + 1] =
          { class = class, definition = definition, session = session, count = count }
        free = free - count
      end
      examined = examined + 1
      if free == 0 then
        return claims, examined
      end
    end
    page = page.next and self.store:peek("poll", { limit = 2 * BATCH_MAX, after = page.next })
  end
  return claims, examined
end

-- Reacts to the replicated state. Returns the claims to make, and the delay until the next look.
local function poll(self, slots)
  local pause_ms = self.search_ms - core.now_ms()
  local limit = math.max(0, math.min(slots - self.load, self.batch_max)) + SPARE_CLASSES
  local page = self.store:peek("poll", { node = me, limit = pause_ms > 0 and 0 or limit })
  if not page then
    return {}, RESCAN_MS
  end
  if next(page.stops or {}) then
    for _, attempt in pairs(self.attempts) do
      if page.stops[attempt.run.id] == attempt.run.token then
        attempt:stop(STOPPED)
      end
    end
  end
  -- A node that cannot apply the log would not learn what it has claimed.
  local own = page.workers[me]
  if not own or own.version < self.version or self.void then
    return {}
  end
  self.offered = own.slots -- A delayed request of an earlier process can have changed it.
  if pause_ms > 0 then
    return {}, pause_ms
  end
  own.slots, own.load = slots, self.load
  self.placement:begin(page.workers)
  -- Short attempts end during the query, and their slots are refilled together with their results.
  local free = math.min(slots - self.load, self.batch_max)
  if free <= 0 then
    return {}
  end
  local claims, examined = choose_claims(self, page, free)
  if not claims[1] then
    self.search_ms = core.now_ms() + examined // CLASSES_PER_MS
  end
  if examined == 0 then
    return claims
  end
  return claims, self.placement.is_deferring and DEFER_MS or RESCAN_MS
end

local function start_attempts(self, reply, claims)
  local attempts = {}
  for i, run in ipairs(reply.claimed or {}) do
    run.token = reply.version
    attempts[i] = Attempt.new(self, claims[run.wanted], run)
  end
  -- Nothing yields from here on, so a drain or shutdown sees either the open request or its attempts.
  self.version, self.void = reply.version, nil
  for _, attempt in ipairs(attempts) do
    self.attempts[attempt.number], self.load = attempt, self.load + 1
    attempt.session:add(attempt)
  end
end

local function exchange(self, slots, claims, opts)
  local args = { node = me, slots = slots, results = next_results(self), void = self.void }
  if claims[1] then
    args.wanted, args.version, self.void = {}, self.version, self.version
  end
  for i, claim in ipairs(claims) do
    args.wanted[i] =
      { class = claim.class.key, count = claim.count, lease = claim.session.lease.id }
    claim.session.is_claiming = true
  end
  -- A node with a full or hung disk cannot complete a proposal. Without the leader's reply, it would keep the
  -- leases of its finished runs.
  local reply, err = self.store:propose("exchange", args, opts, self.is_remote and not claims[1])
  if not reply then
    self.is_remote = not self.is_remote
    if self.store.is_permanent(err) then
      reduce(self, args.results)
    end
    return nil, err
  end
  if claims[1] then
    self.is_remote = false
  end
  self.offered, self.batch_max = slots, math.min(self.batch_max + 1, BATCH_MAX)
  start_attempts(self, reply, claims)
  -- A lease must outlast an unanswered request, or the runs that it may have claimed would count as lost.
  for _, session in pairs(self.sessions) do
    if session.is_claiming then
      session.wake:set()
    end
    session.is_claiming = false
  end
  forget_results(self, args.results)
  return true
end

local function step(self)
  if not self.queue.kinds.limits then
    return DEFER_MS -- The queue does not exist yet.
  end
  local slots, ready = offered_slots(self), {}
  local claims, wait_ms = {}, nil
  if self.version then
    claims, wait_ms = poll(self, slots)
  end
  for _, claim in ipairs(claims) do
    if claim.session:is_valid() and is_open(self) then
      ready[#ready + 1] = claim
    end
  end
  local has_news = self.results[1] or self.void or self.offered ~= slots
  if ready[1] or has_news then
    assert(exchange(self, slots, ready))
    return self.wake:set()
  end
  if self.has_file and not self.is_closed then
    self.has_file = false
    task.spawn(checked_file.remove, self.path)
  end
  if core.now_ms() < self.starved_ms + STARVED_MS then
    return DEFER_MS
  end
  if self.load > 0 then
    extend_shutdown(self, 0)
  end
  return wait_ms
end

--- Runs until the app stops.
function Runner:run()
  core.on("shutdown", function()
    shut_down(self)
  end, { name = self.queue.name })
  load(self)
  -- The sessions end before any deferred function runs, and must already find the runner closed.
  local _ <close> = setmetatable({}, {
    __close = function()
      self.is_closed = true
    end,
  })
  core.defer(function()
    if self.has_ended or not self.version then
      return
    end
    exchange(self, 0, {}, { timeout_ms = Session.REPORT_MS })
    save(self)
  end)
  self.store:loop(self.wake, step, self)
end

return Runner
