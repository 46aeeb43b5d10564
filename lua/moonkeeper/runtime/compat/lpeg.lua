-- LPeg 1.0 in Lua. A match can take exponential time, and the C library could not be preempted
-- during it.
--
-- A match has two phases. First, the patterns call each other and build a chain of captures.
-- Captures are immutable, so backtracking has nothing to undo. If the match succeeds, the captures
-- are then evaluated to values. The names of the functions and operators follow LPeg's manual.
--
-- These parameters occur throughout:
--   m      The match: m.subject is the text, and m[1], m[2], ... are the extra arguments of
--          lpeg.match.
--   i      The position in the text.
--   last   The last capture so far, or nil.
--   rules  The `run` functions of the enclosing grammar, by name.
--   out    A list of values. It can contain nil, so its length is in the field n.
--
-- For example, C(C"a" * C"b") on "ab" creates the captures A, B and then the outer one, X.
-- B.previous is A, X.inner is B, and X.previous is nil, because nothing precedes X. The children of
-- X are found by following `previous` from X.inner until X.previous: B and then A. Evaluating X
-- yields "ab", "a" and "b".
local core = require "moonkeeper.core"

---@class lpeg.Pattern
---@field run fun(m: table, i: integer, last: lpeg.Capture?, rules: table): integer?, lpeg.Capture? Returns
---  the position after the match and the new last capture, or nil if the pattern does not match.
---@field size integer? The length of its matches, if that is fixed.

---@class lpeg.Capture
---@field evaluate fun(m: table, capture: lpeg.Capture, out: table) Appends the capture's values to `out`.
---@field from integer Position of its first byte.
---@field to integer Position after its last byte.
---@field previous lpeg.Capture? The last capture that ended before this one began.
---@field inner lpeg.Capture? The nested captures are the chain from this one back to `previous`, exclusive.
---@field name any The name of a named group.

local EMPTY <const> = true -- as a pattern, always matches and consumes nothing

local byte = string.byte
local sub = string.sub
local unpack = table.unpack
local raise = core.usage_error

local lpeg = require("moonkeeper.runtime.compat").unsupported("lpeg.", "pcode ptree utfR")
local Pattern = { __name = "lpeg-pattern", __index = lpeg }

---@return lpeg.Pattern
local function new(run, size)
  return setmetatable({ run = run, size = size }, Pattern)
end

function lpeg.type(value)
  return getmetatable(value) == Pattern and "pattern" or nil
end

function lpeg.version()
  return "1.0.2"
end

function lpeg.setmaxstack() end -- Only the app's memory and Lua's stack limit the backtracking.

-- ---- patterns -----------------------------------------------------------------------------------

local function new_grammar(definition)
  local rules = {}
  -- The first element is either the initial rule or its name.
  local first = type(definition[1]) == "string" and definition[1] or 1
  for name, rule in pairs(definition) do
    rules[name] = lpeg.P(rule).run
  end
  local start = rules[first]
  if not start then
    raise "grammar has no initial rule"
  end
  return new(function(m, i, last)
    return start(m, i, last, rules)
  end)
end

