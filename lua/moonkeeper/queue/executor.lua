-- The executor runs the attempts of a queue on this node. Each of its steps sends at most one
-- command, `exchange`, which delivers results and claims ready runs.
--
-- An attempt starts only after the reply to its claim has arrived. If the reply is lost, the next
-- exchange voids the claim, which returns the runs to the queue.
--
-- README.md defines the terms, such as slot, class and starved.
--
-- The executor passes through these states:
--
--   starting   `version` is nil until the first exchange has succeeded.
--   open       It claims runs, unless the node is draining or starved.
--   closed     `is_closed`: the node or the app is stopping, so the executor only delivers results.
--   ended      `has_ended`: a shutdown has stopped waiting, and saves the undelivered results in a
--              file.
--
-- A step reads the ready runs (poll), asks queue.placement how many of each class fall to this node
-- (choose_claims), sends the command (exchange), and passes the claimed runs to their sessions,
-- which start them.
local Attempt = require "moonkeeper.queue.attempt"
local checked_file = require "moonkeeper.work.checked_file"
local budget = require "moonkeeper.api.lease.budget"
local core = require "moonkeeper.core"
local holder = require "moonkeeper.api.lease.holder"
local nodes = require "moonkeeper.api.cluster.nodes"
local output = require "moonkeeper.queue.output"
local Placement = require "moonkeeper.queue.placement"
local Session = require "moonkeeper.queue.session"
local task = require "moonkeeper.api.task"

local BATCH_MAX = 64 -- results or claims in one command
local BATCH_BYTES = 128 * 1024 -- size beyond which a command takes no further results
local PAGE_CLASSES = 2 * BATCH_MAX -- classes in each page of a search, except for the first
-- polling interval during a short wait, such as for another node to claim its share
local DEFER_MS = 100
local RESCAN_MS = 1000 -- polling interval while there are ready runs that this node has not claimed
-- A search that finds nothing is followed by a pause of 1 ms per this many classes.
local CLASSES_PER_MS = 4
local SPARE_CLASSES = 4 -- classes to read in addition to one for each free slot
local STARVED_MS = 2000 -- time for which a node without a process slot claims nothing
local DELIVER_MS = 3000 -- time at a shutdown to deliver the results
local SAVE_MS = 2000 -- time at a shutdown to save the results that could not be delivered

local me = core.info().id
local SHUT_DOWN = { outcome = "interrupted", is_planned = true, error = me .. " was shut down" }
-- The state machine has requested the stop and adds the reason.
local STOPPED = { outcome = "interrupted" }

---@class queue.Claim A request for some runs of a class.
---@field class queue.Class
---@field definition table This node's definition of their kind.
---@field session queue.Session
---@field count integer

---@class queue.Executor
---@field queue queue.Queue
---@field store queue.Store
---@field definitions table<string, table> This node's definitions, by kind.
---@field placement queue.Placement
---@field wake mk.TaskEvent Causes the next step.
---@field progressed mk.TaskEvent Set when an attempt has finished or results have been delivered.
---@field attempts table<integer, queue.Attempt> Attempts without a result, by their `number`.
---@field load integer Number of those attempts.
---@field results queue.Attempt[] Attempts whose results have not been delivered, oldest first.
---@field sessions table<string, queue.Session> Sessions by their encoded terms.
---@field claiming table<queue.Session, true> Sessions whose leases are named in an unanswered claim.
---@field version integer? Version of this node's worker record after its last exchange.
---@field is_quiet boolean? Whether that exchange has left no run to claim.
---@field polled_version integer? The store's `poll_version` at the start of the last successful poll.
---@field unanswered_version integer? The `version` of an unanswered claim, which the next exchange voids.
---@field offered_slots integer? Number of slots in this node's worker record.
---@field batch_max integer Current limit on the results and claims of a command.
---@field prefers_remote boolean? Whether an exchange without claims asks the leader for the reply.
---@field next_search_ms integer Time before which the executor does not search for runs.
---@field starved_ms number Time at which an attempt was last starved.
---@field starved_since_ms integer? Time since which attempts have been starved and no program has started.
---@field stop_ms integer Longest time that an attempt may need to stop.
---@field shutdown_timeout_ms integer? Time limit of the shutdown hook.
---@field path string File for the results that a shutdown could not deliver.
---@field has_file boolean? Whether that file has been loaded and must still be removed.
---@field is_closed boolean?
---@field has_ended boolean?
local Executor = {}
Executor.__index = Executor

