-- moonkeeper apps logs: merges the recent output of apps from all nodes.
local cli = require "moonkeeper.cli"
local inspect = require "moonkeeper.cli.apps.inspect"

local DEFAULT_LINES = 100
local POLL_MS = 500
local PAGES_MAX = 32 -- page limit per member and poll; covers twice the output that a node retains
local CONTROL_EXCEPT_TAB = "[\0-\8\10-\31\127]"

---@class logs.Cursor
---@field epoch integer? Identifies the member's process. Nil until its first reply.
---@field next integer? Position of the next line in that process.
---@field is_failing boolean? The latest request failed.

---@class logs.Reader
---@field app string? Nil selects all apps.
---@field tail integer Number of recent lines to start with.
---@field members string[]
---@field cursors table<string, logs.Cursor> By member ID.
---@field exit_code integer

-- Quotes text that matches the pattern or could contain terminal control sequences.
local function quote(text, pattern)
  if utf8.len(text) and not text:find(pattern) then
    return text
  end
  -- %q writes a line feed as a backslash and a line feed, which this turns into \n.
  return (("%q"):format(text):gsub("\n", "n"))
end

local function format_fields(fields)
  local parts = {}
  for key, value in pairs(fields) do
    if key ~= "app" and key ~= "traceback" then
      parts[#parts + 1] = (" %s=%s"):format(
        quote(key, '[%c "=]'),
        quote(tostring(value), '[%c "=]')
      )
    end
  end
  table.sort(parts)
  return table.concat(parts)
end

local function print_line(line)
  if cli.output == "json" then
    return cli.printf("%s", cli.to_json(line))
  end
  local message = quote(line.message, CONTROL_EXCEPT_TAB)
  if cli.output == "simple" then
    return cli.printf("%s", message)
  end
  cli.printf(
    "%s.%03dZ %-5s %s %s: %s%s",
    os.date("!%Y-%m-%dT%H:%M:%S", line.time_ms // 1000),
    line.time_ms % 1000,
    line.level,
    line.node,
    line.app,
    message,
    format_fields(line.fields)
  )
  for frame in tostring(line.fields.traceback or ""):gmatch "[^\n\t]+" do
    cli.printf("    %s", quote(frame, "%c"))
  end
end

-- Prints the newest `count` lines, or all lines, in time order. The sort is stable.
local function print_merged(lines, count)
  local position = {}
  for i, line in ipairs(lines) do
    position[line] = i
  end
  table.sort(lines, function(a, b)
    if a.time_ms ~= b.time_ms then
      return a.time_ms < b.time_ms
    end
    return position[a] < position[b]
  end)
  for i = math.max(1, #lines - (count or #lines) + 1), #lines do
    print_line(lines[i])
  end
  if not io.stdout:flush() then
    cli.exit(cli.EXIT_ERROR)
  end
end

-- Appends a member's new log lines to `lines` and advances the member's cursor. Returns an error or
-- nil.
local function read_member(reader, id, cursor, lines)
  for _ = 1, PAGES_MAX do
    -- The first request asks for the latest lines, and the later ones continue from the cursor.
    local tail
    if not cursor.epoch then
      tail = reader.tail
    end
    local page, err = inspect.request(id, "app_logs", reader.app, tail, cursor.epoch, cursor.next)
    if err then
      return err
    end
    if cursor.epoch and page.epoch ~= cursor.epoch then
      cli.note(id .. " has restarted; its last lines before the restart may be missing")
    elseif cursor.epoch and page.gap then
      cli.note(id .. " discarded some lines before they could be read")
    end
    for _, line in ipairs(cli.decode(page.lines)) do
      line.node = id
      lines[#lines + 1] = line
    end
    cursor.epoch = page.epoch
    cursor.next = page.next
    if not page.more then
      break
    end
  end
end

-- Returns the new log lines from all members. Reports an unreachable member once per outage.
local function poll(reader)
  local lines = {}
  for _, id in ipairs(reader.members) do
    local cursor = reader.cursors[id] or {}
    local err = read_member(reader, id, cursor, lines)
    if err and not cursor.is_failing then
      reader.exit_code = inspect.report(id, err)
    end
    reader.cursors[id] = cursor
    cursor.is_failing = err ~= nil
  end
  return lines
end

return function(args, flags)
  local reader = {
    app = args[1],
    tail = cli.integer_flag(flags, "lines") or DEFAULT_LINES,
    members = inspect.members(flags),
    cursors = {},
    exit_code = 0,
  }
  local lines = poll(reader)
  -- An empty log may mean that the name is misspelled. With --follow, the app may be yet to start.
  if reader.app and #lines == 0 and not flags.follow then
    inspect.check_app(reader.members, reader.app, flags)
  end
  print_merged(lines, reader.tail)
  while flags.follow do
    cli.sleep(POLL_MS)
    reader.members = inspect.try_members(flags) or reader.members
    print_merged(poll(reader))
  end
  cli.exit(reader.exit_code)
end