-- Converts any value to a pattern. A string matches itself, n matches any n bytes, and -n matches
-- if fewer than n remain. A boolean always or never matches, a table is a grammar, and a function
-- decides during the match.
local function P(value)
  local kind = type(value)
  if lpeg.type(value) then
    return value
  end
  if kind == "table" then
    return new_grammar(value)
  end
  if kind == "function" then
    return lpeg.Cmt(EMPTY, value)
  end
  if kind == "boolean" then
    return value and P(0) or -P(0)
  end
  if kind == "number" then
    if value < 0 then
      return -P(-value)
    end
    return new(function(m, i, last)
      if i + value - 1 <= #m.subject then
        return i + value, last
      end
    end, value)
  end
  if kind ~= "string" then
    raise("lpeg-pattern expected, got " .. kind)
  end
  return new(function(m, i, last)
    if sub(m.subject, i, i + #value - 1) == value then
      return i + #value, last
    end
  end, #value)
end
lpeg.P = P

-- Matches one character of a set.
function lpeg.S(characters)
  local set = {}
  for i = 1, #characters do
    set[byte(characters, i)] = true
  end
  return new(function(m, i, last)
    if set[byte(m.subject, i)] then
      return i + 1, last
    end
  end, 1)
end

local function expand_range(range)
  if #range ~= 2 then
    raise "range must have two characters"
  end
  local characters = {}
  for code = byte(range, 1), byte(range, 2) do
    table.insert(characters, string.char(code))
  end
  return table.concat(characters)
end

-- Matches one character in any of the ranges, such as "az".
function lpeg.R(...)
  local ranges = { ... }
  for i, range in ipairs(ranges) do
    ranges[i] = expand_range(range)
  end
  return lpeg.S(table.concat(ranges))
end

function lpeg.locale(classes)
  classes = classes or {}
  for name, class in pairs {
    alnum = "%w",
    alpha = "%a",
    cntrl = "%c",
    digit = "%d",
    graph = "%g",
    lower = "%l",
    print = "%g ",
    punct = "%p",
    space = "%s",
    upper = "%u",
    xdigit = "%x",
  } do
    local ascii = expand_range "\0\127"
    local members = ascii:gsub("[^" .. class .. "]", "")
    classes[name] = lpeg.S(members)
  end
  return classes
end

-- Matches a rule of the enclosing grammar.
function lpeg.V(name)
  return new(function(m, i, last, rules)
    local rule = rules[name]
    if not rule then
      raise(("rule '%s' undefined in given grammar"):format(name))
    end
    return rule(m, i, last, rules)
  end)
end

-- Matches if the pattern matches just before the position. Consumes nothing.
function lpeg.B(pattern)
  pattern = P(pattern)
  local run = pattern.run
  local size = pattern.size
  if not size then
    raise "pattern may not have fixed length"
  end
  return new(function(m, i, last, rules)
    if i > size and run(m, i - size, last, rules) then
      return i, last
    end
  end, 0)
end

-- a * b matches a and then b.
function Pattern.__mul(a, b)
  a = P(a)
  b = P(b)
  local first = a.run
  local second = b.run
  return new(function(m, i, last, rules)
    i, last = first(m, i, last, rules)
    if i then
      return second(m, i, last, rules)
    end
  end, a.size and b.size and a.size + b.size)
end

-- a + b matches a or, if that fails, b.
function Pattern.__add(a, b)
  a = P(a)
  b = P(b)
  local first = a.run
  local second = b.run
  return new(function(m, i, last, rules)
    local to, inner = first(m, i, last, rules)
    if to then
      return to, inner
    end
    return second(m, i, last, rules)
  end, a.size == b.size and a.size or nil)
end

-- -pattern matches if the pattern does not. Consumes nothing.
function Pattern.__unm(pattern)
  local run = pattern.run
  return new(function(m, i, last, rules)
    if not run(m, i, last, rules) then
      return i, last
    end
  end, 0)
end

-- #pattern matches if the pattern does. Consumes nothing.
function Pattern.__len(pattern)
  return -(-pattern)
end

-- a - b matches a unless b matches.
function Pattern.__sub(a, b)
  return -P(b) * a
end

-- pattern ^ n matches at least n repetitions or, if n is negative, at most -n.
function Pattern.__pow(pattern, n)
  local run = pattern.run
  local limit = n < 0 and -n or math.maxinteger
  return new(function(m, i, last, rules)
    for count = 0, limit - 1 do
      local to, inner = run(m, i, last, rules)
      -- `count` repetitions have matched. If n is negative, any number is enough.
      if not to then
        if count >= n then
          return i, last
        end
        return nil, last
      end
      if to == i and n >= 0 then
        raise "loop body may accept empty string"
      end
      i = to
      last = inner
    end
    return i, last
  end)
end

-- ---- evaluation of captures ---------------------------------------------------------------------

local function append(out, ...)
  local count = select("#", ...)
  if count == 1 then
    out[out.n + 1] = ...
  else
    table.move({ ... }, 1, count, out.n + 1, out)
  end
  out.n = out.n + count
  return out
end

local function expand(list)
  return unpack(list, 1, list.n)
end

local function get_text(m, capture)
  return sub(m.subject, capture.from, capture.to - 1)
end

-- Iterates over the directly nested captures, from left to right.
local function children(capture)
  local stack = {}
  local child = capture.inner
  while child ~= capture.previous do
    stack[#stack + 1] = child
    child = child.previous
  end
  return function()
    return table.remove(stack)
  end
end

local function get_values(m, capture)
  local out = { n = 0 }
  capture.evaluate(m, capture, out)
  return out
end

local function append_nested(m, capture, out)
  for child in children(capture) do
    child.evaluate(m, child, out)
  end
  return out
end

-- Returns the values of the nested captures, or the matched text if there are none.
local function get_nested(m, capture)
  local out = append_nested(m, capture, { n = 0 })
  if out.n == 0 then
    append(out, get_text(m, capture))
  end
  return out
end

-- Returns the first value of a capture for use in a string, or nil if there are no values.
local function get_replacement(m, capture)
  local values = get_values(m, capture)
  local kind = type(values[1])
  if values.n > 0 and kind ~= "string" and kind ~= "number" then
    raise(("invalid replacement value (a %s)"):format(kind))
  end
  return values[1]
end

function lpeg.match(pattern, subject, init, ...)
  -- The concatenation converts a number, and rejects nil.
  local m = { subject = subject .. "", ... }
  init = init or 1
  local from
  if init > 0 then
    from = math.min(init, #m.subject + 1)
  else
    from = math.max(#m.subject + init + 1, 1) -- The position counts from the end.
  end
  local to, last = P(pattern).run(m, from, nil, {})
  if not to then
    return nil
  end
  -- The outermost captures are evaluated as the children of a capture around the whole match.
  local values = append_nested(m, { inner = last }, { n = 0 })
  if values.n == 0 then
    return to
  end
  return expand(values)
end

-- ---- captures -----------------------------------------------------------------------------------

-- Returns a pattern that matches like `pattern`, and adds an lpeg.Capture with this `evaluate` and
-- `name`.
local function new_capture(pattern, evaluate, name)
  local run = P(pattern).run
  return new(function(m, i, last, rules)
    local to, inner = run(m, i, last, rules)
    if to then
      return to,
        { evaluate = evaluate, from = i, to = to, previous = last, inner = inner, name = name }
    end
  end)
end

-- Returns a capture whose values are the results of produce(m, capture).
local function capture_results(pattern, produce)
  return new_capture(pattern, function(m, capture, out)
    append(out, produce(m, capture))
  end)
end

local function evaluate_simple(m, capture, out)
  append_nested(m, capture, append(out, get_text(m, capture)))
end

-- Captures the matched text, followed by the nested values.
function lpeg.C(pattern)
  return new_capture(pattern, evaluate_simple)
end

-- Captures the position.
function lpeg.Cp()
  return capture_results(EMPTY, function(_, capture)
    return capture.from
  end)
end

-- Captures an extra argument of lpeg.match.
function lpeg.Carg(n)
  return capture_results(EMPTY, function(m)
    return m[n]
  end)
end

-- Captures constants.
function lpeg.Cc(...)
  local values = table.pack(...)
  if values.n == 0 then
    return P(EMPTY)
  end
  return capture_results(EMPTY, function()
    return expand(values)
  end)
end

-- Groups the nested values. A named group yields them only to lpeg.Cb and lpeg.Ct.
function lpeg.Cg(pattern, name)
  if name ~= nil then
    return new_capture(pattern, function() end, name)
  end
  return capture_results(pattern, function(m, capture)
    return expand(get_nested(m, capture))
  end)
end

-- Captures the values of the last group with that name.
function lpeg.Cb(name)
  return capture_results(EMPTY, function(m, capture)
    local group = capture
    repeat
      group = group.previous
      if not group then
        raise(("back reference '%s' not found"):format(name))
      end
    until group.name == name
    return expand(get_nested(m, group))
  end)
end

-- Captures a table with the nested values, in which each named group becomes a field.
function lpeg.Ct(pattern)
  return capture_results(pattern, function(m, capture)
    local result = {}
    local values = { n = 0 }
    for child in children(capture) do
      if child.name ~= nil then
        result[child.name] = get_nested(m, child)[1]
      end
      child.evaluate(m, child, values)
    end
    return table.move(values, 1, values.n, 1, result)
  end)
end

-- Captures the matched text, in which each nested capture is replaced with its value.
function lpeg.Cs(pattern)
  return capture_results(pattern, function(m, capture)
    local parts = {}
    local from = capture.from
    for child in children(capture) do
      local text = get_replacement(m, child)
      if text then
        parts[#parts + 1] = sub(m.subject, from, child.from - 1) .. text
        from = child.to
      end
    end
    return table.concat(parts) .. sub(m.subject, from, capture.to - 1)
  end)
end

-- Captures the result of folding the nested captures from left to right.
function lpeg.Cf(pattern, fold)
  return capture_results(pattern, function(m, capture)
    local next_child = children(capture)
    local first = next_child()
    if not first then
      raise "no initial value for fold capture"
    end
    local result = get_values(m, first)[1]
    for child in next_child do
      result = fold(result, expand(get_values(m, child)))
    end
    return result
  end)
end

-- Calls decide(subject, position, values...) during the match. Its first result is false or nil to
-- fail, true to continue, or the position at which to continue. Its other results are captured.
function lpeg.Cmt(pattern, decide)
  -- This capture only collects the nested ones for `decide`. It never joins the chain, so it needs
  -- no `evaluate`.
  local run = new_capture(pattern).run
  return new(function(m, i, last, rules)
    local to, capture = run(m, i, last, rules)
    if not to then
      return nil
    end
    local results = table.pack(decide(m.subject, to, expand(get_nested(m, capture))))
    if not results[1] then
      return nil
    end
    if results[1] ~= true then
      to = results[1]
    end
    if to < capture.to or to > #m.subject + 1 then
      raise "invalid position returned by match-time capture"
    end
    if results.n == 1 then
      return to, last
    end
    local function evaluate(_, _, out)
      append(out, unpack(results, 2, results.n))
    end
    return to, { evaluate = evaluate, from = i, to = to, previous = last, inner = last }
  end)
end

-- Lists the captures that %1 to %9 refer to. As in LPeg, those within a capture of lpeg.C count
-- too.
local function list_numbered(capture, list)
  for child in children(capture) do
    table.insert(list, child)
    if child.evaluate == evaluate_simple then
      list_numbered(child, list)
    end
  end
  return list
end

-- By the type of the operand, a function that returns the values of the capture
-- `pattern / operand`.
local DIVISIONS = {}

DIVISIONS["function"] = function(m, capture, fn)
  return fn(expand(get_nested(m, capture)))
end

function DIVISIONS.table(m, capture, map)
  local value = map[get_nested(m, capture)[1]]
  if value ~= nil then
    return value
  end
end

function DIVISIONS.number(m, capture, n)
  if n == 0 then
    return
  end
  local values = get_nested(m, capture)
  if n > values.n then
    raise(("no capture '%d'"):format(n))
  end
  return values[n]
end

function DIVISIONS.string(m, capture, template)
  local numbered = list_numbered(capture, { [0] = capture })
  return (
    template:gsub("%%(.)", function(digit)
      if not tonumber(digit) then
        return digit
      end
      local child = numbered[tonumber(digit)]
      if not child then
        raise(("invalid capture index (%s)"):format(digit))
      end
      if child == capture or child.evaluate == evaluate_simple then
        return get_text(m, child)
      end
      local replacement = get_replacement(m, child)
      if not replacement then
        raise("no values in capture index " .. digit)
      end
      return replacement
    end)
  )
end

function Pattern.__div(pattern, operand)
  local divide = DIVISIONS[type(operand)]
  if not divide then
    raise "invalid replacement value"
  end
  return capture_results(pattern, function(m, capture)
    return divide(m, capture, operand)
  end)
end

return { lpeg = lpeg }
