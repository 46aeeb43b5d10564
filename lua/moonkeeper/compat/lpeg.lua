-- LPeg 1.0 in Lua. A match can take exponential time, and the C library could not be preempted during it.
--
-- A pattern is { run, size }, where `size` is the length of its matches if that is fixed. run(m, i, last,
-- rules) matches at position i of m.subject, within the grammar `rules`. It returns the position after the
-- match and the last capture, or nil.
--
-- A capture is { evaluate, from, to, previous, inner, name }. `previous` is the last capture that ended
-- before this one began, and the nested captures are the chain from `inner` back to `previous`. Captures are
-- immutable, so backtracking has nothing to undo. After the match, evaluate(m, capture, out) appends the
-- capture's values to the list `out`, which has its length in the field n.
local core = require "moonkeeper.core"

local byte, sub, unpack, raise = string.byte, string.sub, table.unpack, core.usage_error

local lpeg = require("moonkeeper.compat").unsupported("lpeg.", "pcode ptree utfR")
local Pattern = { __name = "lpeg-pattern", __index = lpeg }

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

-- ---- patterns ------------------------------------------------------------------------------------

local function new_grammar(definition)
  local rules, first = {}, type(definition[1]) == "string" and definition[1] or 1
  for name, rule in pairs(definition) do
    rules[name] = lpeg.P(rule).run
  end
  local start = rules[first] or raise "grammar has no initial rule"
  return new(function(m, i, last)
    return start(m, i, last, rules)
  end)
end

local function P(value)
  local kind = type(value)
  if lpeg.type(value) then
    return value
  end
  if kind == "table" then
    return new_grammar(value)
  end
  if kind == "function" then
    return lpeg.Cmt(true, value)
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
    classes[name] = lpeg.S((expand_range "\0\127":gsub("[^" .. class .. "]", "")))
  end
  return classes
end

function lpeg.V(name)
  return new(function(m, i, last, rules)
    return (rules[name] or raise(("rule '%s' undefined in given grammar"):format(name)))(
      m,
      i,
      last,
      rules
    )
  end)
end

function lpeg.B(pattern)
  local run, size = P(pattern).run, P(pattern).size or raise "pattern may not have fixed length"
  return new(function(m, i, last, rules)
    if i > size and run(m, i - size, last, rules) then
      return i, last
    end
  end, 0)
end

function Pattern.__mul(a, b)
  a, b = P(a), P(b)
  local first, second = a.run, b.run
  return new(function(m, i, last, rules)
    i, last = first(m, i, last, rules)
    if i then
      return second(m, i, last, rules)
    end
  end, a.size and b.size and a.size + b.size)
end

function Pattern.__add(a, b)
  a, b = P(a), P(b)
  local first, second = a.run, b.run
  return new(function(m, i, last, rules)
    local to, inner = first(m, i, last, rules)
    if to then
      return to, inner
    end
    return second(m, i, last, rules)
  end, a.size == b.size and a.size or nil)
end

function Pattern.__unm(pattern)
  local run = pattern.run
  return new(function(m, i, last, rules)
    if not run(m, i, last, rules) then
      return i, last
    end
  end, 0)
end

function Pattern.__len(pattern)
  return -(-pattern)
end
function Pattern.__sub(a, b)
  return -P(b) * a
end

function Pattern.__pow(pattern, n)
  local run, limit = pattern.run, n < 0 and -n or math.maxinteger
  return new(function(m, i, last, rules)
    for count = 0, limit - 1 do
      local to, inner = run(m, i, last, rules)
      if not to then
        return count >= n and i or nil, last
      end
      if to == i and n >= 0 then
        raise "loop body may accept empty string"
      end
      i, last = to, inner
    end
    return i, last
  end)
end

-- ---- evaluation of captures ----------------------------------------------------------------------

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
  local stack, child = {}, capture.inner
  while child ~= capture.previous do
    stack[#stack + 1], child = child, child.previous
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
  return out.n > 0 and out or append(out, get_text(m, capture))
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
  local m = { subject = subject .. "", ... }
  init = init or 1
  local from = init > 0 and math.min(init, #m.subject + 1) or math.max(#m.subject + init + 1, 1)
  local to, last = P(pattern).run(m, from, nil, {})
  if not to then
    return nil
  end
  local values = append_nested(m, { inner = last }, { n = 0 })
  if values.n == 0 then
    return to
  end
  return expand(values)
end

-- ---- captures ------------------------------------------------------------------------------------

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

function lpeg.C(pattern)
  return new_capture(pattern, evaluate_simple)
end
function lpeg.Cp()
  return capture_results(true, function(_, capture)
    return capture.from
  end)
end
function lpeg.Carg(n)
  return capture_results(true, function(m)
    return m[n]
  end)
end

function lpeg.Cc(...)
  local values = table.pack(...)
  return values.n == 0 and P(true)
    or capture_results(true, function()
      return expand(values)
    end)
end

function lpeg.Cg(pattern, name)
  if name ~= nil then
    return new_capture(pattern, function() end, name)
  end
  return capture_results(pattern, function(m, capture)
    return expand(get_nested(m, capture))
  end)
end

function lpeg.Cb(name)
  return capture_results(true, function(m, group)
    repeat
      group = group.previous or raise(("back reference '%s' not found"):format(name))
    until group.name == name
    return expand(get_nested(m, group))
  end)
end

function lpeg.Ct(pattern)
  return capture_results(pattern, function(m, capture)
    local result, values = {}, { n = 0 }
    for child in children(capture) do
      if child.name ~= nil then
        result[child.name] = get_nested(m, child)[1]
      end
      child.evaluate(m, child, values)
    end
    return table.move(values, 1, values.n, 1, result)
  end)
end

function lpeg.Cs(pattern)
  return capture_results(pattern, function(m, capture)
    local parts, from = {}, capture.from
    for child in children(capture) do
      local text = get_replacement(m, child)
      if text then
        parts[#parts + 1], from = sub(m.subject, from, child.from - 1) .. text, child.to
      end
    end
    return table.concat(parts) .. sub(m.subject, from, capture.to - 1)
  end)
end

function lpeg.Cf(pattern, fold)
  return capture_results(pattern, function(m, capture)
    local next_child = children(capture)
    local result = get_values(m, next_child() or raise "no initial value for fold capture")[1]
    for child in next_child do
      result = fold(result, expand(get_values(m, child)))
    end
    return result
  end)
end

function lpeg.Cmt(pattern, decide)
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

-- Lists the captures that %1 to %9 refer to.
local function list_numbered(capture, list)
  for child in children(capture) do
    table.insert(list, child)
    if child.evaluate == evaluate_simple then
      list_numbered(child, list)
    end
  end
  return list
end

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
      local child = numbered[tonumber(digit)] or raise(("invalid capture index (%s)"):format(digit))
      if child == capture or child.evaluate == evaluate_simple then
        return get_text(m, child)
      end
      return get_replacement(m, child) or raise("no values in capture index " .. digit)
    end)
  )
end

function Pattern.__div(pattern, operand)
  local divide = DIVISIONS[type(operand)] or raise "invalid replacement value"
  return capture_results(pattern, function(m, capture)
    return divide(m, capture, operand)
  end)
end

return { lpeg = lpeg }