function Executor.new(queue)
  return setmetatable({
    queue = queue,
    store = queue.store,
    definitions = queue.kinds.definitions,
    placement = Placement.new(),
    wake = queue.store.work_changed,
    progressed = task.event(),
    attempts = {},
    load = 0,
    results = {},
    sessions = {},
    claiming = {},
    batch_max = BATCH_MAX,
    starved_ms = -math.huge,
    next_search_ms = 0,
    stop_ms = 0,
    path = ("queues/%s.results"):format(core.hex.encode(queue.name)),
  }, Executor)
end

--- Must be called after a local change that can affect which runs this node claims.
function Executor:notify()
  self.next_search_ms = 0
  self.wake:set()
end

--- Returns true once the first exchange has succeeded, which gives this node a worker record.
function Executor:has_started()
  return self.version ~= nil
end

--- Returns true if a result has yet to be delivered, or an unanswered claim has yet to be voided.
function Executor:has_pending_report()
  return self.results[1] ~= nil or self.unanswered_version ~= nil
end

--- Returns true if this node's settings permit the runs of a class, which is { kind, placement }.
function Executor:allows(class)
  local definition = self.definitions[class.kind]
  local options = self.queue.options
  if not definition or definition.missing_secret or options.slots == 0 then
    return false
  end
  return Placement.allows(definition, class.placement, me)
end

-- Returns true if this node takes new runs at all.
---@param self queue.Executor
local function is_open(self)
  if self.is_closed or holder.is_app_stopping() then
    return false
  end
  return nodes.is_synced() and not nodes.is_draining()
end

--- Returns true if the runs of a class may start here once a slot is free.
function Executor:accepts(class)
  return is_open(self) and self:allows(class)
end

--- Records that an attempt has given up waiting for a process.
function Executor:record_starvation()
  self.starved_ms = core.now_ms()
  self.starved_since_ms = self.starved_since_ms or core.now_ms()
end

--- Ends the current period of starvation.
function Executor:end_starvation()
  self.starved_since_ms = nil
end

---@param self queue.Executor
local function is_starved(self)
  return core.now_ms() < self.starved_ms + STARVED_MS
end

---@param self queue.Executor
local function count_offered_slots(self)
  if not is_open(self) or is_starved(self) then
    return 0
  end
  return self.queue.options.slots
end

-- Returns the number of runs that one command may claim. It is negative if the node runs more
-- attempts than it now offers slots.
---@param self queue.Executor
local function count_claimable(self, slots)
  return math.min(slots - self.load, self.batch_max)
end

-- ---- results ------------------------------------------------------------------------------------

