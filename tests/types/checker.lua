-- Compares the results of the public API, and the arguments of its callbacks, with their declared
-- types. hooks.c provides `stack`, and the ID of the chunk that returns the API. Other functions
-- and methods are watched from the moment that a checked value contains them.
local stack, root, api_id = ...

local CALL, RETURN = 1, 2 -- LUA_MASKCALL and LUA_MASKRET
local ENTRIES_MAX = 8 -- checked in each list or map
local CHECKED_CALLS, SAMPLING_INTERVAL = 10, 37 -- Later successful calls of a function are sampled.

local meta = root .. "/lua/moonkeeper/meta/"
local classes, aliases = assert(loadfile(root .. "/tests/types/declarations.lua"))(
  os.getenv "MK_DECLARATIONS" or meta .. "moonkeeper.lua",
  meta .. "events.lua"
)

local watched = { [api_id] = RETURN } -- events by function ID
local signatures =
  { [api_id] = { name = "require", results = { { { name = "mk" } } }, callbacks = {} } }
local callbacks = {} -- { id, name, parameters } by the address of the function

local function read(slot)
  if not slot then
    return "nil"
  end
  return stack.read(slot)
end

-- Each of the following functions returns a description of the first mismatch, or nil.
local check

local function check_fields(slot, fields, allows_others)
  for name, declared in pairs(fields) do
    local problem = name ~= "[string]" and check(stack.field(slot, name), declared)
    if problem then
      return "." .. name .. problem
    end
  end
  if allows_others or fields["[string]"] or read(slot) ~= "table" then
    return nil
  end
  local others = {}
  for key in stack.next, slot do
    local _, name = read(key)
    if not fields[name] then
      table.insert(others, tostring(name))
    end
  end
  table.sort(others)
  return others[1] and "." .. table.concat(others, ",") .. " is not declared"
end

local function watch_functions(slot, class)
  for name, signature in pairs(class.functions) do
    local kind, id = read(stack.field(slot, name))
    if kind ~= "function" then
      return "." .. name .. " is not a function"
    end
    signatures[id], watched[id] = signature, next(signature.callbacks) and CALL | RETURN or RETURN
  end
  class.is_watched = true
end

local function list_fields(class)
  if class.parent and class.parent ~= "mk.Options" then
    for name, declared in pairs(list_fields(classes[class.parent])) do
      class.fields[name] = class.fields[name] or declared
    end
    class.parent = nil
  end
  return class.fields
end

local function check_class(slot, name)
  if name == "mk.Event" then
    local _, event = read(stack.field(slot, "name"))
    name = "mk." .. ("_" .. tostring(event)):gsub("_(%l)", string.upper) .. "Event"
    if not classes[name] then
      return check_fields(slot, classes["mk.Event"].fields, true)
    end
  end
  local class = classes[name]
  -- The other fields of an object are private.
  local problem = check_fields(slot, list_fields(class), next(class.functions))
    or not class.is_watched and watch_functions(slot, class)
  return problem and (" (%s)%s"):format(name, problem) or nil
end

local function check_entries(slot, map)
  local count = 0
  for key in stack.next, slot do
    local problem = check(key, map.key) or check(key + 1, map.value)
    count = count + 1
    if problem or count == ENTRIES_MAX then
      return problem and "[]" .. problem
    end
  end
end

local function is_primitive(kind, name)
  return name == kind or name == "any" or name == "number" and kind == "integer"
end

function check(slot, union)
  local kind, value = read(slot)
  local problem
  for _, option in ipairs(union) do
    local mismatch = false -- False means that the option is of another kind.
    if is_primitive(kind, option.name) or value ~= nil and value == option.literal then
      return nil
    elseif aliases[option.name] then
      mismatch = check(slot, aliases[option.name])
    elseif classes[option.name] and (kind == "table" or kind == "userdata") then
      mismatch = check_class(slot, option.name)
    elseif option.fields and kind == "table" then
      mismatch = check_fields(slot, option.fields)
    elseif option.key and kind == "table" then
      mismatch = check_entries(slot, option)
    end
    if mismatch == nil then
      return nil
    end
    problem = problem or mismatch
  end
  if kind == "string" and union[1].literal then
    kind = ("%q"):format(value)
  end
  return problem or (" is %s, not %s"):format(kind, union.text or "the declared type")
end

local is_reported = {}

-- The runner discards the stderr of a test that passes.
local function report(where, problem)
  local line = ("type mismatch: %s: %s\n"):format(where, problem)
  if not is_reported[line] then
    io.stdout:write(line):flush()
  end
  is_reported[line] = true
end

local function check_values(where, noun, types, slot, count)
  for i, declared in ipairs(types) do
    local problem = check(i <= count and slot + i, declared)
    if problem then
      report(where, ("%s %d%s"):format(noun, i, problem))
    end
  end
end

local function is_due(subject)
  subject.calls = (subject.calls or 0) + 1
  return subject.calls <= CHECKED_CALLS or subject.calls % SAMPLING_INTERVAL == 0
end

local function on_call(id, slot, count)
  local signature, callback = signatures[id], callbacks[select(3, read(slot))]
  for position, parameters in pairs(signature and signature.callbacks or {}) do
    local kind, callback_id, address = read(position <= count and slot + position)
    if kind == "function" and #parameters > 0 and not signatures[callback_id] then
      watched[callback_id] = CALL
      callbacks[address] = {
        id = callback_id,
        name = "callback of " .. signature.name,
        parameters = parameters,
      }
    end
  end
  if callback and callback.id == id and is_due(callback) then
    -- Lua shows only the arguments for which the callback has parameters.
    check_values(
      callback.name,
      "argument",
      table.move(callback.parameters, 1, count, 1, {}),
      slot,
      count
    )
  end
end

local NIL = { { name = "nil" }, text = "declared" }
-- The results of the functions with the option `check`, which are nil after a failure without it.
local IS_CHECKABLE = { ["mk.RunResult"] = true, ["mk.HttpResponse"] = true }

local function on_return(id, slot, count)
  local signature = signatures[id]
  local first = signature.results[1] or NIL
  if count == 0 and first ~= NIL and not signature.is_variadic then
    report(signature.name, "no value instead of nil") -- tostring(f()) would raise an error.
  end
  local has_failed = count > 1 and read(slot + 1) == "nil"
  if not has_failed and not is_due(signature) then
    return
  end
  if has_failed and IS_CHECKABLE[first[1].name] then
    signature.results[1] = { NIL[1], first[1] }
  end
  for i = #signature.results + 1, signature.is_variadic and 0 or count do
    signature.results[i] = NIL
  end
  check_values(signature.name, "result", signature.results, slot, count)
  if id == api_id then
    watched[id] = nil
  end
end

for name in pairs(classes) do
  local module = name:match "^mk%.(%l[%w_]*)$"
  if module then
    classes.mk.fields[module] = { { name = name } }
  end
end

return watched, on_call, on_return
