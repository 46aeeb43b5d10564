-- Reduces a failing schedule until none of its simpler variants causes the same failure.
--
-- A schedule is a list of faults, and a run is one execution of the test with it. Each step tries
-- simpler variants of the schedule, and continues with the first that still fails. For example, the
-- fault
--
--   { fault = "pause", at = "pay.lua:8", call = "POST", point = "after", nth = 3, for_ms = 1234 }
--
-- pauses a node for 1234 ms after the third POST from that line has returned. Its variants crash
-- the node instead, hit the first POST, or last for the default time or for 2000 ms.
local KINDS = require "moonkeeper.test.fault_kinds"
local schedule = require "moonkeeper.test.explore.schedule"

local BATCH_RUNS = 8
local RUNS_MAX = 160
local REMOVE <const> = false -- makes schedule.change remove a field

-- The amounts by which add_renumbered lowers `nth`. The first one leads to the first occurrence.
local NTH_REDUCTIONS = { math.maxinteger, 1, 2 }

local function copy_list(list)
  return table.move(list, 1, #list, 1, {})
end

-- Adds a schedule from which faults were removed. A removed fault may have caused retries, without
-- which the same action has a lower `nth`. This therefore also adds variants with a lower `nth` for
-- the faults from position `first` on, which followed a removed one.
local function add_renumbered(candidates, faults, first)
  table.insert(candidates, faults)
  for _, reduction in ipairs(NTH_REDUCTIONS) do
    local variant = copy_list(faults)
    for i = first, #faults do
      local nth = (faults[i].nth or 1) - reduction
      if nth <= 1 then
        nth = REMOVE -- The default is 1.
      end
      variant[i] = schedule.change(faults[i], { nth = nth })
    end
    table.insert(candidates, variant)
  end
end

local function round_up_to_seconds(ms)
  return (ms + 999) // 1000 * 1000
end

local function permits_crash(interval)
  for _, name in ipairs(interval and interval.faults or {}) do
    if name == "crash" then
      return true
    end
  end
  return false
end

-- Returns arguments for schedule.change. A change without an effect yields a schedule that was
-- tried before.
local function list_simplifications(fault, intervals)
  local changes = {}
  table.insert(changes, { heal_at = REMOVE }) -- End after for_ms, and not at an action.
  if fault.call then -- A fault without an action needs its delay.
    table.insert(changes, { delay_ms = REMOVE })
  end
  table.insert(changes, { target = REMOVE }) -- Hit the node that makes the call.
  if KINDS[fault.fault].is_outage and permits_crash(intervals[fault.interval or 1]) then
    table.insert(changes, { fault = "crash" })
  end
  table.insert(changes, { nth = REMOVE })
  if fault.point == "effect" then
    table.insert(changes, { point = "after" })
  end
  if fault.for_ms then
    table.insert(changes, { for_ms = REMOVE })
    table.insert(changes, { for_ms = round_up_to_seconds(fault.for_ms) })
  end
  return changes
end

-- Returns the schedules that are simpler than the given one, with the shortest first: each fault
-- alone, all faults but one, and all faults with one of them simplified.
local function list_candidates(faults, intervals)
  local candidates = {}
  if #faults > 1 then
    for i = #faults, 1, -1 do
      add_renumbered(candidates, { faults[i] }, 1)
    end
  end
  if #faults > 2 then
    for i = #faults, 1, -1 do
      local others = copy_list(faults)
      table.remove(others, i)
      add_renumbered(candidates, others, i)
    end
  end
  for i, fault in ipairs(faults) do
    for _, changes in ipairs(list_simplifications(fault, intervals)) do
      local variant = copy_list(faults)
      variant[i] = schedule.change(fault, changes)
      table.insert(candidates, variant)
    end
  end
  return candidates
end

-- Returns the first run of a batch that has the failure. The schedule of a later such run may come
-- up again as a variant of that one, and must not be skipped then, so it is removed from the set
-- `tried`.
local function find_first_failure(batch, tried, has_same_failure)
  local first
  for _, run in ipairs(batch) do
    if has_same_failure(run) then
      if first then
        tried[schedule.format(run.faults)] = nil
      else
        first = run
      end
    end
  end
  return first
end

--- Returns the simplest failing run that was found.
---@param failed table A run with `seed` and `faults`.
---@param intervals explore.Interval[] They have the faults that the test permits.
---@param execute fun(runs: table[]) Executes runs, and adds the results to them.
---@param has_same_failure fun(run: table): boolean
return function(failed, intervals, execute, has_same_failure)
  local tried = { [schedule.format(failed.faults)] = true }
  local runs_count = 0

  -- Returns a run of a variant of `failed` that has the same failure, or nil.
  local function find_simpler()
    local candidates = list_candidates(failed.faults, intervals)
    local position = 1
    while candidates[position] and runs_count < RUNS_MAX do
      local batch = {}
      while candidates[position] and #batch < BATCH_RUNS do
        local faults = candidates[position]
        local text = schedule.format(faults)
        if not tried[text] then
          table.insert(batch, { seed = failed.seed, faults = faults })
        end
        tried[text] = true
        position = position + 1
      end
      execute(batch)
      runs_count = runs_count + #batch
      local simpler = find_first_failure(batch, tried, has_same_failure)
      if simpler then
        return simpler
      end
    end
  end

  while true do
    local simpler = find_simpler()
    if not simpler then
      return failed
    end
    failed = simpler
  end
end
