-- Finds the local variables and the largest tables of a running app, by following references from
-- Lua's registry. The app keeps running and may be short of memory, so a search yields often and
-- visits a bounded number of objects. The variables of moonkeeper's own modules are not reported.
--
-- There are two breadth-first searches. Heap.scan() starts at the registry and records the upvalues
-- and stack variables of the app's code. Heap:list_largest() starts at those variables, the globals
-- and the modules, and counts the entries of each table that it reaches.
local core = require "moonkeeper.core"
local format = require "moonkeeper.runtime.console.format"
local names = require "moonkeeper.util.names"

local OBJECTS_MAX = 30000 -- objects that the search for variables visits
-- That search stops adding tables earlier, to leave room for functions and tasks, which have the
-- variables.
local DATA_OBJECTS_MAX = OBJECTS_MAX // 2
local TABLES_MAX = OBJECTS_MAX // 4 -- candidates for the largest table
local CHILDREN_MAX = 500 -- entries that are followed in each table
local FRAMES_MAX = 50 -- stack frames that are examined in each task
local USES_MAX = 6 -- source lines that are shown for each table
local PATH_KEYS_MAX = 8 -- keys that are shown in the path of a table
-- The amounts of work between two opportunities to yield.
local VISITED_PER_SLICE = 64
local COUNTED_PER_SLICE = 50000

local function is_app_code(info)
  return info.what ~= "C" and info.source ~= "=console" and not info.source:find "^@moonkeeper/"
end

---@class heap.Variable An upvalue, or a variable on the stack of a task.
---@field name string
---@field file string
---@field place string "FILE:LINE"
---@field fn function? For an upvalue, a function that has it.
---@field index integer? Its position among the upvalues of that function.
---@field value any For a variable on a stack, its value during the search.

---@class heap.Table
---@field value table
---@field key any Its key in `parent`, or else the name of its variable or module.
---@field parent heap.Table?
---@field file string? File of the local variable through which the table was found.
---@field count integer? Number of entries.

---@class heap.Heap
---@field inspector table Lua's unrestricted debug library, and list_files() for the app's source.
---@field variables table<string, heap.Variable[]> By name.
---@field hidden heap.Variable[] Variables of third-party libraries, whose names could clash with the app's.
---@field is_partial boolean? True if a limit has kept a search from visiting some object.
---@field may_lack_variables boolean? True if the search for variables has reached any of its limits.
local Heap = {}
Heap.__index = Heap

-- Calls visit(key, value) for the first entries of a table. Returns true if there are more.
function Heap:sample(t, visit)
  local count = 0
  for key, value in self.inspector.next, t do
    count = count + 1
    if count > CHILDREN_MAX then
      return true
    end
    visit(key, value)
  end
end

-- ---- variables ----------------------------------------------------------------------------------

-- Records a variable of the function that the debug information `info` describes. Lua's own slots,
-- such as "(for state)", have no valid name and are skipped.
function Heap:add_variable(variable, info, line)
  if variable.name == "_ENV" or not format.is_name(variable.name) then
    return
  end
  variable.file = info.source:sub(2) -- without the "@"
  variable.place = ("%s:%d"):format(info.short_src, line)
  if info.source:find "lua_modules/" then
    return table.insert(self.hidden, variable)
  end
  self.variables[variable.name] = self.variables[variable.name] or {}
  table.insert(self.variables[variable.name], variable)
end

-- Each function calls follow(value) for the values to which an object of its type refers.
local EXPAND = {}

---@param self heap.Heap
function EXPAND.table(self, t, follow)
  local has_more = self:sample(t, function(_, value)
    follow(value)
  end)
  if has_more then
    self.may_lack_variables = true
  end
  follow(self.inspector.getmetatable(t))
end

---@param self heap.Heap
function EXPAND.userdata(self, userdata, follow)
  for index = 1, math.maxinteger do
    local value, exists = self.inspector.getuservalue(userdata, index)
    if not exists then
      return
    end
    follow(value)
  end
end

