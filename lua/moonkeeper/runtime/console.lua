-- Evaluates one input of `moonkeeper apps console` in an app, and returns { output, values } or
-- { output, error }. This chunk runs once for each input; see src/script/calls/console.h.
--
-- A name in the input refers to a helper of the console, or else to a global variable of the app,
-- or else to one of its local variables. An assignment can change only a global variable.
--
-- `inspector` is Lua's unrestricted debug library, and `source` is the input. Some helpers take a
-- *place*, "FILE" or "FILE:LINE", which selects among variables with the same name.
local inspector, source = ...

local format = require "moonkeeper.runtime.console.format"
local Heap = require "moonkeeper.runtime.console.heap"
local mk = require "moonkeeper"

local OUTPUT_BYTES_MAX = 96 << 10
local ERROR_BYTES_MAX = 4 << 10
local DEFAULT_LARGEST_COUNT = 10

local heap = Heap.scan(inspector)
local lines = {} -- the output
local room_bytes = OUTPUT_BYTES_MAX -- negative once the output has been cut off
local is_finished = false
local created = {} -- names of the global variables that the input has created

local function add_line(text)
  if room_bytes < 0 then
    return
  end
  if #text >= room_bytes then
    text = text:sub(1, room_bytes) .. "\n(further output was omitted)"
  end
  lines[#lines + 1] = text .. "\n"
  room_bytes = room_bytes - #text - 1
end

-- ---- the environment ----------------------------------------------------------------------------

local helpers = { mk = mk }

function helpers.print(...)
  if is_finished then
    return print(...) -- A task or function has outlived the input.
  end
  local words = table.pack(...)
  for i = 1, words.n do
    if type(words[i]) ~= "string" then
      words[i] = format.value(words[i], inspector)
    end
  end
  add_line(table.concat(words, "\t"))
end

function helpers.largest(count)
  local rows = { { "ENTRIES", "TABLE", "USED AT" } }
  for i, found in ipairs(heap:list_largest(count or DEFAULT_LARGEST_COUNT)) do
    rows[i + 1] = { tostring(found.count), found.path, table.concat(found.uses, " ") }
  end
  add_line(format.columns(rows))
  if heap.is_partial then
    add_line "(the search skipped some elements of large tables)"
  end
end

function helpers.locals(place)
  local rows = { { "NAME", "PLACE", "VALUE" } }
  for i, variable in ipairs(heap:list_variables(place)) do
    rows[i + 1] = { variable.name, variable.place, format.summary(heap:read(variable)) }
  end
  add_line(format.columns(rows))
  if heap.may_lack_variables then
    add_line "(variables may be missing: the search skipped parts of large tables or deep stacks)"
  end
end

function helpers.getlocal(name, place)
  return heap:read(heap:select_variable(name, place))
end

function helpers.setlocal(name, value, place)
  local MUST_BE_UNIQUE <const> = true
  heap:write(heap:select_variable(name, place, MUST_BE_UNIQUE), value)
end

local Environment = {}

function Environment.__index(_, name)
  if helpers[name] then
    return helpers[name]
  end
  if rawget(_G, name) == nil and heap.variables[name] then
    return helpers.getlocal(name)
  end
  return rawget(_G, name)
end

-- The global variables of Lua itself, which an input must not replace.
local STANDARD = {}
for name in
  ([[_G assert collectgarbage coroutine debug error getmetatable io ipairs load math next os package
  pairs pcall print rawequal rawget rawlen rawset require select setmetatable string table tonumber tostring
  type utf8 xpcall]]):gmatch "%S+"
do
  STANDARD[name] = true
end

-- An operator's scratch variable must not overwrite a local variable that happens to have its name.
function Environment.__newindex(_, name, value)
  if STANDARD[name] then
    error(("%s is a part of Lua that the app needs"):format(name), 2)
  end
  if rawget(_G, name) == nil then
    if heap.variables[name] then
      error(
        ('%s is a local variable of the app; use another name, or setlocal("%s", VALUE)'):format(
          name,
          name
        ),
        2
      )
    end
    created[name] = true
  end
  rawset(_G, name, value)
end

-- ---- evaluation ---------------------------------------------------------------------------------

-- Compiles the input as an expression or, if it is none, as statements.
local function compile_input()
  local environment = setmetatable({}, Environment)
  local chunk, message = load("return " .. source, "=console", "t", environment)
  if not chunk then
    chunk, message = load(source, "=console", "t", environment)
  end
  if not chunk then
    error(message, 0)
  end
  return chunk
end

-- Adds the results to the output. Returns them as a list that can be serialized, in which the text
-- of a value replaces a value that is too large or is not plain data.
local function show_results(results)
  local values = mk.array {}
  for i = 1, results.n do
    local text, is_data = format.value(results[i], inspector)
    add_line(text)
    if room_bytes < 0 then
      break
    end
    if not is_data then
      values[i] = text
    elseif results[i] == nil then
      values[i] = mk.null
    else
      values[i] = results[i]
    end
  end
  return values
end

local function evaluate()
  -- If the input fails or is killed, its new global variables are removed, because a runaway loop
  -- may have filled the app's memory through one of them.
  local _ <close> = setmetatable({}, {
    __close = function()
      for name in inspector.next, created do
        rawset(_G, name, nil)
      end
    end,
  })
  local chunk = compile_input()
  local results = table.pack(chunk())
  created = {} -- The input has succeeded, so its variables stay.
  return show_results(results)
end

local ok, result = pcall(evaluate)
is_finished = true
mk.task.checkpoint() -- If pcall has caught the cancellation of this task, this raises it again.
if ok then
  return { output = table.concat(lines), values = result }
end
if type(result) ~= "string" then
  result = format.value(result, inspector)
end
return { output = table.concat(lines), error = result:sub(1, ERROR_BYTES_MAX) }
