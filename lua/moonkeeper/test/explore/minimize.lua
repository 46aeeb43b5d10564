-- Reduces a failing schedule until no simpler one that it tries causes the same failure.
local KINDS = require "moonkeeper.test.fault_kinds"
local schedule = require "moonkeeper.test.explore.schedule"

local BATCH_RUNS, RUNS_MAX = 8, 160

-- Adds a list of faults. Without an earlier fault, the same action can have a lower number, so this also
-- adds variants with lower numbers for the faults from position `first` on.
local function add_renumbered(candidates, faults, first)
  table.insert(candidates, faults)
  for _, by in ipairs { math.maxinteger, 1, 2 } do
    local variant = table.move(faults, 1, #faults, 1, {})
    for i = first, #faults do
      local nth = (faults[i].nth or 1) - by
      variant[i] = schedule.change(faults[i], { nth = nth > 1 and nth })
    end
    table.insert(candidates, variant)
  end
end

local function list_simplifications(fault)
  return {
    { heal_at = false },
    { delay_ms = fault.call == nil and fault.delay_ms }, -- A fault without an action needs its delay.
    { target = false },
    { fault = KINDS[fault.fault].is_outage and "crash" or nil },
    { nth = false },
    { point = fault.point == "effect" and "after" or nil },
    { for_ms = false },
    { for_ms = fault.for_ms and (fault.for_ms + 999) // 1000 * 1000 },
  }
end

-- Returns the schedules that are simpler than the given one, with the shortest first.
local function list_candidates(faults)
  local candidates = {}
  for i = #faults > 1 and #faults or 0, 1, -1 do
    add_renumbered(candidates, { faults[i] }, 1)
  end
  for i = #faults > 2 and #faults or 0, 1, -1 do
    local others = table.move(faults, 1, #faults, 1, {})
    table.remove(others, i)
    add_renumbered(candidates, others, i)
  end
  for i, fault in ipairs(faults) do
    for _, changes in ipairs(list_simplifications(fault)) do
      local variant = table.move(faults, 1, #faults, 1, {})
      variant[i] = schedule.change(fault, changes)
      table.insert(candidates, variant)
    end
  end
  return candidates
end

--- Returns the simplest failing run that was found.
---@param failed table A run with `seed` and `faults`.
---@param execute fun(runs: table[]) Executes runs, and adds the results to them.
---@param has_same_failure fun(run: table): boolean
return function(failed, execute, has_same_failure)
  local tried, count = { [schedule.format(failed.faults)] = true }, 0

  local function find_simpler()
    local candidates, position = list_candidates(failed.faults), 1
    while candidates[position] and count < RUNS_MAX do
      local batch = {}
      while candidates[position] and #batch < BATCH_RUNS do
        local faults = candidates[position]
        local text = schedule.format(faults)
        if not tried[text] then
          table.insert(batch, { seed = failed.seed, faults = faults })
        end
        tried[text], position = true, position + 1
      end
      execute(batch)
      count = count + #batch
      for i, run in ipairs(batch) do
        if has_same_failure(run) then
          -- A later schedule of this batch may be the next step, and must then be tried again.
          for later = i + 1, #batch do
            if has_same_failure(batch[later]) then
              tried[schedule.format(batch[later].faults)] = nil
            end
          end
          return run
        end
      end
    end
  end

  for simpler in find_simpler do
    failed = simpler
  end
  return failed
end
