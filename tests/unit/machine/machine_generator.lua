-- luacheck: no max line length
-- Returns the source of a random state machine, generated from a seed. The state machine stores
-- every result and error message in st, so any nondeterminism changes the state.
local seed = ...
math.randomseed(seed)
local random = math.random

local function one_of(list)
  return list[random(#list)]
end

local expression

local names = {
  "a",
  "b",
  "c",
  "args",
  "args.list",
  "args.deep",
  "args.text",
  "st.x",
  "st.t",
  "st.t[1]",
  "FILE",
  "meta.index",
  "LONG",
}
local literals = {
  "0",
  "1",
  "-1",
  "3",
  "17",
  "1 << 62",
  "0.5",
  "1e308",
  "-0.0",
  "0/0",
  "1/0",
  "nil",
  "true",
  "false",
  "''",
  "'k'",
  "'10'",
  "' 0x1p4 '",
  "'a\\0b'",
  "'%d %s'",
  "'x'",
  "{}",
  "mk.null",
  "mk.array({})",
  "math.mininteger",
  "type",
  "function() end",
}
local operators = {
  "+",
  "-",
  "*",
  "/",
  "//",
  "%",
  "..",
  "==",
  "~=",
  "<",
  "<=",
  ">",
  "and",
  "or",
  "&",
  "|",
  "~",
  "<<",
}

local function key()
  return one_of({
    "[1]",
    "[2]",
    "[3]",
    "[5]",
    "k",
    "m",
    "['n o']",
    "[1.5]",
    "[true]",
    "[{}]",
    "[mk.null]",
    "[-1]",
    "[type]",
  })
end

local calls = {
  "tostring(%s)",
  "tonumber(%s)",
  "type(%s)",
  "#(%s)",
  "-(%s)",
  "not (%s)",
  "math.type(%s)",
  "mk.size(%s)",
  "mk.array(%s)",
  "('%%s|%%5.1f'):format(%s, %s)",
  "('%%d'):format(%s)",
  "select('#', table.unpack(%s))",
  "select(2, pcall(error, %s))",
  "table.concat(%s, ',')",
  "table.pack(%s, %s)",
  "('x'):rep(%s)",
  "('abcabc'):gsub('b', %s)",
  "('k=v, m=w'):match('(%%w+)=(%%w+)', %s)",
  "string.byte(%s, 1, -1)",
  "utf8.char(%s)",
  "utf8.codepoint(%s, 1, -1)",
  "math.max(%s, %s)",
  "math.tointeger(%s)",
  "math.fmod(%s, 3)",
  "meta.random(%s)",
  "first(%s)",
  "keys(%s)",
  "string.sub(%s, 2, 5)",
  "string.reverse(%s)",
  "(%s)[1]",
  "(%s).k",
  "deep(%s, %s)",
  "many(%s, %s)",
  "xpcall(error, function(e) return { e } end, %s)",
  "assert(%s, %s)",
  "string.find(%s, %s, 1, true)",
  "results(%s)",
  "table.remove(%s)",
}

local function fill(template, depth)
  return (
    template
      :gsub("%%(.)", function(c)
        return c == "s" and expression(depth + 1) or "%" .. c
      end)
      :gsub("%%%%", "%%")
  )
end

function expression(depth)
  local kind = depth > 3 and random(4) or random(12)
  if kind <= 2 then
    return one_of(literals)
  elseif kind <= 4 then
    return one_of(names)
  elseif kind <= 6 then
    return "("
      .. expression(depth + 1)
      .. " "
      .. one_of(operators)
      .. " "
      .. expression(depth + 1)
      .. ")"
  elseif kind <= 8 then
    local fields = {}
    for i = 1, random(0, 6) do
      fields[i] = random(3) == 1 and key() .. " = " .. expression(depth + 1)
        or expression(depth + 1)
    end
    return "{ " .. table.concat(fields, ", ") .. " }"
  end
  return (fill(one_of(calls), depth))
end

local statements = {
  "a = %s",
  "b = %s",
  "c = %s",
  "st.x = %s",
  "st.t = %s",
  "st.t[#st.t + 1] = %s",
  "st[%s] = %s",
  "st.t[%s] = %s",
  "st.t.k = %s",
  "a[%s] = %s",
  "table.insert(b, %s)",
  "table.insert(st.t, 1, %s)",
  "table.sort(a)",
  "table.sort(b, function(x, y) return tostring(x) < tostring(y) end)",
  "table.sort(st.t, function(x, y) return meta.random(2) == 1 end)",
  "error(%s)",
  "error({ code = 'conflict', message = %s, %s })",
  "for i = 1, %s do st.x = i end",
  "for k, v in pairs(%s) do st.x = k note(v) end",
  "for i, v in ipairs(%s) do st.t[i] = v end",
  "for k, v in mk.range(st.t, %s) do note(k) end",
  "for w in ('a b c'):gmatch('%%w') do note(w) end",
  "if %s then a = b else b = c end",
  "while %s do a = { a } end",
  "a = ('x'):rep(3000) b = ('x'):rep(3000) note(a == b, a < b)",
  "for i = 1, 2000 do a = tostring(i) .. i end",
  "a = {} for i = 1, 3000 do a[i] = i end",
  "a = {} for i = 1, 300 do a['k' .. i % 7] = { i } end",
  "a = {} for i = 400, 1, -1 do a[i] = i end a[7] = nil",
  "st.t = args.list",
  "st.x = args",
  "args.list[3] = %s",
  "note(#args.list, args.list[2])",
  "note(select('#', many(table.unpack(args.list))))",
  "st.t = st.x",
  "note(st.t == st.x)",
  "st.x = nil",
  "st.t = {}",
  "table.move(args.list, 1, 9, 3, st.t)",
  "note(mk.size(st.t))",
}

local function body(count)
  local lines = {}
  for i = 1, count do
    lines[i] = ("    try(function() %s end)"):format((fill(one_of(statements), 1)))
  end
  return table.concat(lines, "\n")
end

local function functions(count)
  local list = {}
  for i = 1, count do
    list[i] = ("  f%d = function(st, args, meta)\n    local a, b, c = {}, { 3, 1, 2 }, 'text'\n    local notes = {}\n"):format(
      i
    ) .. "    local function note(...) notes[#notes + 1] = table.pack(...) end\n" .. "    local function try(f) local ok, why = pcall(f) if not ok then note(why) end end\n" .. body(
      random(2, 12)
    ) .. "\n    if not pcall(function() st['notes' .. meta.index % 3] = notes end) then st.notes0 = #notes end\n" .. "    return " .. expression(
      2
    ) .. "\n  end,"
  end
  return table.concat(list, "\n")
end

return ([[
local FILE, LONG = { 1, { k = 2 }, 'three', n = 4 }, ('long'):rep(%d)
local function first(t) for k, v in pairs(t) do return k, v end end
local function keys(t) local list = {} for k in pairs(t) do list[#list + 1] = k end return list end
local function deep(n, x) if math.type(n) ~= 'integer' or n < 1 then return x end return { deep(n - 1, x) } end
local function many(...) return ..., select('#', ...) end
local function results(n) if math.type(n) ~= 'integer' or n < 1 then return n end return n, results(n - 1) end
return { name = 'drawn', version = 1,
init = function(st) st.t = {} end,
apply = {
%s
},
query = {
%s
} }
]]):format(random(3) == 1 and 2000 or 5, functions(5), functions(2))
