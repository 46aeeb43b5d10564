-- The template language: text with embedded Lua. A template is translated into one chunk, in which
-- its text appears as string literals. Values only ever pass through write(), so they are never
-- evaluated.
--
--   <% code %>   <%= expression %>   <%# comment %>   <%% for a literal <%
local language = {}

-- ---- translation --------------------------------------------------------------------------------

local function count_newlines(text)
  return select(2, text:gsub("\n", ""))
end

-- Returns the statement for the inside of a tag.
local function translate_tag(kind, code)
  if kind == "=" then
    return ("__write((%s\n));"):format(code) -- The code may end in a comment.
  end
  if kind == "#" then
    return ""
  end
  return code
end

-- Parses the tag whose "<%" is at `open`, and whose "%>" is at `close`. Returns its code, the
-- number of blanks before it that disappear, and the last position of the source that it takes.
--
-- A tag that inserts nothing and is alone on its line disappears with that line. Any tag that ends
-- in "-%>" takes the following line break with it.
local function parse_tag(source, preceding_text, kind, open, close)
  local code, dash = source:sub(open + #"<%" + #kind, close - 1):match "^(.-)(%-?)$"
  local last = close + 1
  local rest_of_line = source:match("^[ \t]*\r?\n", last + 1)
  if not rest_of_line then
    return code, 0, last
  end
  local indent = #preceding_text:reverse():match "^[ \t]*"
  local indent_start = open - indent
  local starts_line = indent_start == 1 or source:find("^\n", indent_start - 1)
  if kind ~= "=" and starts_line then
    return code, indent, last + #rest_of_line
  end
  if dash == "-" then
    return code, 0, last + #rest_of_line
  end
  return code, 0, last
end

-- Returns the chunk and, for each of its lines, the line in the template. Raises an error for an
-- unclosed tag.
-- For example, `port <%= n %>` becomes the statements `__write("port ");` and `__write((n));`.
local function translate(source)
  local statements = {}
  local lines = {}
  local line = 1
  local at = 1 -- first position of the source that has not been translated
  -- Adds the statement that stands for the source up to `last`.
  local function add(statement, last)
    local source_newlines = count_newlines(source:sub(at, last))
    statements[#statements + 1] = statement
    -- A statement can have more lines than its source. The extra ones map to the last line of the
    -- source.
    for i = 0, count_newlines(statement) do
      lines[#lines + 1] = line + math.min(i, source_newlines)
    end
    line = line + source_newlines
    at = last + 1
  end
  local function add_text(text, last)
    add(("__write(%q);"):format(text), last)
  end

  while true do
    -- `open` and `inside` are the first and the last position of "<%", "<%=", "<%#" or "<%%".
    local open, inside, kind = source:find("<%%([=#%%]?)", at)
    if not open then
      break
    end
    local text = source:sub(at, open - 1)
    local close = source:find("%>", inside + 1, true)
    if kind == "%" then
      add_text(text .. "<%", inside)
    elseif not close then
      error(("line %d: <%% has no matching %%>"):format(line + count_newlines(text)), 0)
    else
      local code, indent, last = parse_tag(source, text, kind, open, close)
      add_text(text:sub(1, #text - indent), open - 1)
      add(translate_tag(kind, code), last)
    end
  end
  add_text(source:sub(at), #source)
  return "local _ENV, __write = ...; " .. table.concat(statements, "\n"), lines
end

-- ---- environment --------------------------------------------------------------------------------

-- The order of Lua's own `pairs` differs between processes, which would cause a reload after each
-- restart.
local function sorted_pairs(map)
  if type(map) ~= "table" then
    error("pairs expects a table, got " .. type(map), 2)
  end
  local keys = {}
  local i = 0
  for key in pairs(map) do
    keys[#keys + 1] = key
  end
  table.sort(keys, function(a, b)
    if type(a) ~= type(b) then
      return type(a) < type(b)
    end
    return a < b
  end)
  return function()
    i = i + 1
    return keys[i], map[keys[i]]
  end
end

local STANDARD = {
  assert = assert,
  error = error,
  ipairs = ipairs,
  pairs = sorted_pairs,
  select = select,
  tonumber = tonumber,
  tostring = tostring,
  type = type,
  math = math,
  string = string,
  table = table,
}

local function copy(value)
  if type(value) ~= "table" then
    return value
  end
  local result = setmetatable({}, getmetatable(value))
  for key, element in pairs(value) do
    result[key] = copy(element)
  end
  return result
end

-- Returns the globals for one rendering, none of which reads a clock or has an effect. The standard
-- libraries are copied, so that a template cannot change them for later renderings.
local function new_environment(variables)
  local env = copy(STANDARD)
  env.math.random = nil
  env.math.randomseed = nil
  for name, value in pairs(variables) do
    env[name] = value
  end
  return setmetatable(env, {
    __index = function(_, name)
      error(("unknown variable %s"):format(name), 2)
    end,
  })
end

-- ---- rendering ----------------------------------------------------------------------------------

local BYTES_MAX = 4000000 -- With the header of the undo file, it must fit the 4 MiB of mk.fs.
local PARTS_MAX = 1000 -- A short part needs several times its size, so parts are joined early.
local PRINTABLE = { string = true, number = true, boolean = true }

-- The message handler of a rendering. Errors from `assert` and from libraries lack a position, so
-- it prefixes them with the template's innermost one in the traceback, where each frame begins with
-- a tab.
local function locate(err)
  local message = tostring(err)
  local trace = debug.traceback()
  if message:find "^template:%d+:" then
    return message
  end
  return (trace:match "\ttemplate:%d+: " or ""):sub(2) .. message
end

--- Returns a function that renders the source with a table of global variables. Both functions
--- return nil and a message that names the template's line on failure.
function language.compile(source)
  local is_closed, code, lines = pcall(translate, source)
  if not is_closed then
    return nil, code
  end
  local function name_line(number)
    return "line " .. (lines[tonumber(number)] or number)
  end
  local chunk, syntax_error = load(code, "=template", "t", {})
  if not chunk then
    -- Lua's message refers to the chunk, whose line numbers and calls of __write the author has
    -- never seen.
    return nil,
      (syntax_error
        :gsub("line (%d+)", name_line)
        :gsub("^template:(%d+)", name_line)
        :gsub("'__write'", "the end of a tag"))
  end
  return function(variables)
    local chunks = {}
    local parts = {}
    local size_bytes = 0
    local function write(value)
      if value == nil then
        error("the value is nil", 2)
      end
      if not PRINTABLE[type(value)] then
        error("cannot insert a " .. type(value), 2)
      end
      parts[#parts + 1] = tostring(value)
      size_bytes = size_bytes + #parts[#parts]
      if size_bytes > BYTES_MAX then
        error(("the rendering exceeds %d MB"):format(BYTES_MAX // 1000000), 2)
      end
      if #parts == PARTS_MAX then
        chunks[#chunks + 1] = table.concat(parts)
        parts = {}
      end
    end
    local ok, message = xpcall(chunk, locate, new_environment(variables), write)
    if not ok then
      return nil, (message:gsub("^template:(%d+)", name_line))
    end
    chunks[#chunks + 1] = table.concat(parts)
    return table.concat(chunks)
  end
end

return language
