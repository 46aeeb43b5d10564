-- Queues of runs: every transition of cron, tasks and mk.queue. Installed by the first app that defines a
-- kind. lua/moonkeeper/queue/README.md describes the protocol and the records.
--
--   submit, advance -> queued
--   queued   -> running                  exchange
--   queued   -> canceled, skipped        cancel; a pause or removal of a serial kind
--   running  -> done, failed, canceled   the result of the attempt
--   running  -> queued                   for a retry, or because the attempt never started
--   finished -> queued                   retry
--   queued, finished -> done             the late success of an attempt that was considered lost
--
-- A run has these fields, by state. Versions before 2 can also have set name, is_invalid and loss.
--
--   always      kind, sequence, state, attempt, submitted_ms, failures, earlier, input_bytes, output_bytes;
--               from the submission: key, keep, retries, timeout_ms, placement
--   serial      slot, slot_ms, expires_ms, requested_by
--   attempted   node, token, started_ms; after the result: outcome, error, code, signal, duration_ms, lost
--   unfinished  avoid and is_last, which place the next attempt
--   queued      timer and due_ms, or is_in_lane, or ready_ms
--   running     lease; once it is asked to end: stop, canceled_by
--   finished    outcome, ended_ms, canceled_by, shelf, position, bytes
--
-- Each st.queues[name] has these members:
--
--   version                 log index of the last change, for blocking queries
--   info                    { sequence, limits, pools, hand, app, epoch }: see define() and list_kinds()
--   kinds[name]             policy, counters and failures
--   changes[number]         names of the kinds, in order of their last change
--   runs[id]                the small part of a run, which each transition rewrites
--   inputs[id], outputs[id] { args, argv } and { result, output }, which no transition reads
--   keys[text]              run IDs by kind and idempotency key
--   classes[key]            { kind, placement, avoid, is_last, since_ms, count, rank }: see class_key()
--   ranks[rank]             keys of the classes, by priority and then by the age of their first run
--   ready[key][sequence]    IDs of the runs of a class
--   lanes[kind][sequence]   IDs of the runs that wait for the current run of a serial kind
--   leftovers[key]          names of the removed serial kinds that are still running; see find_leftover()
--   attempts[lease][id]     tokens of the attempts that are lost if that lease ends
--   workers[node]           { version, slots, load, stops, claims }
--   shelves[key]            { pool, count, bytes, limit, rank, last_bytes, last_ms }: finished runs with a
--                           common retention limit, and the size and cluster time of the latest
--   shelf_ranks[rank]       keys of the shelves; see rank_shelf()
--   shelved[key][sequence]  their IDs, in order of completion
--
-- st.timers[key] has the IDs of the delayed runs of all queues; see timer_key(). A queued run is in exactly
-- one of `ready`, `lanes` and st.timers.
--
-- st.history is { bytes, limit }: the size of the finished runs of all queues, and their budget as of the
-- last command. st.retained[name] is the part of each queue that has any.
--
-- st.removals counts the commands that have removed kinds. st.removed[key] is { number, queue, kind, from }
-- for each removed kind that needs no attention, in order of that count; see forget_kind().
--
-- src/auth decides who may send a request. After a release, any edit to this file, even to a comment,
-- requires a new state machine version.

local copy, format, range = mk.copy, string.format, mk.range

local NO_KIND = "(none)"
local NAME_BYTES_MAX, NAMES_MAX, NAMES_BYTES_MAX = 255, 64, 1400
local TIME_MS_MAX, PRIORITY_MAX = 1 << 47, 1000
local EARLIER_MAX, AVOID_MAX, KEPT_MAX = 10, 3, 10000
local REMOVALS_MAX = 50 -- number of later removals after which a removed kind is forgotten
local WALL_CHECK_MS = 60000 -- The wall clock can be stepped while a timer is pending.

-- These keep a request within its instruction limit and a reply within its size limit.
local BATCH_MAX, SKIPS_MAX, SCAN_MAX, PAGE_BYTES = 100, 25, 2000, 256 * 1024
local KIND_COST = 4 -- Updating the records of a kind takes about as long as this number of deletions.

-- From this usage of the state quota, a kind may have only a few small runs queued. The rest of the quota is
-- left to other writes and other kinds.
local FULL_PERCENT, FULL_QUEUED_MAX, SMALL_BYTES = 75, 10, 1024
local ENTRY_BYTES = 128 -- approximate cost of a state entry without its value

-- The finished runs of all queues share a budget, in percent of the quota. It shrinks from the maximum to the
-- minimum as far as is needed to keep the whole state within ROOMY_PERCENT.
local HISTORY_MIN_PERCENT, HISTORY_MAX_PERCENT, ROOMY_PERCENT = 5, 25, 70
local HISTORY_MIN_BYTES = 32 * 1024 -- Even the smallest quota must retain the latest results.
local EVICTION_ORDER = { "common", "own/", "kept/", "failed/" } -- prefixes of the keys of shelves
local AWAITED_MS = 10000 -- time after the end of a run in which its submitter may be about to read it
local YOUNG_KEY_MS = 3600000 -- time after a submission in which its client may repeat it

local STATE_OF = { ok = "done", failed = "failed", timeout = "failed", interrupted = "failed",
  canceled = "canceled", killed = "canceled", skipped = "skipped", missed = "skipped" }
local STATES = { queued = true, running = true, done = true, failed = true, canceled = true, skipped = true }
local TABLES = { "kinds", "changes", "runs", "inputs", "outputs", "keys", "classes", "ranks", "ready",
  "lanes", "attempts", "workers", "shelves", "shelf_ranks", "shelved", "leftovers" }
local GROUPED = { "ready", "lanes", "attempts", "shelved" }

-- A variable number of arguments anywhere in this file would make metering examine every instruction
-- (src/machine/sandbox/cost.h).
local function raise(code, message, a, b, c) error({ code = code, message = format(message, a, b, c) }) end

local function first(t, from, to)
  local step, state, start = range(t, from or math.mininteger, to)
  return step(state, start)
end

-- ---- context -------------------------------------------------------------------------------------

local function require_queue(st, name)
  local q = type(name) == "string" and st.queues[name]
  return q or error({ code = "not_found", reason = "unknown_queue",
    message = format('no app has defined the queue "%s"', tostring(name)) })
end

-- Returns the budget for finished runs in bytes, or nil while a member still runs release 0.5.
local function history_limit(st, meta)
  if not meta.quota_bytes then return nil end
  local percent_bytes = meta.quota_bytes // 100
  local room = st.history.bytes + (ROOMY_PERCENT - meta.quota_percent) * percent_bytes
  return math.max(HISTORY_MIN_BYTES, HISTORY_MIN_PERCENT * percent_bytes,
    math.min(HISTORY_MAX_PERCENT * percent_bytes, room))
end

-- A command changes many runs of few kinds, so it keeps the shared records in a context, which commit()
-- writes once.
local function open(st, name, meta)
  local q, limit = require_queue(st, name), history_limit(st, meta)
  -- Finished runs beyond their budget are about to be deleted, so they do not count as usage.
  local excess_percent = limit and math.max(0, st.history.bytes - limit) * 100 // meta.quota_bytes or 0
  local used_percent = meta.quota_percent - excess_percent
  return { st = st, q = q, name = name, runs = q.runs, info = copy(q.info), meta = meta,
    now_ms = meta.cluster_time_ms, wall_ms = meta.wall_ms, is_full = used_percent >= FULL_PERCENT,
    used_percent = used_percent, history_limit = limit, deletions_left = 2 * BATCH_MAX,
    kinds = {}, classes = {}, workers = {}, shelves = {}, ready = {}, lanes = {}, attempts = {}, shelved = {},
    notices = mk.array {}, skips = 0 }
end

-- Returns a record of `kinds`, `classes`, `workers` or `shelves` for an update, or nil.
local function cached(c, name, key)
  local record = c[name][key]
  if record then return record end
  record = c.q[name][key]
  c[name][key] = record and copy(record)
  return c[name][key]
end

-- Returns a member of one of the GROUPED tables, which exists only while it has elements.
local function group(c, name, key)
  if not c[name][key] then
    local parent = c.q[name]
    if not parent[key] then parent[key] = {} end
    c[name][key] = parent[key]
  end
  return c[name][key]
end

local function next_sequence(c)
  c.info.sequence = c.info.sequence + 1
  return c.info.sequence
end

local function load_run(c, id)
  local run = c.runs[id]
  return run and copy(run)
end

local function kind_of(c, run) return c.kinds[run.kind] or cached(c, "kinds", run.kind) end

local function require_kind(c, name)
  local kind = type(name) == "string" and cached(c, "kinds", name)
  return kind or raise("not_found", 'unknown kind "%s"', tostring(name))
