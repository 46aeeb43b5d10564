-- Registers test cases while a file loads, and runs the selected case.
--
-- The mode of a test is "sim" for simulated nodes, or "real" for processes.
local core = require "moonkeeper.core"
local error_text = require "moonkeeper.util.error_text"
local expect = require "moonkeeper.test.expect"

local MODES = { "sim", "real" }
local TIMEOUT_MS = 60000

---@class cases.Group A describe block, or the whole file.
---@field outer cases.Group?
---@field prefix string The start of the names of its tests.
---@field mode t.Mode? The mode that t.requires has selected.
---@field before_each function[]
---@field after_each function[]

---@class cases.Case
---@field name string
---@field line integer?
---@field modes t.Mode[]
---@field seeds integer
---@field timeout_ms integer
---@field fn function? Absent if the test is pending.
---@field group cases.Group

local cases = {}

---@type cases.Case[]
cases.list = {}

local group = { prefix = "", before_each = {}, after_each = {} } -- the innermost open group
local is_collecting = false -- whether the test file is loading
local current_mode -- mode of the current test

-- Runs the main chunk of a test file, which adds its tests to cases.list.
function cases.collect(chunk)
  is_collecting = true
  chunk()
  is_collecting = false
end

-- Returns the mode of the current test, or nil outside a test.
function cases.mode()
  return current_mode
end

-- Error object that skips a test. cases.run catches it.
local Skip = {
  __name = "skipped test",
  __tostring = function(self)
    return self.message
  end,
}

local function skip(message)
  error(setmetatable({ message = message }, Skip), 0)
end

-- This function and check_options raise their errors at level 3, which is the caller of the public
-- function.
local function checked_modes(modes)
  for _, mode in ipairs(modes) do
    if mode ~= "sim" and mode ~= "real" then
      error(('t.it: mode must be "sim" or "real", got %s'):format(tostring(mode)), 3)
    end
  end
  return modes
end

local function is_positive_integer(value)
  return math.type(value) == "integer" and value >= 1
end

local function check_options(opts)
  for key, value in pairs(opts) do
    if key ~= "modes" and key ~= "seeds" and key ~= "timeout_ms" then
      error(
        ("t.it: unknown option %s; expected modes, seeds or timeout_ms"):format(tostring(key)),
        3
      )
    elseif key ~= "modes" and not is_positive_integer(value) then
      error(("t.it: %s must be a positive integer"):format(key), 3)
    end
  end
end

-- Defines a group of tests. Groups can be nested.
function cases.describe(name, fn)
  if type(name) ~= "string" or type(fn) ~= "function" then
    error("t.describe(name, fn): expected a name and a function", 2)
  end
  group = {
    outer = group,
    prefix = group.prefix .. name .. " > ",
    mode = group.mode,
    before_each = {},
    after_each = {},
  }
  fn()
  group = group.outer
end

-- cases.before_each(fn) and cases.after_each(fn) add a hook to the innermost open group.
for _, name in ipairs { "before_each", "after_each" } do
  cases[name] = function(fn)
    if type(fn) ~= "function" then
      error(("t.%s(fn): expected a function"):format(name), 2)
    end
    if current_mode then
      error(("t.%s must be called outside tests"):format(name), 2)
    end
    table.insert(group[name], fn)
  end
end

-- Defines a test. Without fn, the test is pending.
function cases.it(name, fn, opts)
  local is_valid_body = fn == nil or type(fn) == "function"
  if type(name) ~= "string" or not is_valid_body then
    error("t.it(name, fn, opts): expected a name and a function", 2)
  elseif current_mode then
    error("t.it: tests cannot be nested", 2)
  elseif not is_collecting then
    error("run tests with `moonkeeper test FILE`", 2)
  end
  opts = opts or {}
  check_options(opts)
  local modes = checked_modes(opts.modes or MODES)
  if group.mode then
    modes = { group.mode }
  end
  local location = expect.location() or ""
  cases.list[#cases.list + 1] = {
    name = group.prefix .. name,
    line = tonumber(location:match ":(%d+)$"),
    modes = modes,
    seeds = opts.seeds or 1,
    timeout_ms = opts.timeout_ms or TIMEOUT_MS,
    fn = fn,
    group = group,
  }
end

-- Defines a test that does not run yet or, inside a test, skips the rest of it.
function cases.pending(text)
  if current_mode then
    skip(text and "pending: " .. tostring(text) or "pending")
  end
  if type(text) ~= "string" then
    error("t.pending(name, fn): expected a name", 2)
  end
  cases.it(text)
end

-- Restricts the current test to one mode. Outside a test, restricts the rest of the group or file.
function cases.requires(mode)
  checked_modes { mode }
  if not current_mode then
    group.mode = mode
  elseif current_mode ~= mode then
    skip('needs mode "' .. mode .. '"')
  end
end

-- Unlike in the callback of an app, `conflict` and `exists` are failures too.
local function describe_returned_error(fn, err)
  return {
    outcome = "failed",
    where = core.locate(fn),
    message = "the function has returned the error " .. error_text(err),
  }
end

-- Calls a test or a hook. Returns a report unless it passes.
local function call(fn)
  local trace
  local ok, err, returned_err = xpcall(fn, function(raised)
    trace = debug.traceback("", 2)
    return raised
  end, current_mode)
  if ok then
    local has_returned_error = not err and returned_err
    return has_returned_error and describe_returned_error(fn, returned_err) or nil
  end
  if getmetatable(err) == Skip then
    return { outcome = "skipped", message = err.message }
  end
  local report = expect.describe(err, trace)
  report.outcome = "failed"
  return report
end

-- Calls body() between the hooks of one group. After a failure or a skip, only its after_each hooks
-- run.
-- Like call(), body() returns a report unless it passes.
-- Returns the report of the first failure or else of the last skip, or nil.
local function call_between_hooks(block, body)
  local report
  for _, hook in ipairs(block.before_each) do
    report = call(hook)
    if report then
      break
    end
  end
  if not report then
    report = body()
  end
  for _, hook in ipairs(block.after_each) do
    local has_failed = report and report.outcome == "failed"
    local later = call(hook)
    if later and not has_failed then
      report = later
    end
  end
  return report
end

-- Calls body() between the hooks of a group and of those around it.
local function call_within(block, body)
  if not block then
    return body()
  end
  return call_within(block.outer, function()
    return call_between_hooks(block, body)
  end)
end

-- Runs a test case and returns the report for the driver.
function cases.run(case, mode, seed)
  if not case.fn then
    return { outcome = "skipped", message = "pending" }
  end
  current_mode = mode
  math.randomseed(seed)
  local report = call_within(case.group, function()
    return call(case.fn)
  end)
  return report or { outcome = "passed" }
end

return cases