---@param self heap.Heap
EXPAND["function"] = function(self, fn, follow, seen)
  local info = self.inspector.getinfo(fn, "Su")
  for index = 1, info.nups do
    local id = self.inspector.upvalueid(fn, index)
    local name, value = self.inspector.getupvalue(fn, index)
    -- Closures that share an upvalue have the same ID for it, so it is recorded once.
    if is_app_code(info) and not seen[id] then
      seen[id] = true
      self:add_variable({ name = name, fn = fn, index = index }, info, info.linedefined)
    end
    follow(value)
  end
end

---@param self heap.Heap
function EXPAND.thread(self, thread, follow)
  for level = 0, FRAMES_MAX do
    local info = self.inspector.getinfo(thread, level, "Slf")
    -- The search of a stack ends at a frame of the console, whose variables are not the app's.
    if not info or info.source:find "^@moonkeeper/runtime/console" then
      return
    end
    follow(info.func)
    for index = 1, math.maxinteger do
      local name, value = self.inspector.getlocal(thread, level, index)
      if not name then
        break
      end
      if is_app_code(info) then
        self:add_variable({ name = name, value = value }, info, info.currentline)
      end
      follow(value)
    end
  end
  if self.inspector.getinfo(thread, FRAMES_MAX + 1, "l") then
    self.may_lack_variables = true
  end
end