end

local function add_kind(c, name, policy)
  c.kinds[name] = { policy = copy(policy), queued = 0, running = 0, finished = 0, failed = 0, counts = {},
    failing = {}, cursor_version = 0, added_index = policy.overlap and c.meta.index }
  return c.kinds[name]
end

local function worker_of(c, node)
  if not cached(c, "workers", node) then
    c.workers[node] = { version = 0, slots = 0, load = 0, stops = {} }
  end
  return c.workers[node]
end

local function count_outcome(kind, outcome, count)
  kind.counts[outcome] = (kind.counts[outcome] or 0) + count
end

-- Tells the proposer of something that it should log.
local function notify(c, id, run, outcome)
  c.notices[#c.notices + 1] = { id = id, kind = run.kind, slot = run.slot, state = run.state, node = run.node,
    outcome = outcome, attempt = run.attempt, code = run.code, signal = run.signal, error = run.error }
end

-- ---- finished runs -------------------------------------------------------------------------------

-- Returns the key, pool and count limit of the shelf for a run. Failures have their own pool, so that no
-- success displaces them.
local function choose_shelf(c, run)
  local limits, own_limit = c.info.limits, kind_of(c, run).policy.history
  if own_limit then return "own/" .. run.kind, "history", own_limit end
  if run.state == "failed" then return "failed/" .. run.kind, "failed_history", limits.failed_history end
  if run.key or run.keep then return "kept/" .. run.kind, "history", KEPT_MAX end
  return "common", "history", limits.history
end

-- `sign` is 1 if the run is added to its shelf, and -1 if it is removed.
local function account(c, run, sign)
  local shelf = cached(c, "shelves", run.shelf)
  local pool = c.info.pools[shelf.pool]
  if shelf.count == 0 or shelf.count + sign == 0 then pool.shelves = pool.shelves + sign end
  shelf.count, shelf.bytes = shelf.count + sign, shelf.bytes + sign * run.bytes
  pool.bytes = pool.bytes + sign * run.bytes
  local kind = kind_of(c, run)
  kind.finished = kind.finished + sign
  if run.state == "failed" then kind.failed = kind.failed + sign end
end

local function shelve(c, id, run)
  local key, pool, limit = choose_shelf(c, run)
  if not cached(c, "shelves", key) then c.shelves[key] = { pool = pool, count = 0, bytes = 0 } end
  run.shelf, run.position = key, next_sequence(c)
  run.bytes = 2 * ENTRY_BYTES + mk.size(run) + (run.input_bytes or 0) + (run.output_bytes or 0)
  if run.key then run.bytes = run.bytes + ENTRY_BYTES + #run.kind + #run.key end
  local shelf = c.shelves[key]
  shelf.limit, shelf.last_bytes, shelf.last_ms = limit, run.bytes, c.now_ms
  group(c, "shelved", key)[run.position], c.runs[id] = id, run
  account(c, run, 1)
end

local function unshelve(c, run)
  account(c, run, -1)
  group(c, "shelved", run.shelf)[run.position] = nil
  run.shelf, run.position, run.bytes, run.ended_ms = nil, nil, nil, nil
end

-- Deletes a finished run.
local function delete(c, id, run)
  unshelve(c, run)
  c.runs[id] = nil
  if run.input_bytes then c.q.inputs[id] = nil end
  if run.output_bytes then c.q.outputs[id] = nil end
  if run.key then c.q.keys[run.kind .. "\n" .. run.key] = nil end
end

-- Deletes a finished run because of a limit, and records a loss that operators must know of.
local function evict(c, id, run)
  local kind = kind_of(c, run)
  if cached(c, "shelves", run.shelf).pool == "failed_history" then
    kind.evicted, kind.evicted_ms = (kind.evicted or 0) + 1, c.now_ms
    kind.has_lost_all = kind.failed == 1 or nil
  end
  local age_ms = math.max(0, c.wall_ms - run.submitted_ms)
  if run.key and age_ms < YOUNG_KEY_MS then kind.evicted_key = { at_ms = c.now_ms, age_ms = age_ms } end
  delete(c, id, run)
  c.deletions_left = c.deletions_left - 1
end

local function is_pool_full(c, name) return c.info.pools[name].bytes > c.info.limits[name .. "_bytes"] end

-- While a pool is full, the shelves with more than an equal share of it lose all but their latest run.
local function has_excess(c, shelf)
  if shelf.count > shelf.limit then return true end
  if shelf.count < 2 or not is_pool_full(c, shelf.pool) then return false end
  return shelf.bytes * c.info.pools[shelf.pool].shelves > c.info.limits[shelf.pool .. "_bytes"]
end

local function trim_shelf(c, key)
  local shelf = cached(c, "shelves", key)
  for _, id in pairs(group(c, "shelved", key)) do
    if c.deletions_left <= 0 or not has_excess(c, shelf) then break end
    evict(c, id, load_run(c, id))
  end
end

-- A command can delete more runs than it finishes, so any excess shrinks. An idle shelf can also have more
-- than its share, so a hand passes over all shelves in turn.
local function trim(c)
  for key in pairs(c.shelves) do trim_shelf(c, key) end
  for _ = 1, 8 do
    if not is_pool_full(c, "history") and not is_pool_full(c, "failed_history") then return end
    c.info.hand = first(c.q.shelves, (c.info.hand or "") .. "\0")
    if c.info.hand then trim_shelf(c, c.info.hand) end
  end
end

local function record_size(st, name, pools)
  local old, new = st.retained[name] or 0, pools.history.bytes + pools.failed_history.bytes
  if new == old then return end
  st.history.bytes, st.retained[name] = st.history.bytes + new - old, new > 0 and new or nil
end

local function is_over_budget(st) return st.history.bytes > (st.history.limit or math.maxinteger) end

-- Orders the shelves by prefix and then by decreasing size. The size is rounded to one octal digit, so that
-- few commands change the rank.
local function rank_shelf(q, key, shelf)
  local digits = format("%o", shelf.bytes)
  local magnitude = 8 * #digits + tonumber(digits:sub(1, 1))
  local rank = shelf.count > 0 and format("%s%02x%s", key:match "^%l+/?", 255 - magnitude, key)
  if rank == shelf.rank then return end
  if shelf.rank then q.shelf_ranks[shelf.rank] = nil end
  if rank then q.shelf_ranks[rank], shelf.rank = key, rank end
end

