-- Generates the versions of an app. A version is never modified after it has been returned.
local mk = require "moonkeeper"

---@class changes.Version
---@field script "custom"|"worker"|"leader"|"service" scripts/changing.lua, or a bundled script.
---@field work changes.Work[]
---@field hooks changes.Hook[] Empty unless the script is "custom".
---@field defect "load"|"hook"|"work"|nil

---@class changes.Work
---@field program string Identity of the program or unit, which survives all changes.
---@field name string
---@field kind "singleton"|"leader"
---@field edition string Changes with each edit.
---@field command "serve"|"serve-slowly"|"fail" Mock program.
---@field stop_ms integer Time after which a stopping program is killed.
---@field has_cleanup boolean
---@field is_reconciled boolean Whether the custom script changes the work without a restart of the app.

---@class changes.Hook The hooks that keep one topic of scripts/changing.lua in a file.
---@field topic string
---@field file string
---@field name string?
---@field edition string Changes with each edit, and is part of the file's content.
---@field delay_ms integer
---@field cmd "set"|"delete"|nil Filter of a commit hook.
---@field batch integer?
---@field account string? Name under which a commit hook reports to the ledger.
---@field is_broken boolean?
---@field is_reconciled boolean Whether the hooks change without a restart of the app.

local STATE_TOPICS = { "promotion", "promotion", "leader", "role", "term", "quorum", "members" }
local TOPICS = { "commit", "commit", "commit", "commit", "notices", table.unpack(STATE_TOPICS) }
local SCRIPTS =
  { "custom", "custom", "custom", "custom", "custom", "worker", "worker", "leader", "service" }
local KIND_OF_SCRIPT = { worker = "singleton", service = "singleton", leader = "leader" }

local versions = {}