--- Returns a heap.Heap with the variables that the app has now.
---@param inspector table Lua's unrestricted debug library.
function Heap.scan(inspector)
  local self = setmetatable({ inspector = inspector, variables = {}, hidden = {} }, Heap)
  local queue = {}
  local seen = {}
  local function follow(value)
    -- A Heap is skipped, because it refers to everything that a search has found.
    if not EXPAND[type(value)] or seen[value] or inspector.getmetatable(value) == Heap then
      return
    end
    local limit = type(value) == "table" and DATA_OBJECTS_MAX or OBJECTS_MAX
    if #queue >= limit then
      self.is_partial = true
      self.may_lack_variables = true
    else
      seen[value] = true
      queue[#queue + 1] = value
    end
  end
  follow(inspector.getregistry())
  for i, object in ipairs(queue) do -- The queue grows during the loop.
    EXPAND[type(object)](self, object, follow, seen)
    if i % VISITED_PER_SLICE == 0 then
      core.checkpoint()
    end
  end
  return self
end

function Heap:read(variable)
  if not variable.fn then
    return variable.value
  end
  local _, value = self.inspector.getupvalue(variable.fn, variable.index)
  return value
end

function Heap:write(variable, value)
  if not variable.fn then
    error(("cannot set %s: it belongs to a running function"):format(variable.name), 0)
  end
  self.inspector.setupvalue(variable.fn, variable.index, value)
end

-- Returns the variables with a name at a place, which is nil, a file or FILE:LINE. An upvalue also
-- appears on the stack for as long as the function that declares it is running, so upvalues take
-- precedence.
function Heap:match(name, place)
  local upvalues = {}
  local others = {}
  for _, variable in ipairs(self.variables[name] or {}) do
    if not place or place == variable.place or place == variable.place:match "^(.*):" then
      table.insert(variable.fn and upvalues or others, variable)
    end
  end
  return upvalues[1] and upvalues or others
end

--- Returns a variable, or raises an error. Unless `must_be_unique`, variables with equal values
--- count as one.
function Heap:select_variable(name, place, must_be_unique)
  local matches = self:match(name, place)
  local first = matches[1]
  if not first then
    error(("there is no local variable %s; see locals()"):format(name), 0)
  end
  for i = 2, #matches do
    if must_be_unique or not rawequal(self:read(first), self:read(matches[i])) then
      error(
        (
          "there are %d local variables named %s; "
          .. 'pass a place from locals(), as in getlocal("%s", "%s")'
        ):format(#matches, name, name, first.place),
        0
      )
    end
  end
  return first
end

--- Returns the variables at a place, sorted by name.
function Heap:list_variables(place)
  local list = {}
  for _, name in ipairs(names.sorted_keys(self.variables)) do
    local matches = self:match(name, place)
    table.move(matches, 1, #matches, #list + 1, list)
  end
  return list
end

-- ---- tables -------------------------------------------------------------------------------------

-- The result is approximate if the app changes the table meanwhile, which can also make `next`
-- fail.
function Heap:count_entries(t)
  local count = 0
  pcall(function()
    for _ in self.inspector.next, t do
      count = count + 1
      if count % COUNTED_PER_SLICE == 0 then
        core.checkpoint()
      end
    end
  end)
  core.checkpoint()
  return count
end

-- Returns the set of the tables of Lua's and moonkeeper's own libraries.
local function find_library_tables()
  local found = { [_G] = true, [package] = true, [io] = true }
  for name, module in pairs(package.loaded) do
    if name:find "^moonkeeper" or rawequal(rawget(_G, name), module) then
      found[module] = true
    end
  end
  return found
end

--- Returns the tables that the app can reach, nearest first.
---@return heap.Table[]
function Heap:list_tables()
  local list = {}
  local seen = find_library_tables()
  local function add(value, key, parent, file)
    if type(value) ~= "table" or seen[value] then
      return
    end
    if #list < TABLES_MAX then
      seen[value] = true
      list[#list + 1] = { value = value, key = key, parent = parent, file = file }
    else
      self.is_partial = true
    end
  end
  local function add_variables(variables)
    for _, variable in ipairs(variables) do
      add(self:read(variable), variable.name, nil, variable.file)
    end
  end
  for _, name in ipairs(names.sorted_keys(self.variables)) do
    add_variables(self.variables[name])
  end
  add_variables(self.hidden)
  for _, roots in ipairs { _G, package.loaded } do
    self:sample(roots, function(name, value)
      add(value, tostring(name))
    end)
  end
  -- The list grows during this loop, which makes the search breadth-first.
  for _, entry in ipairs(list) do
    local before = #list
    local has_more = self:sample(entry.value, function(key, value)
      add(value, key, entry, entry.file)
    end)
    -- Skipped entries are assumed to contain tables only if the sampled ones did.
    if has_more and #list > before then
      self.is_partial = true
    end
    core.checkpoint()
  end
  return list
end

local function format_path(entry, depth)
  if not entry.parent then
    return entry.key
  end
  local prefix = "(...)"
  if depth < PATH_KEYS_MAX then
    prefix = format_path(entry.parent, depth + 1)
  end
  if format.is_name(entry.key) then
    return prefix .. "." .. entry.key
  end
  return ("%s[%s]"):format(prefix, format.summary(entry.key))
end

-- The plain search comes first, because it is much faster than the pattern.
local function has_word(line, word)
  return line:find(word, 1, true) and line:find("%f[%w_]" .. word .. "%f[^%w_]")
end

-- Adds the lines of a file that mention the name. One "..." stands for all lines beyond USES_MAX.
local function add_uses(uses, path, text, name)
  local number = 0
  for line in text:gmatch "[^\n]*" do
    number = number + 1
    if #uses < USES_MAX and has_word(line, name) then
      table.insert(uses, ("%s:%d"):format(path, number))
    elseif #uses == USES_MAX and has_word(line, name) then
      table.insert(uses, "...")
    end
  end
  core.checkpoint()
end

-- A local variable is visible only in its own file. Other names are also looked for in the rest of
-- the app, except in third-party libraries.
local function may_use(path, entry)
  if path == entry.file then
    return true
  end
  local is_local = entry.file and not entry.parent
  return not is_local and not path:find "lua_modules/"
end

-- Returns the source lines that mention the table or, if its key is data, the nearest enclosing
-- table.
local function find_uses(entry, files)
  local uses = {}
  while entry and not uses[1] do
    if format.is_name(entry.key) then
      for _, path in ipairs(names.sorted_keys(files)) do
        if may_use(path, entry) then
          add_uses(uses, path, files[path], entry.key)
        end
      end
    end
    entry = entry.parent
  end
  return uses
end

--- Returns { count, path, uses } for the tables with the most entries. `uses` lists source lines.
function Heap:list_largest(limit)
  local tables = self:list_tables()
  local largest = {}
  local files = self.inspector.list_files()
  for _, entry in ipairs(tables) do
    entry.count = self:count_entries(entry.value)
  end
  table.sort(tables, function(a, b)
    return a.count > b.count
  end)
  for i = 1, math.min(limit, #tables) do
    local entry = tables[i]
    largest[i] =
      { count = entry.count, path = format_path(entry, 1), uses = find_uses(entry, files) }
  end
  return largest
end

return Heap