-- Evicts c.excess_bytes from the largest shelves with a prefix, but leaves each an equal share of what
-- remains. With `spared_bytes`, about that many bytes of the runs that have just ended stay, and at least one
-- on each shelf. Otherwise, a full budget would hide results from their waiters.
local function shrink_shelves(c, prefix, spared_bytes)
  local function is_done() return c.excess_bytes <= 0 or c.deletions_left <= 0 end
  if is_done() then return end
  local keys, sizes, bytes, evictable_bytes = {}, {}, 0, 0
  for _, key in range(c.q.shelf_ranks, prefix, prefix .. "g") do
    local shelf = c.shelves[key] or c.q.shelves[key]
    local is_awaited = spared_bytes and shelf.last_ms and c.now_ms - shelf.last_ms < AWAITED_MS
    keys[#keys + 1], sizes[key] = key, math.max(0, shelf.bytes - (is_awaited and shelf.last_bytes or 0))
    bytes, evictable_bytes = bytes + shelf.bytes, evictable_bytes + sizes[key]
    if #keys == 3 * BATCH_MAX then break end -- One command cannot empty that many.
  end
  local share = math.max(0, evictable_bytes - c.excess_bytes) // math.max(#keys, 1)
  for _, key in ipairs(keys) do
    local size = sizes[key]
    for _, id in pairs(size > share and group(c, "shelved", key) or {}) do
      if is_done() then return end
      if size <= share then break end
      local run = load_run(c, id)
      if bytes - run.bytes < (spared_bytes or 0) and c.wall_ms - run.ended_ms < AWAITED_MS then break end
      size, bytes, c.excess_bytes = size - run.bytes, bytes - run.bytes, c.excess_bytes - run.bytes
      if not c.kinds[run.kind] then c.deletions_left = c.deletions_left - KIND_COST end
      evict(c, id, run)
    end
  end
end

-- ---- queued runs ---------------------------------------------------------------------------------

-- The ready runs that need the same nodes form a class. Only those of version 1 can have a `label`.
local function class_key(run)
  if not run.placement and not run.avoid then return run.kind .. "\n" end
  local p = run.placement or {}
  return table.concat({ run.kind, table.concat(p.nodes or {}, "\t"), table.concat(p.labels or {}, "\t"),
    p.label or "", tostring(p.exclusive), table.concat(run.avoid or {}, "\t"), run.is_last and "last" }, "\n")
end

local function classes_of(q, kind) return range(q.classes, kind .. "\n", kind .. "\v") end

-- `clock` is "c" for cluster time or "w" for the wall clock.
local function timer_key(c, run, clock, due_ms)
  return format("%s%013x%x/%s", clock, due_ms, run.sequence, c.name)
end

local function make_ready(c, id, run)
  local key = class_key(run)
  if not cached(c, "classes", key) then
    c.classes[key] = copy { kind = run.kind, placement = run.placement, avoid = run.avoid, count = 0 }
    if run.avoid then c.classes[key].is_last, c.classes[key].since_ms = run.is_last, c.now_ms end
  end
  c.classes[key].count = c.classes[key].count + 1
  group(c, "ready", key)[run.sequence] = id
  if run.submitted_ms ~= c.wall_ms then run.ready_ms = c.wall_ms end
end

local function dequeue(c, run)
  local kind = kind_of(c, run)
  kind.queued = kind.queued - 1
  if run.timer then
    c.st.timers[run.timer], kind.delayed = nil, kind.delayed - 1
  elseif run.is_in_lane then
    group(c, "lanes", run.kind)[run.sequence] = nil
  else
    local key = class_key(run)
    local class = cached(c, "classes", key)
    class.count, group(c, "ready", key)[run.sequence] = class.count - 1, nil
  end
  run.timer, run.is_in_lane, run.due_ms, run.ready_ms = nil, nil, nil, nil
end

local finish

-- Queues and stores a run that is in no index. It is delayed if it has a `timer`.
local function enqueue(c, id, run)
  local kind = kind_of(c, run)
  -- This comes first, because only the end of the current run releases the next one in its lane.
  if run.slot and (not kind.current or kind.current.id == id) then
    kind.current = { id = id, expires_ms = run.attempt == 0 and run.expires_ms or nil }
  end
  if kind.skip and run.sequence <= kind.skip.sequence and id ~= kind.skip.except then
    -- Each skipped run makes way for the next one. A timer continues a long series in a later command.
    c.skips, run.timer = c.skips + 1, nil
    if c.skips <= SKIPS_MAX then return finish(c, id, run, "skipped", kind.skip.reason) end
    run.timer = timer_key(c, run, "c", c.now_ms)
  end
  run.state, kind.queued = "queued", kind.queued + 1
  if run.slot and kind.current.id ~= id then
    run.is_in_lane, run.timer, group(c, "lanes", run.kind)[run.sequence] = true, nil, id
  elseif run.timer then
    c.st.timers[run.timer], kind.delayed = id, (kind.delayed or 0) + 1
  else
    make_ready(c, id, run)
  end
  c.runs[id] = run
end

local function requeue(c, id)
  local run = load_run(c, id)
  dequeue(c, run)
  enqueue(c, id, run)
end

-- Ends and stores a run that is in no index.
function finish(c, id, run, outcome, reason)
  local kind = kind_of(c, run)
  run.state, run.outcome, run.ended_ms, run.error = STATE_OF[outcome], outcome, c.wall_ms, reason or run.error
  run.stop, run.avoid, run.is_last, run.due_ms = nil, nil, nil, nil
  count_outcome(kind, outcome, 1)
  kind.last = { outcome = outcome, slot_ms = run.slot_ms, ended_ms = c.wall_ms, reason = reason }
  if run.state == "failed" then
    kind.last_failed = { at_ms = c.now_ms, successes = kind.counts.ok, error = run.error, code = run.code,
      signal = run.signal }
  end
  -- The failure no longer has a retry ahead. An operator who cancels that retry has dealt with the failure.
  if kind.failure and kind.failure.id == id then
    kind.failure.is_retrying = false
    if outcome == "canceled" then kind.failure = nil end
  end
  shelve(c, id, run)
  if not kind.current or kind.current.id ~= id then return end
  kind.current = nil
  local _, next_id = first(group(c, "lanes", run.kind))
  if next_id then requeue(c, next_id) end
end

-- Ends an unfinished run, or asks its node to do so.
local function stop(c, id, run, outcome, reason)
  if run.state == "queued" then
    dequeue(c, run)
    return finish(c, id, run, outcome, reason)
  end
  if not run.canceled_by or outcome == "canceled" then run.stop = { outcome = outcome, reason = reason } end
  worker_of(c, run.node).stops[id], c.runs[id] = run.token, run
  local current = kind_of(c, run).current
  if current then current.is_stopping = true end
end

-- Makes a serial kind skip all runs that have been submitted so far, except for an attempt in progress.
local function skip_submitted(c, kind, reason)
  if not kind.policy.overlap then return end
  kind.skip = { sequence = c.info.sequence, reason = reason }
  if not kind.current then return end
  if not kind.current.node then return requeue(c, kind.current.id) end
  -- The rest of a long lane is skipped when the attempt ends.
  local lane = group(c, "lanes", c.runs[kind.current.id].kind)
  while c.skips < SKIPS_MAX and first(lane) do requeue(c, select(2, first(lane))) end
end

-- A run that has outlasted a pause or removal keeps its retries.
local function spare_running(kind)
  if kind.pause or kind.is_removed or not kind.skip then return end
  kind.skip.except = kind.current and kind.current.node and kind.current.id
end

-- Keeps a kind in st.removed while it is removed, and has neither unfinished runs nor failed tasks.
local function track_removal(c, name, kind)
  local st = c.st
  local is_over = kind.is_removed and kind.queued + kind.running == 0
    and (kind.failed == 0 or kind.policy.overlap)
  if kind.removal and not is_over then
    st.removed[kind.removal], kind.removal = nil, nil
  elseif is_over and not kind.removal then
    kind.removal = format("%012x%s\n%s", st.removals, c.name, name)
    st.removed[kind.removal] = { number = st.removals, queue = c.name, kind = name }
  end
end

-- Keeps a serial kind in `leftovers` from its removal until its attempt has ended or it is added again.
local function track_leftover(c, name, kind)
  local is_leftover = kind.is_removed and kind.policy.overlap and kind.running > 0
  if kind.leftover and not is_leftover then
    c.q.leftovers[kind.leftover], kind.leftover = nil, nil
  elseif is_leftover and not kind.leftover then
    kind.leftover = format("%016x%s", c.meta.index, name)
    c.q.leftovers[kind.leftover] = name
  end
end

-- Returns the name of a leftover that a kind must wait for, or nil. A new serial kind may be a removed one
-- under another name, unless the two have existed together. It has `added_index` until its first success.
local function find_leftover(q, kind)
  if not kind.added_index or kind.is_removed then return nil end
  local _, name = first(q.leftovers, "", format("%016x", kind.added_index + 1))
  return name
end

-- Writes the shared records of a context.
local function save(c)
  local q = c.q
  for key, class in pairs(c.classes) do
    if class.rank and q.ranks[class.rank] == key then q.ranks[class.rank] = nil end
    if class.count > 0 then
      local priority = cached(c, "kinds", class.kind).policy.priority or 0
      class.rank = format("%03x%016x", PRIORITY_MAX - priority, (first(group(c, "ready", key))))
      q.ranks[class.rank] = key
    end
    q.classes[key] = class.count > 0 and class or nil
  end
  for name, kind in pairs(c.kinds) do
    if kind.outage and kind.queued + kind.running + kind.failed == 0 then kind.outage = nil end
    track_removal(c, name, kind)
    track_leftover(c, name, kind)
    c.deletions_left = c.deletions_left - KIND_COST
    if kind.change then q.changes[kind.change] = nil end
    kind.change = next_sequence(c)
    q.changes[kind.change], q.kinds[name] = name, kind
  end
  for key, shelf in pairs(c.shelves) do
    rank_shelf(q, key, shelf)
    q.shelves[key] = shelf.count > 0 and shelf or nil
  end
  for node, worker in pairs(c.workers) do q.workers[node] = worker end
  for _, name in ipairs(GROUPED) do
    for key, members in pairs(c[name]) do
      if not first(members) then q[name][key] = nil end
    end
  end
  q.info, q.version = c.info, c.meta.index
  record_size(c.st, c.name, c.info.pools)
end

-- Evicts runs from the queue that retains the most. The command `wake` continues if that is not enough.
local function enforce_budget(st, meta, deletions_left)
  if deletions_left <= 0 or not is_over_budget(st) then return end
  local name, most = nil, 0
  for queue, bytes in pairs(st.retained) do
    if bytes > most then name, most = queue, bytes end
  end
  local c, slack = open(st, name, meta), st.history.limit // 100
  -- The slack saves the next commands this search. After losing an eighth, the queue may not be the largest.
  c.excess_bytes = math.min(st.history.bytes - st.history.limit + slack, most // 8)
  c.deletions_left = deletions_left
  for _, prefix in ipairs(EVICTION_ORDER) do shrink_shelves(c, prefix, slack) end
  for _, prefix in ipairs(EVICTION_ORDER) do shrink_shelves(c, prefix) end
  save(c)
end

local function commit(c)
  trim(c)
  save(c)
  if c.st.history.limit ~= c.history_limit then c.st.history.limit = c.history_limit end
  enforce_budget(c.st, c.meta, c.deletions_left)
end

-- ---- attempts ------------------------------------------------------------------------------------

-- Stores a run that has `node`, `lease` and `token` as running.
local function occupy(c, id, run)
  local kind, worker = kind_of(c, run), worker_of(c, run.node)
  if kind.running == 0 then kind.busy_ms = c.wall_ms end
  run.state, kind.running, worker.load = "running", kind.running + 1, worker.load + 1
  if run.slot then kind.current = { id = id, slot = run.slot, node = run.node } end
  local streak = kind.failing[run.node]
  if streak then streak.probe_ms = streak.probe_ms or c.now_ms end
  group(c, "attempts", run.lease)[id], c.runs[id] = run.token, run
end

local function vacate(c, id, run)
  local kind, worker = kind_of(c, run), worker_of(c, run.node)
  kind.running, worker.load, worker.stops[id] = kind.running - 1, worker.load - 1, nil
  if kind.current and kind.current.id == id then kind.current = { id = id } end
  if kind.failing[run.node] then kind.failing[run.node].probe_ms = nil end
  group(c, "attempts", run.lease)[id] = nil
  run.lease = nil
end

local function append_bounded(list, element, count_max)
  list[#list + 1] = element
  if #list > count_max then table.remove(list, 1) end
  return list
end

local function begin_attempt(c, id, node, lease)
  local run = load_run(c, id)
  dequeue(c, run)
  if run.token and not c.is_full then
    local previous = { attempt = run.attempt, node = run.node, token = run.token, outcome = run.outcome }
    run.earlier = append_bounded(run.earlier or {}, previous, EARLIER_MAX)
  end
  run.attempt, run.started_ms = run.attempt + 1, c.wall_ms
  run.node, run.lease, run.token = node, lease, c.meta.index
  run.outcome, run.error, run.code, run.signal, run.duration_ms = nil, nil, nil, nil, nil
  occupy(c, id, run)
  return { id = id, kind = run.kind, attempt = run.attempt, slot = run.slot, timeout_ms = run.timeout_ms,
    has_input = run.input_bytes and true, is_kind_new = kind_of(c, run).added_index and true }
end

-- Returns how many more runs of a kind may start.
local function room_of(q, kind)
  local policy = kind.policy
  if kind.pause and not policy.overlap then return 0 end
  if find_leftover(q, kind) then return 0 end
  return (policy.concurrency or math.maxinteger) - kind.running
end

local function store_output(c, id, run, source)
  local output = { result = source.result, output = source.output, is_output_cut = source.is_output_cut }
  if run.output_bytes then c.q.outputs[id], run.output_bytes = nil, nil end
  if output.result == nil and output.output == nil then return end
  if c.used_percent >= 99 and mk.size(output) > SMALL_BYTES then
    output = { output = "(output not stored: quota_exceeded)" }
    run.error = run.error or "cannot store the result and output: the state quota is exhausted"
  end
  c.q.outputs[id], run.output_bytes = output, mk.size(output) + ENTRY_BYTES
end

-- Moves the run's node to the end of the nodes that its retries avoid.
local function avoid_node(run)
  local others = {}
  for _, node in ipairs(run.avoid or {}) do
    if node ~= run.node then others[#others + 1] = node end
  end
  run.avoid = append_bounded(others, run.node, AVOID_MAX)
end

-- Extends a node's streak, which describes its failed attempts in a row; see queue.placement. `runs` counts
-- those whose run had not failed before, and the `successes` are the kind's at the first and last of these.
local function blame_node(c, id, run)
  local kind = kind_of(c, run)
  local successes = kind.counts.ok or 0
  local streak = kind.failing[run.node] or { count = 0, first_ms = c.now_ms, last_successes = successes }
  streak.count, streak.last_ms, streak.id, streak.attempt = streak.count + 1, c.now_ms, id, run.attempt
  streak.longest_ms, kind.failing[run.node] = math.max(streak.longest_ms or 0, run.duration_ms or 0), streak
  if run.avoid then return end
  if not streak.runs then streak.first_successes = successes end
  streak.runs, streak.last_successes = (streak.runs or 0) + 1, successes
end

-- If a node recovers after different runs have failed there, the cause may have been common to all nodes.
-- Only those that have also failed between successes remain suspect.
local function clear_node(kind, node)
  local is_common = (kind.failing[node].runs or 0) >= kind.policy.failing_after
  for other, streak in pairs(is_common and kind.failing or {}) do
    streak.runs = nil
    kind.failing[other] = streak.last_successes > (streak.first_successes or math.huge) and streak or nil
  end
  kind.failing[node] = nil
end

-- Extends a kind's outage, which describes its failed attempts since the last success. It has an `id` while
-- they all belong to one run, and `is_isolated` if the kind has succeeded since that run was submitted.
-- `count` excludes the attempts that have lost their node.
local function count_failure(c, id, run)
  local kind = kind_of(c, run)
  local outage = kind.outage
    or { id = id, first_ms = c.now_ms, is_isolated = (kind.succeeded_ms or 0) > run.submitted_ms }
  if outage.id ~= id then outage.id, outage.is_isolated = nil, nil end
  if kind.failure.outcome ~= "interrupted" then outage.count = (outage.count or 0) + 1 end
  kind.outage, outage.last_ms, kind.failed_attempts = outage, c.now_ms, (kind.failed_attempts or 0) + 1
end

-- Returns the delay until the next attempt of a run whose attempt has not succeeded, or nil if it has none.
local function charge_failure(c, run, result)
  local policy = kind_of(c, run).policy
  local retries = run.retries or policy.retries
  if result.is_planned then
    if policy.requeue or retries > 0 then return 0 end
    return nil
  end
  run.failures = (run.failures or 0) + 1
  if run.failures > retries then return nil end
  run.is_last = run.failures == retries or nil
  local delay_ms = math.min(policy.retry_ms, TIME_MS_MAX)
  if policy.backoff == "constant" then return delay_ms end
  local max_ms, doublings = math.min(policy.retry_max_ms or delay_ms << 10, TIME_MS_MAX), run.failures - 1
  if delay_ms > max_ms >> doublings then delay_ms = max_ms else delay_ms = delay_ms << doublings end
  return delay_ms + c.meta.random(0, delay_ms // 4)
end

-- Takes back the claim of an attempt that has not started.
local function undo_attempt(c, id, run)
  local previous = run.earlier and table.remove(run.earlier) or {}
  run.attempt, run.node, run.token = run.attempt - 1, previous.node, previous.token
  run.outcome, run.started_ms = previous.outcome, nil
  if run.earlier and not run.earlier[1] then run.earlier = nil end
  if run.stop then return finish(c, id, run, run.stop.outcome, run.stop.reason) end
  enqueue(c, id, run)
end

-- Applies the result of the latest attempt to a run that is in no index.
local function conclude(c, id, run, result)
  local kind, outcome = kind_of(c, run), result.outcome
  if result.is_starved then avoid_node(run) end -- Otherwise, two such nodes could take turns forever.
  if outcome == "unstarted" then return undo_attempt(c, id, run) end
  run.code, run.signal, run.error = result.code, result.signal, result.error
  run.duration_ms, kind.duration_ms = result.duration_ms, result.duration_ms or kind.duration_ms
  run.lost = result.lost_lease and true
  local delay_ms
  if outcome == "ok" then
    kind.succeeded_ms, kind.succeeded_on, kind.failure, kind.outage = c.wall_ms, run.node, nil, nil
    kind.success_ms = run.duration_ms
    if kind.added_index and kind.added_index < run.token then kind.added_index = nil end
    if kind.failing[run.node] then clear_node(kind, run.node) end
  elseif run.stop then
    outcome, run.error = run.stop.outcome, run.stop.reason
  else
    if outcome ~= "interrupted" then blame_node(c, id, run) end
    if not result.is_planned then avoid_node(run) end
    delay_ms = charge_failure(c, run, result)
  end
  if outcome ~= "ok" and outcome ~= "canceled" then
    kind.failure = { id = id, outcome = outcome, node = run.node, error = run.error, code = run.code,
      signal = run.signal, is_retrying = true }
    if not result.is_planned then count_failure(c, id, run) end
  end
  if delay_ms then
    -- No retention limit covers queued runs, so they must not grow while the queue is full.
    store_output(c, id, run, c.is_full and {} or result)
    if c.is_full then run.error = nil end
    run.outcome = outcome
    if delay_ms > 0 then
      run.timer, run.due_ms = timer_key(c, run, "c", c.now_ms + delay_ms), c.wall_ms + delay_ms
    end
    enqueue(c, id, run)
  else
    store_output(c, id, run, result)
    finish(c, id, run, outcome)
  end
  if outcome ~= "ok" then notify(c, id, run, outcome) end
end

-- Replaces the loss of a run's latest attempt with its success.
local function correct(c, id, run, result)
  local kind = kind_of(c, run)
  if run.state == "queued" then dequeue(c, run) else unshelve(c, run) end
  if run.state == "failed" then
    count_outcome(kind, "interrupted", -1)
    kind.retracted = (kind.retracted or 0) + 1 -- An exported counter must not decrease.
  end
  local last, failure = kind.last, kind.failure and kind.failure.id ~= id and kind.failure or nil
  run.failures = math.max(0, (run.failures or 0) - 1)
  conclude(c, id, run, result)
  if last and last.slot_ms ~= run.slot_ms then kind.last, kind.failure = last, failure end
end

-- A result can arrive twice, or after its attempt has been considered lost.
local function apply_result(c, result)
  local id, token = result.id, result.token
  local run = load_run(c, id)
  if not run then return end
  if run.token == token and run.state == "running" then
    if result.lost_lease and result.lost_lease ~= run.lease then return end -- Another lease has adopted it.
    vacate(c, id, run)
    conclude(c, id, run, result)
  elseif run.token ~= token then
    if result.outcome == "ok" then notify(c, id, run, "repeated") end
  elseif result.outcome == "ok" then
    if run.outcome ~= "ok" then correct(c, id, run, result) end
  elseif not run.lost and run.outcome ~= "ok" and not result.lost_lease then
    -- The node repeats a result only if it has missed the reply, and with it the notice.
    notify(c, id, run, run.outcome)
  end
end

-- ---- submission ----------------------------------------------------------------------------------

local function is_name(value)
  return type(value) == "string" and #value <= NAME_BYTES_MAX and value:find "^%C+$" ~= nil
end

local function list_of(is_element)
  return function(list)
    if type(list) ~= "table" then return false end
    local count = 0
    for _, element in pairs(list) do
      if not is_element(element) then return false end
      count = count + 1
    end
    return count > 0 and count == #list
  end
end

local function integer_from(min)
  return { format("an integer from %d to %d", min, TIME_MS_MAX), function(value)
    return math.type(value) == "integer" and value >= min and value <= TIME_MS_MAX
  end }
end

local function has_depth(value, depth)
  if type(value) ~= "table" then return false end
  for _, element in pairs(value) do
    if depth == 1 or has_depth(element, depth - 1) then return true end
  end
  return false
end

local NAME = { format("a string of 1 to %d bytes without control characters", NAME_BYTES_MAX), is_name }
local NAMES = { format("a list of strings with at most %d elements and %d bytes", NAMES_MAX, NAMES_BYTES_MAX),
  function(list) -- They become part of a key.
    return mk.size(list) <= NAMES_BYTES_MAX and list_of(is_name)(list) and #list <= NAMES_MAX
  end }
local FLAG = { "a boolean", function(value) return type(value) == "boolean" end }
local FIELDS = {
  queue = NAME, kind = NAME, key = NAME, user = NAME, nodes = NAMES, labels = NAMES,
  keep = FLAG, exclusive = FLAG,
  delay_ms = integer_from(0), at_ms = integer_from(0), retries = integer_from(0),
  timeout_ms = integer_from(1),
  argv = { "a list of strings", list_of(function(value) return type(value) == "string" end) },
  policy = { "a table", function(value) return type(value) == "table" end },
  -- Replies enclose the arguments in further tables.
  args = { "nested at most 16 levels deep", function(value) return not has_depth(value, 17) end },
  packed_args = { "at most 300 KiB", function(text) return type(text) == "string" and #text <= 307200 end },
  json_bytes = integer_from(0), -- These two replace large args; see moonkeeper.job.arguments.
  -- A slot is substituted into commands, so it must be safe in a shell.
  slot = { "a time", function(value) return is_name(value) and value:find "^%w[%w:+_.-]*$" end },
}

-- This function and the next return what is wrong with a submission, or nil.
local function check_field(name, value)
  local rule = FIELDS[name]
  if not rule then return format('unknown field "%s"', tostring(name):sub(1, NAME_BYTES_MAX)) end
  if not rule[2](value) then return format("%s must be %s", name, rule[1]) end
end

local function check_combination(args)
  if args.delay_ms and args.at_ms then return "use either delay_ms or at_ms" end
  if (args.kind or NO_KIND) == NO_KIND and not args.argv then return "task has neither a kind nor argv" end
end

-- Returns a run for a valid submission, and stores its input.
local function new_run(c, id, args)
  local run = { kind = args.kind or NO_KIND, sequence = next_sequence(c), attempt = 0, key = args.key,
    submitted_ms = c.wall_ms, keep = args.keep, retries = args.retries, owner = c.meta.user,
    timeout_ms = args.timeout_ms, slot = args.slot }
  local placement = { nodes = args.nodes, labels = args.labels, exclusive = args.exclusive }
  if mk.size(placement) > 1 then run.placement = copy(placement) end
  if args.args ~= nil or args.packed_args or args.argv then
    local input = { args = args.args, packed_args = args.packed_args, argv = args.argv }
    c.q.inputs[id], run.input_bytes = input, mk.size(input) + ENTRY_BYTES
  end
  if args.key then c.q.keys[run.kind .. "\n" .. args.key] = id end
  if args.at_ms and args.at_ms > c.wall_ms then
    run.timer, run.due_ms = timer_key(c, run, "w", args.at_ms), args.at_ms
  elseif args.delay_ms and args.delay_ms > 0 then
    run.timer, run.due_ms = timer_key(c, run, "c", c.now_ms + args.delay_ms), c.wall_ms + args.delay_ms
  end
  return run
end

local function has_room(c, kind)
  if c.is_full and kind.queued >= FULL_QUEUED_MAX then return false end
  return kind.queued < (kind.policy.max_queued or math.maxinteger)
end

-- Queues a new run, unless it belongs to a serial kind whose `overlap` policy forbids that.
local function admit(c, id, run)
  local kind = kind_of(c, run)
  local overlap, current = kind.policy.overlap, kind.current
  if current and overlap == "kill" then
    local previous = load_run(c, current.id)
    if previous.attempt > 0 then stop(c, current.id, previous, "killed", "the next run was due") end
  end
  if not kind.current or overlap ~= "skip" and has_room(c, kind) then return enqueue(c, id, run) end
  finish(c, id, run, "skipped")
  notify(c, id, run, "skipped")
end

-- A client without a token can only claim a name.
local function user_of(c, args)
  if args.user ~= nil and not is_name(args.user) then raise("invalid", "user must be %s", NAME[1]) end
  return c.meta.user or c.meta.admin or args.user or "a script"
end

local function check_room(c, kind, args)
  local bytes = args.args and mk.size(args.args) or args.json_bytes
  if bytes and bytes > (kind.policy.args_bytes_max or math.maxinteger) then
    raise("too_large", "cannot submit the task: the args of a program must not exceed %d bytes. Pass the "
      .. "name of a file or key instead", kind.policy.args_bytes_max)
  elseif kind.queued >= (kind.policy.max_queued or math.maxinteger) then
    raise("quota_exceeded", "the queue is full: %d tasks of this kind are waiting. Try again later, or raise "
      .. "max_queued", kind.queued)
  elseif not has_room(c, kind) or c.is_full and mk.size(args) > SMALL_BYTES then
    raise("quota_exceeded", "the queue is full: %d%% of the state quota is in use. Try again later, purge "
      .. 'tasks, or run "moonkeeper quota set SIZE"', c.meta.quota_percent)
  end
end

-- FIELDS -> { id, state, is_duplicate }. `policy` defines a kind that its app has not published yet.
local function submit(st, args, meta)
  local defect
  for name, value in pairs(args) do defect = defect or check_field(name, value) end
  defect = defect or check_combination(args)
  if defect then raise("invalid", "cannot submit the task: %s", defect) end
  local c, name = open(st, args.queue, meta), args.kind or NO_KIND
  local id = args.key and c.q.keys[name .. "\n" .. args.key]
  if id then return { id = id, state = c.runs[id].state, is_duplicate = true } end
  if args.policy and not cached(c, "kinds", name) then add_kind(c, name, args.policy) end
  local kind = require_kind(c, name)
  if kind.is_removed and not args.policy then raise("not_found", 'the kind "%s" has been removed', name) end
  local is_serial = kind.policy.overlap ~= nil
  if is_serial ~= (args.slot ~= nil) then
    raise("invalid", 'cannot submit the task: "%s" is %s', name,
      is_serial and "a cron job" or "not a cron job")
  elseif is_serial then
    mk.only(args, "queue kind slot user")
    meta.quota "reserve"
    args.slot = format("%s+%016x", args.slot, meta.index)
    id = name .. "/" .. args.slot
  else
    check_room(c, kind, args)
    -- Only finished runs that are being evicted can fill the quota while the queue is not full.
    if meta.quota_percent >= FULL_PERCENT and not c.is_full then meta.quota "exempt" end
    id = format("%x", meta.index)
  end
  while c.runs[id] do id = id .. "+" end -- A run that version 1 has imported can have any ID.
  local run = new_run(c, id, args)
  if is_serial then run.slot_ms, run.requested_by = c.wall_ms, user_of(c, args) end
  admit(c, id, run)
  commit(c)
  return { id = id, state = run.state }
end

-- Adds the argument parent = { queue, id, token } to a command, which then fails unless that attempt is still
-- running. A delayed request of a cron run could otherwise start a task beside that of the next run.
local function with_parent(handle)
  return function(st, args, meta)
    local parent = args.parent
    if parent then
      local run = require_queue(st, parent.queue).runs[parent.id]
      if not run or run.state ~= "running" or run.token ~= parent.token then
        raise("conflict", "the attempt of %s has ended", parent.id)
      end
      args.parent = nil
    end
    return handle(st, args, meta)
  end
end

-- ---- commands of nodes ---------------------------------------------------------------------------

-- Work must be able to end even if it has exhausted the quota. The growth of these commands is bounded by the
-- number of slots and the retention limits.
local function command(fields, handle)
  return function(st, args, meta)
    mk.only(args, "queue " .. fields)
    meta.quota "exempt"
    local c = open(st, args.queue, meta)
    local reply = handle(c, args) or {}
    commit(c)
    reply.notices = c.notices
    return reply
  end
end

local function redefine(c, name, kind, change)
  local old, new = kind.policy, copy(change.policy)
  if kind.is_removed then
    kind.failure, kind.outage, kind.failing = nil, nil, {}
    kind.is_removed, kind.revivals = nil, (kind.revivals or 0) + 1
    kind.added_index = new.overlap and c.meta.index
    spare_running(kind)
  end
  kind.policy = new
  if old.priority == new.priority then return end
  -- Any further classes get their new rank with their next change.
  for key in classes_of(c.q, name) do
    c.reranked = (c.reranked or 0) + 1
    if c.reranked > 5 * BATCH_MAX then return end
    cached(c, "classes", key)
  end
end

local define_kinds = command("limits kinds app version", function(c, args)
  c.info.limits, c.info.app = copy(args.limits), args.app
  local removals = c.st.removals
  for name, change in pairs(args.kinds) do
    local kind = cached(c, "kinds", name)
    if kind and not change.policy then
      kind.is_removed, c.st.removals = true, removals + 1
      skip_submitted(c, kind, "the job was removed")
    elseif kind then
      redefine(c, name, kind, change)
    elseif change.policy then
      add_kind(c, name, change.policy)
    end
  end
end)

local function drop_if_abandoned(st, name)
  local q = st.queues[name]
  if q.info.app == false and not first(q.kinds) then st.queues[name] = nil end
end

-- { limits, kinds = { [name] = { policy } }, app, version }: a kind without a policy is removed. `app` names
-- the deployed app that runs the queue. It is false once that app is gone, and the queue then ends with its
-- last kind. With a `version`, the command fails if the queue has changed.
local function define(st, args, meta)
  if args.version and args.version ~= require_queue(st, args.queue).version then
    raise("conflict", "the queue %s has changed", args.queue)
  end
  if not st.queues[args.queue] then
    -- Tables that are created empty are stored as one entry per element.
    st.queues[args.queue] = {}
    local q = st.queues[args.queue]
    for _, name in ipairs(TABLES) do q[name] = {} end
    q.info = { sequence = 0, epoch = meta.index,
      pools = { history = { bytes = 0, shelves = 0 }, failed_history = { bytes = 0, shelves = 0 } } }
  end
  local reply = define_kinds(st, args, meta)
  drop_if_abandoned(st, args.queue)
  return reply
end

-- Returns the element of st.removed whose kind is to be forgotten, or nil.
local function find_expired(st)
  local _, removed = first(st.removed)
  return removed and removed.number + REMOVALS_MAX <= st.removals and removed or nil
end

-- Deletes a batch of a removed kind's runs and, after the last of them, its record.
local function forget_kind(st, removed, meta)
  local c, name, left = open(st, removed.queue, meta), removed.kind, 2 * BATCH_MAX
  local kind = cached(c, "kinds", name)
  for _, prefix in ipairs(EVICTION_ORDER) do
    -- The common shelf also has the runs of other kinds, so the next batch resumes at `from`.
    local is_common = prefix == "common"
    local ids = group(c, "shelved", is_common and prefix or prefix .. name)
    for position, id in range(ids, is_common and removed.from or 0) do
      if left == 0 or kind.finished == 0 then break end
      left = left - 1
      if is_common then removed.from = position + 1 end
      if c.runs[id].kind == name then delete(c, id, load_run(c, id)) end
    end
  end
  if kind.finished == 0 then
    st.removed[kind.removal], c.q.changes[kind.change], c.q.kinds[name], c.kinds[name] = nil, nil, nil, nil
    c.info.epoch = meta.index
  end
  save(c)
  drop_if_abandoned(st, c.name)
end

local function report(c, args)
  for _, result in ipairs(args.results) do apply_result(c, result) end
end

local function claim(c, worker, args)
  local claimed, ids = mk.array {}, {}
  for number, wanted in ipairs(args.wanted) do
    local class = cached(c, "classes", wanted.class)
    local count = class and math.min(wanted.count, class.count, room_of(c.q, kind_of(c, class))) or 0
    for _, id in pairs(group(c, "ready", wanted.class)) do
      if count <= 0 then break end
      count = count - 1
      local run = begin_attempt(c, id, args.node, wanted.lease)
      run.wanted, claimed[#claimed + 1], ids[#ids + 1] = number, run, id
    end
  end
  if ids[1] then worker.claims = { version = args.version, token = c.meta.index, ids = ids } end
  return claimed
end

-- { node, slots, results, version, wanted = { { class, count, lease }, ... }, void }
--   -> { version, claimed }
--
-- Records results, and claims runs if `version` is that of the node's last exchange. A delayed or repeated
-- request therefore claims nothing. `void` is the `version` of a request whose reply the node has missed.
local function exchange(c, args)
  local worker, claimed = worker_of(c, args.node), nil
  report(c, args)
  local claims = worker.claims
  if claims and claims.version == args.void then
    for _, id in ipairs(claims.ids) do
      apply_result(c, { id = id, token = claims.token, outcome = "unstarted" })
    end
  end
  if args.wanted and args.version == worker.version then claimed = claim(c, worker, args) end
  worker.version, worker.slots = c.meta.index, args.slots
  return { version = worker.version, claimed = claimed }
end

-- { lease, attempts = { [id] = token } } -> { lost = { [id] = token } }: moves attempts to a newer lease.
local function adopt(c, args)
  local lost = {}
  for id, token in pairs(args.attempts) do
    local run = load_run(c, id)
    if not run or run.state ~= "running" or run.token ~= token then
      lost[id] = token
    elseif run.lease < args.lease then
      group(c, "attempts", run.lease)[id], group(c, "attempts", args.lease)[id] = nil, token
      c.runs[id].lease = args.lease
    end
  end
  return { lost = lost }
end

-- A slot that was marked as missed by a clock that was ahead can still run.
local function is_placeholder(run) return run.outcome == "missed" and not run.expires_ms end

-- Returns the new run, or nil if the slot already has one.
local function add_slot(c, name, slot, follows_queued)
  local id, kind = name .. "/" .. slot.slot, c.kinds[name]
  local old = load_run(c, id)
  if old and not is_placeholder(old) then return nil end
  if old then delete(c, id, old) end
  local run = new_run(c, id, { kind = name, slot = slot.slot })
  run.slot_ms, run.expires_ms = slot.slot_ms, slot.expires_ms
  if slot.action == "skip" then
    finish(c, id, run, "skipped", slot.reason)
  elseif slot.action == "start" and not follows_queued then
    admit(c, id, run)
  elseif slot.action ~= "miss" and has_room(c, kind) then
    enqueue(c, id, run)
  else
    finish(c, id, run, "missed")
    notify(c, id, run, "missed")
  end
  return run
end

local function forget_placeholders(c, name, after)
  local count = 0
  for id, run in range(c.runs, format("%s/%s\0", name, after), name .. "0") do
    count = count + 1
    if count > 2 * BATCH_MAX then return end
    if is_placeholder(run) then delete(c, id, copy(run)) end
  end
end

local function expire_current(c, kind)
  local current = kind.current or {}
  if c.wall_ms <= (current.expires_ms or math.maxinteger) then return end
  local id, run = current.id, load_run(c, current.id)
  stop(c, id, run, "missed")
  notify(c, id, run, "missed")
end

-- mk.QueueAdvance -> { kind }: adds the runs of a serial kind and moves its producer's cursor in one step, so
-- that each slot is submitted once.
local function advance(c, args)
  local kind, previous = require_kind(c, args.kind), nil
  if args.version ~= kind.cursor_version or kind.is_removed then
    raise("conflict", "the cursor of %s has changed", args.kind)
  end
  kind.cursor, kind.cursor_version = args.cursor, c.meta.index
  for outcome, count in pairs(args.omitted or {}) do count_outcome(kind, outcome, count) end
  if args.forget_after then forget_placeholders(c, args.kind, args.forget_after) end
  if args.expire then expire_current(c, kind) end
  for _, slot in ipairs(args.slots or {}) do
    previous = add_slot(c, args.kind, slot, previous and previous.state == "queued") or previous
  end
  return { kind = kind }
end

-- Returns the key and the run ID of the first timer of a clock, and the time until it is due.
local function first_timer(st, clock, now_ms)
  local key, id = first(st.timers, clock, clock .. "g")
  return key, id, key and tonumber(key:sub(2, 14), 16) - now_ms
end

local function wake(st, meta)
  if is_over_budget(st) or find_expired(st) then return 0 end
  if not first(st.timers) then return nil end
  local _, _, cluster_ms = first_timer(st, "c", meta.cluster_time_ms)
  local _, _, wall_ms = first_timer(st, "w", meta.wall_ms)
  if not wall_ms then return cluster_ms end
  return math.min(cluster_ms or wall_ms, wall_ms, WALL_CHECK_MS)
end

-- Releases due runs of one queue for each clock. Returns true if there were any.
local function release(st, meta)
  local has_released = false
  for clock, now_ms in pairs { c = meta.cluster_time_ms, w = meta.wall_ms } do
    local c
    for _ = 1, BATCH_MAX do
      local key, id, left_ms = first_timer(st, clock, now_ms)
      if not key or left_ms > 0 then break end
      local queue = key:match "/(.*)"
      c = c or open(st, queue, meta)
      if c.name ~= queue then break end
      requeue(c, id)
    end
    if c then
      commit(c)
      has_released = true
    end
  end
  return has_released
end

-- Performs only one of its duties, because each can use much of the instruction limit.
local function on_wake(st, _, meta)
  meta.quota "exempt"
  if release(st, meta) then return end
  local removed = find_expired(st)
  if removed then return forget_kind(st, removed, meta) end
  st.history.limit = history_limit(st, meta)
  enforce_budget(st, meta, 2 * BATCH_MAX)
end

-- ---- commands of operators -----------------------------------------------------------------------

-- src/auth makes a submitter name itself as the `owner`, so such a request must not reach other runs.
local function require_run(q, args)
  local run = is_name(args.id) and q.runs[args.id]
  if not run or args.kind ~= nil and run.kind ~= args.kind then
    raise("not_found", "no such task: %s", tostring(args.id))
  elseif args.owner ~= nil and run.owner ~= args.owner then
    raise("denied", 'access to the task %s of another user needs the permission "operate"', args.id)
  end
  return run
end

-- Calls visit(id, run) for the runs that match { kind, state, after }, until it returns true or too many have
-- been examined. Returns the value of `after` for the next page, or nil.
local function scan(q, args, visit)
  local name, state, from, to = args.kind, args.state, "", nil
  if state ~= nil and not STATES[state] then raise("invalid", 'unknown state "%s"', tostring(state)) end
  if name ~= nil then
    local kind = is_name(name) and q.kinds[name] or raise("not_found", 'unknown kind "%s"', tostring(name))
    if kind.policy.overlap then from, to = name .. "/", name .. "0" end
  end
  local count = 0
  for id, run in range(q.runs, args.after and args.after .. "\0" or from, to) do
    count = count + 1
    local is_match = (not name or run.kind == name) and (not state or run.state == state)
    if args.owner ~= nil and run.owner ~= args.owner then is_match = false end
    if is_match and visit(id, run) or count == SCAN_MAX then return id end
  end
end

-- Returns a command that takes { id, kind } and returns the previous { state }, or takes { kind, state,
-- after } and returns { count, next }. act(c, id, run, user) returns false if it does not apply to the run.
local function operation(verb, act)
  return command("id kind state after user owner", function(c, args)
    local user, count = user_of(c, args), 0
    if args.id ~= nil then
      local run = copy(require_run(c.q, args))
      local state = run.state
      local is_repeated = verb == "cancel" and state == "canceled"
        or verb == "retry" and not run.shelf and not run.stop
      if is_repeated then return { count = 0, state = state } end
      local applies, reason = act(c, args.id, run, user)
      if applies == false then
        raise("conflict", "cannot %s %s: %s", verb, args.id, reason or "its state is " .. state)
      end
      return { count = 1, state = state, node = run.node }
    end
    local after = scan(c.q, args, function(id, run)
      if act(c, id, copy(run), user) ~= false then count = count + 1 end
      return count == BATCH_MAX
    end)
    return { count = count, next = after }
  end)
end

-- An outage ends when an operator disposes of the run that has failed last.
local function dismiss(kind, id)
  if kind.failure and kind.failure.id == id then kind.outage = nil end
end

local function cancel(c, id, run, user)
  if run.shelf then return false end
  dismiss(kind_of(c, run), id)
  run.canceled_by = user
  stop(c, id, run, "canceled", "canceled by " .. user)
end

-- Version 1 has set `is_invalid` in imported runs that may lack a field that restricts them.
local function retry(c, id, run)
  if run.slot or run.is_invalid then return false, "submit it again instead" end
  if not run.shelf then return false, run.stop and "it is being canceled; wait until it has stopped" end
  unshelve(c, run)
  run.failures, run.lost, run.canceled_by = nil, nil, nil
  enqueue(c, id, run)
end

local function purge(c, id, run, user)
  if run.state == "running" then return false end
  dismiss(kind_of(c, run), id)
  cancel(c, id, run, user)
  delete(c, id, run)
  if run.attempt > 0 then kind_of(c, run).purge_index = c.meta.index end -- The nodes delete its output.
end

-- { kind, user } -> { changed }. A change invalidates what the producer has decided without knowing of it.
local function pause(c, args)
  local kind = require_kind(c, args.kind)
  if kind.pause then return { changed = false } end
  kind.pause, kind.cursor_version = { user = user_of(c, args), at_ms = c.wall_ms }, c.meta.index
  skip_submitted(c, kind, "the job was paused by " .. kind.pause.user)
  return { changed = true }
end

-- Also gives the nodes on which the kind has failed another chance.
local function resume(c, args)
  local kind = require_kind(c, args.kind)
  kind.failing = {}
  if not kind.pause then return { changed = false } end
  kind.ended_pause = { user = kind.pause.user, version = c.meta.index, until_ms = c.wall_ms }
  kind.pause, kind.outage, kind.cursor_version = nil, nil, c.meta.index
  spare_running(kind)
  return { changed = true }
end

-- ---- queries -------------------------------------------------------------------------------------

local function query(fields, handle)
  return function(st, args, meta)
    mk.only(args, "queue " .. fields)
    return handle(require_queue(st, args.queue), args, meta)
  end
end

local PRIVATE_FIELDS = { "placement", "avoid", "timer", "is_in_lane", "stop", "loss", "shelf",
  "position", "bytes", "input_bytes", "output_bytes", "ready_ms", "keep", "is_last" }

-- Returns an mk.Run.
local function describe_run(q, id, stored)
  local run = copy(stored)
  local parts = { run.placement or {}, run.input_bytes and q.inputs[id] or {},
    run.output_bytes and q.outputs[id] or {} }
  for _, part in ipairs(parts) do
    for name, value in pairs(part) do run[name] = value end
  end
  run.id, run.cancel = id, run.canceled_by and true
  for _, name in ipairs(PRIVATE_FIELDS) do run[name] = nil end
  return run
end

-- { id or key, kind, finished } -> mk.Run. With `finished`, the result is { version = 1 } until the run has
-- finished, so that a blocking query can wait for that.
local function get_run(q, args)
  if is_name(args.key) and is_name(args.kind) then args.id = q.keys[args.kind .. "\n" .. args.key] end
  local run = require_run(q, args)
  if args.finished and not run.shelf then return { version = 1 } end
  return describe_run(q, args.id, run)
end

-- { kind, state, after } -> { runs, next }, in order of ID
local function list_runs(q, args)
  local runs, bytes = mk.array {}, 0
  local after = scan(q, args, function(id, run)
    runs[#runs + 1] = describe_run(q, id, run)
    bytes = bytes + (run.input_bytes or 0) + (run.output_bytes or 0)
    return #runs == 3 * BATCH_MAX or bytes > PAGE_BYTES
  end)
  return { runs = runs, next = after }
end

-- { kind, state, after } -> { ids, next }: like list_runs, but cheap enough to cover a whole queue.
local function list_ids(q, args)
  local ids = mk.array {}
  return { ids = ids, next = scan(q, args, function(id) ids[#ids + 1] = id end) }
end

-- { after } -> { ids, version, next }: the runs that can have output files.
local function list_started(q, args)
  local ids = mk.array {}
  local after = scan(q, args, function(id, run) ids[#ids + 1] = run.attempt > 0 and id or nil end)
  return { ids = ids, version = q.version, next = after }
end

-- Returns the time since which the first run of any of a kind's first few classes has been ready, or nil.
local function oldest_ms(q, name)
  local oldest, count = nil, 0
  for key in classes_of(q, name) do
    local run = q.runs[select(2, first(q.ready[key]))]
    oldest, count = math.min(oldest or math.maxinteger, run.ready_ms or run.submitted_ms), count + 1
    if count == 16 then break end
  end
  return oldest
end

local function get_kind(q, args, meta)
  local kind = is_name(args.kind) and q.kinds[args.kind]
  if not kind then raise("not_found", 'unknown kind "%s"', tostring(args.kind)) end
  return { kind = kind, oldest_ms = oldest_ms(q, args.kind), wall_ms = meta.wall_ms,
    waits_for = find_leftover(q, kind) }
end

-- { after } -> { kinds = { { name, kind, oldest_ms, waits_for }, ... }, limits, full, app, epoch, last,
-- next }: the kinds that have changed since the reply whose `last` was `after`. `epoch` changes when a kind
-- is forgotten.
local function list_kinds(q, args)
  local reply = { kinds = mk.array {}, limits = q.info.limits, last = args.after or 0,
    full = { percent = FULL_PERCENT, queued = FULL_QUEUED_MAX }, app = q.info.app, epoch = q.info.epoch }
  for number, name in range(q.changes, reply.last + 1) do
    if #reply.kinds == BATCH_MAX then
      reply.next = reply.last
      break
    end
    reply.last = number
    reply.kinds[#reply.kinds + 1] = { name = name, kind = q.kinds[name], oldest_ms = oldest_ms(q, name),
      waits_for = find_leftover(q, q.kinds[name]) }
  end
  return reply
end

-- -> { { queue, app }, ... }: the queues of deployed apps.
local function list_owners(st)
  local owners = mk.array {}
  for name, q in pairs(st.queues) do
    if q.info.app then owners[#owners + 1] = { queue = name, app = q.info.app } end
  end
  return owners
end

local function list_offering_nodes(q)
  local nodes = mk.array {}
  for node, worker in pairs(q.workers) do
    if worker.slots > 0 then nodes[#nodes + 1] = node end
  end
  return nodes
end

-- { after, all } -> { kinds, next }: the counts of the kinds of all queues that are paused, have queued runs
-- or, unless they are serial, running or failed ones. `all` includes the other kinds.
local function summarize(st, args, meta)
  local rows, count, after = mk.array {}, 0, args and args.after or { "", "" }
  for queue, q in range(st.queues, after[1]) do
    local workers = list_offering_nodes(q)
    for name, kind in range(q.kinds, queue == after[1] and after[2] .. "\0" or "") do
      local is_serial = kind.policy.overlap ~= nil
      local is_active = kind.queued > 0 or not is_serial and kind.running + kind.failed > 0
      if is_active or kind.pause or args and args.all then
        local since_ms = oldest_ms(q, name)
        rows[#rows + 1] = { queue = queue, kind = name, is_serial = is_serial, pause = kind.pause,
          queued = kind.queued, delayed = kind.delayed or 0, running = kind.running, failed = kind.failed,
          evicted = kind.evicted or 0, oldest_age_ms = since_ms and math.max(0, meta.wall_ms - since_ms),
          is_removed = kind.is_removed, workers = since_ms and workers }
      end
      count = count + 1
      if #rows == BATCH_MAX or count == SCAN_MAX // 4 then return { kinds = rows, next = { queue, name } } end
    end
  end
  return { kinds = rows }
end

-- { node, limit, after } -> { workers, stops, classes, next }: what a node needs in order to choose runs.
-- `all` includes the kinds that have reached their concurrency or wait for a leftover.
local function poll(q, args)
  local reply, count = { workers = {}, classes = mk.array {} }, 0
  for node, worker in pairs(q.workers) do
    local claims = worker.claims
    reply.workers[node] = { version = worker.version, slots = worker.slots, load = worker.load,
      last_claim = claims and claims.token or 0 }
    if node == args.node then reply.stops = worker.stops end
  end
  for rank, key in range(q.ranks, args.after or "") do
    if count == args.limit then
      reply.next = rank
      break
    end
    count = count + 1
    local class = copy(q.classes[key])
    local kind = q.kinds[class.kind]
    class.key, class.startable = key, math.min(class.count, room_of(q, kind))
    class.waits_for = find_leftover(q, kind)
    if first(kind.failing) then
      class.failing, class.succeeded_on, class.successes = kind.failing, kind.succeeded_on, kind.counts.ok
    end
    if class.startable > 0 or args.all and not kind.pause then table.insert(reply.classes, class) end
  end
  return reply
end

local function list_leases(q)
  local leases = mk.array {}
  for lease in pairs(q.attempts) do leases[#leases + 1] = lease end
  return leases
end

-- { lease, after } -> { attempts = { { id, token, kind, node }, ... }, next }
local function list_attempts(q, args)
  local attempts, tokens = mk.array {}, q.attempts[args.lease]
  if not tokens then return { attempts = attempts } end
  for id, token in range(tokens, args.after or "") do
    if #attempts == BATCH_MAX // 2 then return { attempts = attempts, next = id } end
    attempts[#attempts + 1] = { id = id, token = token, kind = q.runs[id].kind, node = q.runs[id].node }
  end
  return { attempts = attempts }
end

local function init_retention(st)
  st.history, st.retained, st.removals, st.removed = { bytes = 0 }, {}, 0, {}
end

local function migrate_retention(st)
  init_retention(st)
  for name, q in pairs(st.queues) do
    record_size(st, name, q.info.pools)
    for kind_name, kind in pairs(q.kinds) do track_removal({ st = st, name = name }, kind_name, kind) end
    q.imported, q.shelf_ranks = nil, {}
    for key, shelf in pairs(q.shelves) do rank_shelf(q, key, shelf) end
    for _, worker in pairs(q.workers) do worker.labels = nil end
  end
end

return {
  name = "mk.jobs",
  version = 4,
  init = function(st)
    st.queues, st.timers = {}, {}
    init_retention(st)
  end,
  migrate = function(st, from)
    if from < 3 then migrate_retention(st) end
    for _, q in pairs(st.queues) do q.leftovers = {} end
  end,
  wake = wake,
  apply = {
    submit = with_parent(submit),
    cancel = operation("cancel", cancel),
    retry = with_parent(operation("retry", retry)),
    purge = operation("purge", purge),
    pause = command("kind user", pause),
    resume = command("kind user", resume),

    define = define,
    exchange = command("node slots results version wanted void", exchange),
    report = command("results", report),
    adopt = command("lease attempts", adopt),
    advance = command("kind version cursor slots omitted forget_after expire", advance),
    wake = on_wake,
  },
  query = {
    summary = summarize,
    kinds = query("after", list_kinds),
    kind = query("kind", get_kind),
    run = query("id key kind finished owner", get_run),
    runs = query("kind state after owner", list_runs),
    ids = query("kind state after", list_ids),

    version = function(st, args) return { version = (st.queues[args.queue] or {}).version or 1 } end,
    owners = list_owners,
    poll = query("node limit after all", poll),
    input = query("id", function(q, args) return q.inputs[args.id] or {} end),
    started = query("after", list_started),
    leases = query("", list_leases),
    attempts = query("lease after", list_attempts),
  },
}
