-- Registers test cases while a file loads, and runs the selected case.
local expect = require "moonkeeper.test.expect"

local MODES = { "sim", "real" }
local TIMEOUT_MS = 60000

local cases = { list = {} }

local groups = {}  -- names of the enclosing describe blocks
local required = {} -- mode set by t.requires, indexed by nesting depth
local running      -- mode of the current test

-- Returns the mode of the current test, or nil outside a test.
function cases.mode() return running end

-- Error object that skips a test. Raised by t.requires and caught by cases.run.
local Skip = { __name = "skipped test", __tostring = function(skip) return skip.message end }

local function checked_modes(modes)
  for _, mode in ipairs(modes) do
    if mode ~= "sim" and mode ~= "real" then
      error(("t.it: mode must be \"sim\" or \"real\", got %s"):format(tostring(mode)), 3)
    end
  end
  return modes
end

local function check_options(opts)
  for key, value in pairs(opts) do
    if key ~= "modes" and key ~= "seeds" and key ~= "timeout_ms" then
      error(("t.it: unknown option %s; expected modes, seeds or timeout_ms"):format(tostring(key)), 3)
    elseif key ~= "modes" and (math.type(value) ~= "integer" or value < 1) then
      error(("t.it: %s must be a positive integer"):format(key), 3)
    end
  end
end

-- Defines a group of tests. Groups can be nested.
function cases.describe(name, fn)
  if type(name) ~= "string" or type(fn) ~= "function" then
    error("t.describe(name, fn): expected a name and a function", 2)
  end
  groups[#groups + 1] = name
  fn()
  required[#groups] = nil
  groups[#groups] = nil
end

function cases.it(name, fn, opts)
  if type(name) ~= "string" or type(fn) ~= "function" then
    error("t.it(name, fn, opts): expected a name and a function", 2)
  elseif running then
    error("t.it: tests cannot be nested", 2)
  elseif not cases.collecting then
    error("run tests with `moonkeeper test FILE`", 2)
  end
  opts = opts or {}
  check_options(opts)
  local modes = checked_modes(opts.modes or MODES)
  for depth = 0, #groups do
    if required[depth] then modes = { required[depth] } end
  end
  groups[#groups + 1] = name
  cases.list[#cases.list + 1] = {
    name = table.concat(groups, " > "),
    line = tonumber((expect.location() or ""):match ":(%d+)$"),
    modes = modes,
    seeds = opts.seeds or 1,
    timeout_ms = opts.timeout_ms or TIMEOUT_MS,
    fn = fn,
  }
  groups[#groups] = nil
end

-- Restricts the current test to one mode. Outside a test, restricts the rest of the group or file.
function cases.requires(mode)
  checked_modes { mode }
  if not running then
    required[#groups] = mode
  elseif running ~= mode then
    error(setmetatable({ message = "needs mode \"" .. mode .. "\"" }, Skip), 0)
  end
end

-- Runs a test case and returns the report for the driver.
function cases.run(case, mode, seed)
  running = mode
  math.randomseed(seed)
  local trace
  local ok, err = xpcall(case.fn, function(raised)
    trace = debug.traceback("", 2)
    return raised
  end, mode)
  if ok then return { outcome = "passed" } end
  if getmetatable(err) == Skip then return { outcome = "skipped", message = err.message } end
  local report = expect.describe(err, trace)
  report.outcome = "failed"
  return report
end

return cases