--- Frees the slot of a finished attempt, and queues its result for delivery.
function Executor:add_result(attempt)
  self.attempts[attempt.number] = nil
  self.load = self.load - 1
  self.results[#self.results + 1] = attempt
  self:notify()
  self.progressed:set()
end

-- Returns as many of the oldest results as fit in one command.
---@param self queue.Executor
local function collect_results(self)
  local batch = core.array {}
  local bytes = 0
  for i, attempt in ipairs(self.results) do
    if i > self.batch_max or bytes > BATCH_BYTES then
      break
    end
    local result = attempt.result
    batch[i] = result
    if result.bytes then
      bytes = bytes + result.bytes
    elseif result.output then
      bytes = bytes + #result.output
    end
  end
  return batch
end

-- Marks a run as done and passes it on as a notice. The state machine returns no notice for a
-- success.
---@param self queue.Executor
local function announce_success(self, run, result)
  run.state = "done"
  run.outcome = "ok"
  run.code = result.code
  self.store.on_notice(run)
end

-- Removes a delivered batch from `results` and from the sessions, and announces its successes. Some
-- of it may be gone already, because flush() can deliver the same results while an exchange is in
-- progress.
---@param self queue.Executor
local function complete_delivery(self, batch)
  for _, result in ipairs(batch) do
    local attempt = self.results[1]
    if attempt and attempt.result == result then
      table.remove(self.results, 1)
      -- A result that was loaded from the file has no session.
      if attempt.session then
        attempt.session:remove(attempt)
      end
      if result.outcome == "ok" then
        announce_success(self, attempt.run, result)
      end
    end
  end
  self.progressed:set()
end

-- Halves the size of later batches after one has exceeded a limit of the node. If a single result
-- is too large, its data is dropped, so that it does not hold up the others.
---@param self queue.Executor
local function shrink_batch(self, batch)
  if self.batch_max > 1 then
    self.batch_max = self.batch_max // 2
    return
  end
  local result = batch[1]
  if not result then
    return
  end
  if result.result ~= nil then
    result.outcome = "failed"
    result.error = "the result is too large to store"
    result.result = nil
  end
  if result.output then
    result.output = "(output not stored: too_large)"
  end
end

--- Makes one attempt to deliver all results, for a task that is being canceled.
function Executor:flush()
  while self.results[1] and not self.has_ended do
    local batch = collect_results(self)
    local opts = { timeout_ms = Session.REPORT_MS }
    if not self.store:propose("report", { results = batch }, opts) then
      return
    end
    complete_delivery(self, batch)
  end
end

-- Returns true if no attempt is running and the cluster has nothing more to learn from this node.
---@param self queue.Executor
local function is_settled(self)
  return self.load == 0 and not self:has_pending_report()
end

-- Writes the undelivered results to a file. The last nodes to shut down have no quorum, so they
-- deliver their results after the next start. Otherwise, a graceful shutdown would look like a
-- crash. The file is private, because it has the output of programs.
---@param self queue.Executor
local function save_results(self)
  if is_settled(self) then
    return
  end
  local saved = { void = self.unanswered_version, results = {} }
  for i, attempt in ipairs(self.results) do
    saved.results[i] = { run = attempt.run, result = attempt.result }
  end
  local _, err = checked_file.write(self.path, core.msgpack.encode(saved))
  if err then
    core.log("warn", "cannot save the results of attempts", { err = tostring(err) })
  end
end

---@param self queue.Executor
local function load_results(self)
  local data, err = checked_file.read(self.path)
  if err and err.code ~= "not_found" then
    core.log("warn", "cannot read the saved results of attempts", { err = tostring(err) })
  end
  local saved = data and core.msgpack.decode(data)
  if type(saved) == "table" and type(saved.results) == "table" then
    self.results = saved.results
    self.unanswered_version = saved.void
    self.has_file = true
  end
end

-- ---- shutdown -----------------------------------------------------------------------------------

-- Lets the attempts finish for finish_ms, and stops the rest. Then waits for the delivery of their
-- results, and saves the remaining results and the output.
---@param self queue.Executor
local function shut_down(self)
  local function is_idle()
    return self.load == 0
  end
  self.is_closed = true
  self:notify()
  -- If a lease is lost from now on, the likely cause is that the other nodes have been shut down
  -- too.
  for _, session in pairs(self.sessions) do
    session:begin_shutdown(SHUT_DOWN)
  end
  self.progressed:wait_until(is_idle, self.queue.options.finish_ms)
  for _, attempt in pairs(self.attempts) do
    attempt:stop(attempt.session:describe_interruption(attempt))
  end
  self.progressed:wait_until(is_idle, self.stop_ms + Session.REPORT_MS)
  self.progressed:wait_until(function()
    return is_settled(self)
  end, DELIVER_MS)
  self.has_ended = true -- Each session ends as soon as it sees this.
  for _, session in pairs(self.sessions) do
    session.wake:set()
  end
  save_results(self)
  self.queue.output:flush()
end

-- Registers the shutdown hook again if it needs another time limit. The node waits for the hook
-- only up to that limit, which must therefore cover all steps of shut_down() for the attempt that
-- is slowest to stop.
---@param self queue.Executor
local function update_shutdown_hook(self)
  local timeout_ms = self.queue.options.finish_ms
    + self.stop_ms
    + Session.REPORT_MS
    + DELIVER_MS
    + SAVE_MS
    + output.FLUSH_MS
  if timeout_ms == self.shutdown_timeout_ms or self.is_closed then
    return
  end
  self.shutdown_timeout_ms = timeout_ms
  core.on("shutdown", function()
    shut_down(self)
  end, { name = self.queue.name, timeout_ms = timeout_ms })
end

-- ---- claims -------------------------------------------------------------------------------------

local function is_exclusive(class, definition)
  if definition.cleanup then
    -- A cleanup command runs before its lease ends, so the program must have stopped by then.
    return true
  end
  if class.placement and class.placement.exclusive ~= nil then
    return class.placement.exclusive -- The submission overrides the kind.
  end
  if definition.exclusive ~= nil then
    return definition.exclusive
  end
  -- Otherwise, an attempt is exclusive if the cluster would replace it after its loss: by a retry,
  -- or by the next run that waits for its place. Any other can outlast a loss of the quorum.
  local has_retries = class.has_retries
  if has_retries == nil then
    has_retries = definition.retries > 0
  end
  return has_retries or definition.concurrency == 1
end

-- Returns the terms of the lease that the runs of a class need.
---@return queue.Terms
local function derive_terms(class, definition, options)
  local terms = {
    is_exclusive = is_exclusive(class, definition),
    stop_ms = definition.stop_ms or options.stop_ms,
    cleanup_ms = definition.cleanup and definition.cleanup_timeout_ms,
  }
  if terms.is_exclusive then
    terms.lease_ms = definition.lease_ms
    terms.stall_tolerance_ms = definition.stall_tolerance_ms
  elseif definition.stall_tolerance_ms then
    terms.move_after_ms = budget.outage_ms(definition.stall_tolerance_ms)
  else
    terms.move_after_ms = options.move_after_ms
  end
  return terms
end

-- Returns the session for the runs of a class, and starts one if necessary. A new session notifies
-- the executor when it has its lease.
---@param self queue.Executor
local function ensure_session(self, class, definition)
  local terms = derive_terms(class, definition, self.queue.options)
  local key = core.msgpack.encode(terms)
  local previous = self.sessions[key]
  if previous then
    if not previous.has_ended then
      return previous
    end
    self.claiming[previous] = nil
  end
  self.stop_ms = math.max(self.stop_ms, terms.stop_ms + (terms.cleanup_ms or 0))
  update_shutdown_hook(self)
  local session = Session.new(self, terms)
  self.sessions[key] = session
  task.spawn(Session.run, session)
  return session
end

-- Returns this node's share of the ready runs as a list of queue.Claim for at most `free` runs, and
-- the number of classes that it has examined.
---@param self queue.Executor
local function choose_claims(self, page, free)
  local claims = {}
  local examined = 0
  while page do
    for _, class in ipairs(page.classes) do
      local definition = self.definitions[class.kind]
      local count = 0
      if definition and not definition.missing_secret then
        count = self.placement:share(class, definition, free)
      end
      if count > 0 and self:accepts(class) then
        local session = ensure_session(self, class, definition)
        claims[#claims + 1] =
          { class = class, definition = definition, session = session, count = count }
        free = free - count
      end
      examined = examined + 1
      if free == 0 then
        return claims, examined
      end
    end
    if not page.next then
      break
    end
    page = self.store:peek("poll", { limit = PAGE_CLASSES, after = page.next })
  end
  return claims, examined
end

-- Stops the attempts that the state machine has asked to end. `stops` has their tokens by run ID.
---@param self queue.Executor
local function stop_attempts(self, stops)
  for _, attempt in pairs(self.attempts) do
    if stops[attempt.run.id] == attempt.run.token then
      attempt:stop(STOPPED)
    end
  end
end

-- Distributes the runs of a poll over the workers. Returns the same values as poll().
---@param self queue.Executor
local function search(self, page, slots)
  -- This node's worker record dates from its last exchange, so the present values replace it.
  local own = page.workers[me]
  own.slots = slots
  own.load = self.load
  self.placement:begin(page.workers)
  -- Attempts may have ended during the query. The free slots are counted again, so that the command
  -- that delivers their results also refills their slots.
  local free = count_claimable(self, slots)
  if free <= 0 then
    return {}
  end
  local claims, examined = choose_claims(self, page, free)
  if not claims[1] then
    self.next_search_ms = core.now_ms() + examined // CLASSES_PER_MS
  end
  if examined == 0 then
    return claims -- No run is ready.
  end
  return claims, self.placement.is_deferring and DEFER_MS or RESCAN_MS
end

-- Reads this node's copy of the queue, and stops the attempts that it asks to end. Returns the
-- claims to make and, if the queue must be read again even without a change, the delay until then.
---@param self queue.Executor
local function poll(self, slots)
  local pause_ms = self.next_search_ms - core.now_ms()
  -- The number of classes to read. During a pause of the search, it is 0, but requests to stop
  -- attempts are still read.
  local limit = 0
  if pause_ms <= 0 then
    limit = math.max(0, count_claimable(self, slots)) + SPARE_CLASSES
  end
  local poll_version = self.store.poll_version
  local page = self.store:peek("poll", { node = me, limit = limit })
  if not page then
    return {}, RESCAN_MS
  end
  self.polled_version = poll_version
  if poll_version > self.version then
    self.is_quiet = false
  end
  if page.stops and next(page.stops) then
    stop_attempts(self, page.stops)
  end
  -- The node claims nothing until its last exchange is answered and visible in its own copy of the
  -- state. It may be unable to apply the log, and would then not learn what it has claimed.
  local own = page.workers[me]
  if not own or own.version < self.version or self.unanswered_version then
    return {}
  end
  self.offered_slots = own.slots -- A delayed request of an earlier process can have changed it.
  if pause_ms > 0 then
    return {}, pause_ms
  end
  return search(self, page, slots)
end

-- Records that an exchange has been answered, and passes the runs that it has claimed to their
-- sessions.
---@param self queue.Executor
local function accept_reply(self, reply, claims)
  local attempts = {}
  for i, run in ipairs(reply.claimed or {}) do
    run.token = reply.version
    -- `wanted` is the position of the claim.
    attempts[i] = Attempt.new(self, claims[run.wanted], run)
  end
  -- Nothing yields from here on, so a drain or shutdown sees either the open request or its
  -- attempts.
  self.version = reply.version
  self.is_quiet = reply.is_quiet
  self.unanswered_version = nil
  for _, attempt in ipairs(attempts) do
    self.attempts[attempt.number] = attempt
    self.load = self.load + 1
    attempt.session:add(attempt)
  end
end

-- Records that the claims await a reply. Returns them as the argument `wanted` of an exchange.
---@param self queue.Executor
local function open_claims(self, claims)
  local wanted = {}
  self.unanswered_version = self.version
  for i, claim in ipairs(claims) do
    wanted[i] = { class = claim.class.key, count = claim.count, lease = claim.session.lease.id }
    self.claiming[claim.session] = true
  end
  return wanted
end

-- Empties `claiming`, and wakes its sessions so that the idle ones can end.
---@param self queue.Executor
local function release_claiming_sessions(self)
  for _, session in pairs(self.sessions) do
    if self.claiming[session] then
      session.wake:set()
      self.claiming[session] = nil
    end
  end
end

-- Publishes the number of slots, delivers a batch of results, and starts the runs that the claims
-- obtain. Returns true, or nil and an error.
---@param self queue.Executor
local function exchange(self, slots, claims, opts)
  local args =
    { node = me, slots = slots, results = collect_results(self), void = self.unanswered_version }
  local has_claims = claims[1] ~= nil
  if has_claims then
    args.version = self.version
    args.wanted = open_claims(self, claims)
  end
  -- A node normally gets the reply by applying its own command. With a full or hung disk it cannot,
  -- so it would keep the leases of its finished runs forever. After each failure, the executor
  -- therefore switches between that way and asking the leader for the reply. A claim always takes
  -- the normal way, so its success shows that this way works again.
  local is_remote = self.prefers_remote and not has_claims
  local reply, err = self.store:propose("exchange", args, opts, is_remote)
  if not reply then
    self.prefers_remote = not self.prefers_remote
    if self.store.is_permanent(err) then
      shrink_batch(self, args.results)
    end
    return nil, err
  end
  if has_claims then
    self.prefers_remote = false
  end
  self.offered_slots = slots
  self.batch_max = math.min(self.batch_max + 1, BATCH_MAX) -- Gradually undoes shrink_batch().
  accept_reply(self, reply, claims)
  -- The sessions may end only now. If a lease ended before the reply, its claimed runs would count
  -- as lost.
  release_claiming_sessions(self)
  complete_delivery(self, args.results)
  return true
end

-- Returns the claims that can be sent now. A new session has no lease yet, and the executor may
-- have closed while poll() was waiting.
---@param self queue.Executor
local function select_valid_claims(self, claims)
  local valid = {}
  for _, claim in ipairs(claims) do
    if claim.session:is_valid() and is_open(self) then
      valid[#valid + 1] = claim
    end
  end
  return valid
end

-- Sends an exchange if there is anything to claim or report. Returns the delay until the next step,
-- if any.
---@param self queue.Executor
local function step(self)
  if not self.queue.kinds.limits then
    return DEFER_MS -- The queue does not exist yet.
  end
  local slots = count_offered_slots(self)
  local claims = {}
  local wait_ms
  local is_still_quiet = self.is_quiet and self.store.poll_version == self.polled_version
  if self:has_started() and not is_still_quiet then
    claims, wait_ms = poll(self, slots)
  end
  claims = select_valid_claims(self, claims)
  local has_news = self:has_pending_report() or self.offered_slots ~= slots
  if claims[1] or has_news then
    assert(exchange(self, slots, claims))
    self.wake:set() -- There may be more to deliver or claim than one command holds.
    return nil
  end
  -- All results have been delivered, including those from the file.
  if self.has_file and not self.is_closed then
    self.has_file = false
    task.spawn(checked_file.remove, self.path)
  end
  if is_starved(self) then
    return DEFER_MS -- No event marks the end of STARVED_MS.
  end
  if self.load > 0 then
    update_shutdown_hook(self) -- The option finish_ms may have changed.
  end
  return wait_ms
end

--- Runs until the app stops.
function Executor:run()
  -- update_shutdown_hook() replaces this hook once the first session shows which time limit it
  -- needs.
  core.on("shutdown", function()
    shut_down(self)
  end, { name = self.queue.name })
  load_results(self)
  -- When this task is canceled, the sessions end before any deferred function runs. They must
  -- already find the executor closed, so a to-be-closed variable closes it.
  local _ <close> = setmetatable({}, {
    __close = function()
      self.is_closed = true
    end,
  })
  -- If only the app stops, a last exchange withdraws this node's slots.
  core.defer(function()
    if self.has_ended or not self:has_started() then
      return
    end
    -- Offer no slots and make no claims.
    exchange(self, 0, {}, { timeout_ms = Session.REPORT_MS })
    save_results(self)
    self.queue.output:flush()
  end)
  self.store:loop(self.wake, step, self)
end

return Executor
