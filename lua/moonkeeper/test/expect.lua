-- Test assertions and failure reports. A failure names the line of the test, and never one of the
-- framework.
local core = require "moonkeeper.core"
local diff = require "moonkeeper.test.diff"

-- For error() under pcall in expect.location, this stack level is the caller of expect.location.
local CALLER_LEVEL = 3
local LEVEL_MAX = 100

local expect = {}

local function add_prefix(prefix, message)
  if not prefix then
    return message
  end
  return prefix .. ": " .. message
end

-- A failed assertion, with its message and source location.
local Failure = {
  __name = "test failure",
  __tostring = function(failure)
    return add_prefix(failure.where, failure.message)
  end,
}

-- Returns "FILE:LINE" for the innermost stack frame outside the moonkeeper library.
function expect.location()
  for level = CALLER_LEVEL, LEVEL_MAX do
    -- error() puts the location of the frame at that level before the empty message.
    local _, text = pcall(error, "", level)
    local where = text:match "^(.+:%d+): $"
    if where and not where:match "^moonkeeper/" then
      return where
    end
  end
end

-- Raises an error for incorrect use of the test API, attributed to the calling test.
function expect.usage_error(message)
  local where = expect.location()
  error(add_prefix(where, message), 0)
end

-- Returns a Failure at the current line of the test, without raising it.
function expect.failure(message)
  return setmetatable({ code = "assertion", message = message, where = expect.location() }, Failure)
end

function expect.is_failure(err)
  return getmetatable(err) == Failure
end

-- Raises an assertion failure, prefixed with the caller's optional message.
local function fail(detail, message)
  error(expect.failure(add_prefix(message, detail)), 0)
end
expect.raise = fail

local show = diff.show

function expect.fail(message)
  fail(tostring(message or "failed"))
end

function expect.eq(actual, expected, message)
  local difference = diff.compare(actual, expected)
  if difference then
    fail(difference, message)
  end
end

function expect.ne(actual, unexpected, message)
  if not diff.compare(actual, unexpected) then
    fail("expected a value other than " .. show(actual), message)
  end
end

local function can_compare(a, b)
  local is_ordered = type(a) == "number" or type(a) == "string"
  return is_ordered and type(a) == type(b)
end

-- Returns an assertion that predicate(actual, bound) holds. `relation` describes the predicate.
local function ordering(relation, predicate)
  return function(actual, bound, message)
    if not can_compare(actual, bound) then
      fail(("%s cannot be compared with %s"):format(show(actual), show(bound)), message)
    elseif not predicate(actual, bound) then
      fail(("%s is not %s %s"):format(show(actual), relation, show(bound)), message)
    end
  end
end

expect.gt = ordering("greater than", function(a, b)
  return a > b
end)
expect.ge = ordering("at least", function(a, b)
  return a >= b
end)
expect.lt = ordering("less than", function(a, b)
  return a < b
end)
expect.le = ordering("at most", function(a, b)
  return a <= b
end)

-- Asserts that the value is not nil, false or mk.null, and returns its arguments:
-- local v = t.ok(c:propose(...))
function expect.ok(value, err, ...)
  if not value or value == core.null then
    if err ~= nil then
      fail(tostring(err))
    end
    fail("expected a true value, got " .. show(value))
  end
  return value, err, ...
end

-- Asserts that a call failed with the given code: t.err("not_leader", c:propose(...)).
function expect.err(code, value, err)
  if value ~= nil then
    fail(("expected the error %s, but the call succeeded: %s"):format(code, show(value)))
  end
  local actual = type(err) == "table" and err.code or err
  if actual ~= code then
    fail(("expected the error %s, got %s"):format(code, err == nil and "nothing" or tostring(err)))
  end
end

function expect.match(text, pattern, message)
  if type(text) ~= "string" or not text:find(pattern) then
    fail(("%s does not match %s"):format(show(text), show(pattern)), message)
  end
end

-- Returns the error that fn raises, and fails the test if it raises none.
local function catch(usage, fn, message)
  if type(fn) ~= "function" then
    expect.usage_error(usage .. ": fn must be a function, got " .. type(fn))
  end
  local ok, err = pcall(fn)
  if ok then
    fail("expected an error, but the function returned", message)
  end
  return err
end

-- Asserts that fn raises an error, and returns it. If `expected` is a string, it must equal the
-- text of the error, with or without the leading location. Any other value except nil is compared
-- with the error itself.
function expect.has_error(fn, expected, message)
  local err = catch("has_error(fn, expected)", fn, message)
  if type(expected) == "string" and tostring(err) ~= expected then
    expect.eq(tostring(err):gsub("^.-:%d+: ", ""), expected, message)
  elseif type(expected) ~= "string" and expected ~= nil then
    expect.eq(err, expected, message)
  end
  return err
end

function expect.error_matches(fn, pattern, message)
  local err = catch("error_matches(fn, pattern)", fn, message)
  expect.match(tostring(err), pattern, message)
  return err
end

-- Converts any error value into a report for the driver.
function expect.describe(err, trace)
  local report = { trace = trace }
  if expect.is_failure(err) then
    report.message = err.message
    report.where = err.where
  else
    local is_cancellation = type(err) == "table" and err.code == "canceled"
    local text = is_cancellation and err.message or tostring(err)
    report.where, report.message = text:match "^([^\n]-%.lua:%d+): (.*)$"
    report.message = report.message or text
  end
  return report
end

return expect