local function pick(list)
  return list[math.random(math.max(1, #list))]
end
local function toss()
  return math.random(2) == 1
end
local function copy(version)
  return mk.json.decode(mk.json.encode(version))
end
local function insert_anywhere(list, item)
  table.insert(list, math.random(#list + 1), item)
end
local function remove_any(list)
  return table.remove(list, math.random(#list))
end

local serial = 0
local function new_name(prefix)
  serial = serial + 1
  return prefix .. serial
end

local function add_work(version)
  local work = {
    program = new_name "p",
    name = new_name "w",
    edition = new_name "e",
    kind = KIND_OF_SCRIPT[version.script] or pick { "singleton", "leader" },
    command = pick { "serve", "serve-slowly" },
    stop_ms = pick { 500, 2000, 8000 },
    has_cleanup = toss(),
    is_reconciled = toss(),
  }
  insert_anywhere(version.work, work)
  return work
end

local function add_hook(version, topic)
  local hook =
    { topic = topic, file = new_name(topic), edition = new_name "e", delay_ms = pick { 0, 200 } }
  -- A state hook may outlast a trial. The others would never catch up with their events.
  if topic ~= "commit" and topic ~= "notices" and math.random(8) == 1 then
    hook.delay_ms = 4000
  end
  hook.is_reconciled = toss()
  if toss() then
    hook.name = new_name "h"
  end
  if topic == "commit" then
    -- Replacing one unnamed hook with another cannot be told from an edit, so they share an
    -- account.
    hook.cmd, hook.batch, hook.account = "set", toss() and 5 or nil, hook.name or "unnamed"
  end
  insert_anywhere(version.hooks, hook)
  return hook
end

-- Each edit modifies a version and returns a description, or returns nil if it does not apply.

local function add(version, list)
  if list == version.work then
    return "add " .. add_work(version).program
  end
  if version.script == "custom" then
    return "add " .. add_hook(version, pick(TOPICS)).file
  end
end

local function label(item)
  return item.program or item.file
end

local function edit(_, list)
  local item = pick(list)
  if not item then
    return nil
  end
  item.edition = new_name "e"
  return "edit " .. label(item)
end

local function rename(_, list)
  local item = pick(list)
  if not item then
    return nil
  end
  item.name = new_name(item.program and "w" or "h")
  return "rename " .. label(item)
end

local function refilter(version)
  local hook = pick(version.hooks)
  if not hook or not hook.cmd then
    return nil
  end
  hook.cmd = hook.cmd == "set" and "delete" or "set"
  return "change the filter of " .. hook.file
end

local function reorder(_, list)
  if #list < 2 then
    return nil
  end
  table.insert(list, table.remove(list, math.random(#list - 1)))
  return "reorder " .. label(list[#list])
end

local function remove(version, list)
  -- The bundled scripts refuse an empty list.
  local count_min = version.script == "custom" and 0 or 1
  if #list > count_min then
    return "remove " .. label(remove_any(list))
  end
end

local function convert_work(version)
  local work = pick(version.work)
  if not work or version.script ~= "custom" then
    return nil
  end
  work.kind, work.is_reconciled = work.kind == "leader" and "singleton" or "leader", toss()
  return "convert " .. work.program
end

local function convert_app(version, list)
  local script = pick(SCRIPTS)
  if script == version.script or list ~= version.work or #list == 0 then
    return nil
  end
  version.script, version.hooks = script, {}
  for _, work in ipairs(version.work) do
    work.kind = KIND_OF_SCRIPT[script] or work.kind
  end
  return "convert the app"
end

local EDITS = {
  add,
  add,
  edit,
  edit,
  rename,
  rename,
  refilter,
  reorder,
  remove,
  remove,
  convert_work,
  convert_app,
}

--- Returns the first version of an app.
function versions.first()
  local version = { script = pick(SCRIPTS), work = {}, hooks = {} }
  for _ = 1, 2 do
    add(version, version.work)
  end
  for _ = 1, math.random(4) do
    add(version, version.hooks)
  end
  return version
end

--- Returns a working successor of a version, and a description of the difference.
function versions.next(previous)
  local version, edits, count = copy(previous), {}, pick { 1, 1, 2, 3 }
  while #edits < count do
    edits[#edits + 1] = pick(EDITS)(version, pick { version.work, version.hooks })
  end
  return version, table.concat(edits, ", ")
end

--- Returns a copy of a version without one piece of its work, or nil if none can be removed.
function versions.shrink(previous)
  local version = copy(previous)
  return remove(version, version.work) and version
end

--- Returns a copy of a version with a defect.
function versions.spoil(working)
  local version = copy(working)
  if version.script == "custom" and toss() then
    local topic, victim = pick(STATE_TOPICS), nil
    for _, hook in ipairs(version.hooks) do
      if hook.topic == topic then
        victim = hook
      end
    end
    victim = victim or add_hook(version, topic)
    version.defect, victim.is_broken = "hook", true
  elseif version.script ~= "service" and math.random(3) > 1 then
    local victim = pick(version.work) or add_work(version)
    version.defect, victim.command = "work", "fail"
  else
    version.defect = "load"
  end
  return version
end

--- Returns the source and the settings with which to deploy a version.
function versions.render(version)
  local entries, config = {}, { cannot_load = version.defect == "load" or nil }
  for i, work in ipairs(version.work) do
    entries[i] = {
      name = work.name,
      argv = { work.command, work.program, work.edition },
      stop_ms = work.stop_ms,
    }
    if version.script == "service" then
      entries[i] = {
        name = work.name,
        units = { work.program .. ".service" },
        stop_ms = 5000 + tonumber(work.edition:sub(2)),
      }
    end
  end
  if version.script ~= "custom" then
    config[({ worker = "workers", leader = "programs", service = "services" })[version.script]] =
      entries
    return "bundled:" .. version.script, config
  end
  config.hooks, config.fixed, config.reconciled = {}, {}, {}
  for _, hook in ipairs(version.hooks) do
    if hook.is_reconciled then
      table.insert(config.reconciled, { name = hook.file, hook = hook })
    else
      table.insert(config.hooks, hook)
    end
  end
  for i, work in ipairs(version.work) do
    entries[i].kind = work.kind
    if work.has_cleanup then
      entries[i].cleanup = { "clean-" .. work.kind, work.program, work.name }
    end
    table.insert(work.is_reconciled and config.reconciled or config.fixed, entries[i])
  end
  return "tests/scenarios/scripts/changing.lua", config
end

--- Returns a summary such as "worker: singleton w2=p1".
function versions.describe(version)
  local parts = {}
  for i, work in ipairs(version.work) do
    parts[i] = ("%s %s=%s"):format(work.kind, work.name, work.program)
  end
  for _, hook in ipairs(version.hooks) do
    parts[#parts + 1] = hook.file .. (hook.is_broken and "!" or "")
  end
  if version.defect then
    parts[#parts + 1] = "broken " .. version.defect
  end
  return ("%s: %s"):format(version.script, table.concat(parts, ", "))
end

versions.pick = pick

return versions
