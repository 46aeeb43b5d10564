-- Generates random state machines that manipulate tables, and runs them on plain Lua tables to
-- obtain the expected results. The programs avoid only what Lua leaves unspecified: the length of a
-- table with holes, the order of equal elements after a sort, and the insertion of keys during a
-- traversal.
local mk = _G.mk -- provided by the test fixture
local random = math.random

local COMMANDS = 40

local PRELUDE = [[
local function T(v, default) return type(v) == "table" and v or default or {} end
local function is_list(t)
  local count = 0
  for _ in pairs(t) do count = count + 1 end
  for i = 1, count do if t[i] == nil then return false end end
  return true
end
local function L(v) return type(v) == "table" and is_list(v) and v or {} end
local function id(v) return type(v) == "table" and math.type(v.id) and v.id or 0 end
local function keys(t)
  local list = {}
  for key in pairs(t) do list[#list + 1] = key end
  return list
end
local function by_id(a, b) return id(a) < id(b) end
local function has_distinct_ids(list)
  local seen = {}
  for _, v in ipairs(list) do
    if seen[id(v)] then return false end
    seen[id(v)] = true
  end
  return true
end
local function records(count, first, padding)
  local list = {}
  for i = 1, count do list[i] = { id = (first + i * 37) % 101, a = ("x"):rep(padding) } end
  return list
end
]]

-- ---- generator ----------------------------------------------------------------------------------

-- In a template, $name expands to a random production of that name. A name with a digit expands to
-- the same text throughout the template.
local GRAMMAR = {
  key = { '"a"', '"b"', '"c"', '"a"', '"b"', "1", "2", "1", "2.0", "0.5", "-1" },
  var = { "x", "y", "z" },
  small = { "1", "1", "2", "3" },
  scalar = { "$number", "$number", "false", "nil", "mk.null", '"text"', '("y"):rep(2500)' },
  new = {
    "{}",
    "{}",
    "{ id = $number }",
    "{ id = $number, a = { b = {} } }",
    "{ a = $new, b = $scalar }",
    "records($small + 2, $number, 0)",
    "records($small + 2, $number, 300)",
    "records(20, $number, 250)",
  },
  table = { "st", "T($var, st)", "T($var)", "T(st[$key], st)", "T(st[$key])", "T($table[$key])" },
  list = { "L($var)", "L(st[$key])", "L(st.list)", "L(st.list)", "L($table[$key])" },
  value = {
    "$scalar",
    "$scalar",
    "$new",
    "$new",
    "$new",
    "$new",
    "mk.copy($table[$key])",
    "args.$arg",
    "$var",
  },
  arg = { "small", "large", "large.a" },
  statement = {
    "$var = $table[$key]",
    "$var = $table[$key]",
    "$var = $list[$small]",
    "$var = $new",
    "$table[$key] = $value",
    "$table[$key] = $value",
    "$table[$key] = nil",
    "st.list = $new",
    "$table.id = id($table) + 1",
    "do local t = $table; $var1 = t[$key1]; t[$key1] = $value end",
    "do local t = $table; $var1 = t[$key1] or {}; t[$key1] = $var1; T($var1)[$key] = $value end",
    "do local t, u = $table, $table; t[$key1], u[$key2] = u[$key2], t[$key1] end",
    "do local t, u = $table, $table; u[$key] = t[$key1]; t[$key1] = nil end",
    "do local t = $table; t[$key1] = { a = t[$key1] } end",
    "do local t = $table; t[$key1] = T(t[$key1])[$key] end",
    "do local old = T(st[$key1]); st[$key1] = {}; for k, v in pairs(old) do st[$key1][k] = v end end",
    "do local t = $table; for k, v in pairs(t) do if id(v) % 2 == 1 then t[k] = nil; $var = v end end end",
    "for k, v in pairs(T(st[$key1])) do st[$key1] = nil; T(v).c = k; note(k) end",
    "for k, v in mk.range($table, $key, $key) do note(k); note(id(v)) end",
    "for k, v in mk.range($table) do note(k); T(v).b = $scalar end",
    "do local t = T(st[$key1]); st[$key1] = nil; note(keys(t)); t[$key] = 1; note(keys(t)) end",
    "for i, v in ipairs($table) do T(v).c = i end",
    "table.insert($list, $new)",
    "table.insert($list, 1, $new)",
    "$var = table.remove($list)",
    "do local l = $list; if #l > 0 then $var = table.remove(l, 1) end end",
    "do local l = $list; if #l > 0 then table.insert($list, table.remove(l, 1)) end end",
    "do local l = $list; if has_distinct_ids(l) then table.sort(l, by_id) end end",
    "do local l = $list; local n = #l; if n > 1 then table.move(l, 2, n, 1); l[n] = nil end end",
    "$var, $var = table.unpack($list)",
    "note(#$list)",
    "note($table == $table)",
    "note(({ [$table] = 1 })[$table] or 0)",
    "note(mk.copy($table[$key]))",
    "pcall(function() $table[$key] = $value; error('caught') end)",
    "if $number < 10 then return nil, 'refused' end",
  },
}

local function expand(template)
  local bound = {}
  return (
    template:gsub("%$(%a+)(%d?)", function(name, digit)
      if name == "number" then
        return random(100)
      end
      local text = bound[name .. digit] or expand(GRAMMAR[name][random(#GRAMMAR[name])])
      if digit ~= "" then
        bound[name .. digit] = text
      end
      return text
    end)
  )
end

local function generate(seed)
  math.randomseed(seed)
  local lines = {
    PRELUDE,
    "return { name = 'm', version = 1, query = { all = function(st) return st end }, apply = {",
  }
  for i = 1, COMMANDS do
    lines[#lines + 1] = ("c%d = function(st, args)"):format(i)
    lines[#lines + 1] =
      "  local notes, x, y, z = {}; local function note(v) notes[#notes + 1] = v end"
    for _ = 1, random(12) do
      lines[#lines + 1] = expand "  $statement;"
    end
    lines[#lines + 1] = expand "  return { notes = notes, x = x, y = y, z = z, t = $table }\nend,"
  end
  return table.concat(lines, "\n") .. "\n} }"
end

-- ---- reference implementation -------------------------------------------------------------------

local function key_rank(key)
  return math.type(key) == "integer" and 1 or math.type(key) and 2 or 3
end

local function key_less(a, b)
  if key_rank(a) ~= key_rank(b) then
    return key_rank(a) < key_rank(b)
  end
  return a < b
end

local function range(t, from, to)
  from, to = math.tointeger(from) or from, math.tointeger(to) or to
  local keys, at = {}, 0
  for key in next, t do
    if not (from and key_less(key, from)) and (not to or key_less(key, to)) then
      keys[#keys + 1] = key
    end
  end
  table.sort(keys, key_less)
  return function()
    repeat
      at = at + 1
    until keys[at] == nil or t[keys[at]] ~= nil
    return keys[at], t[keys[at] or 1]
  end
end

local function copy(value, depth)
  if type(value) ~= "table" then
    return value
  end
  if depth == 24 then
    error "nested too deeply"
  end
  local result = {}
  for key, element in next, value do
    result[key] = copy(element, (depth or 0) + 1)
  end
  return result
end

local function has_shared_table(value, seen)
  if type(value) ~= "table" then
    return false
  end
  if seen[value] then
    return true
  end
  seen[value] = true
  for _, element in next, value do
    if has_shared_table(element, seen) then
      return true
    end
  end
  return false
end

local function equal(a, b)
  if type(a) ~= "table" or type(b) ~= "table" then
    return a == b and math.type(a) == math.type(b)
  end
  for key, element in next, a do
    if not equal(element, b[key]) then
      return false
    end
  end
  for key in next, b do
    if a[key] == nil then
      return false
    end
  end
  return true
end

local programs = {}
local machine, state

--- Starts a new program with an empty state, and returns its source.
function programs.start(seed)
  local source = generate(seed)
  local environment = { pairs = range, mk = { null = mk.null, copy = copy, range = range } }
  machine, state =
    assert(load(source, "=m", "t", setmetatable(environment, { __index = _G })))(), {}
  return source
end

--- Returns fresh arguments. The large table is one that the sandbox decodes lazily.
function programs.arguments()
  return { small = { id = 7 }, large = { id = 8, a = { ("z"):rep(300), { id = 9 } } } }
end

--- Runs a command on plain tables and compares the outcome with that of the state machine, whose
--- `message` is nil if it committed. Returns a description of the difference, or nil.
function programs.compare(command, message, result, stored)
  local st = copy(state)
  local ok, expected, refusal = pcall(machine.apply[command], st, programs.arguments())
  local reason -- a part of the expected error message
  if ok and refusal then
    reason = refusal
  elseif not ok or not pcall(copy, expected) then
    reason = "" -- an error in the program, or a cycle in the result
  elseif has_shared_table(st, {}) then
    reason = "same table in two places"
  end
  if reason and not message then
    return "committed, but should be rejected: " .. reason
  end
  if message and not (reason and message:find(reason, 1, true)) then
    return "rejected: " .. message
  end
  if not message then
    state = st
  end
  if not message and not equal(expected, result) then
    return "the results differ"
  end
  if not equal(state, stored) then
    return "the states differ"
  end
end

return programs
