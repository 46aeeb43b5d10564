-- Prints what the programs of a rejected version have written. The reason for the rejection omits
-- that, because it is stored in the cluster. A user who may deploy may also read logs.
local cli = require "moonkeeper.cli"
local inspect = require "moonkeeper.cli.apps.inspect"

local LINES_READ = 100
local LINES_SHOWN = 20

-- Returns what the app's programs have printed on a node since `since_ms`. Only such log lines have
-- the field `stream`. Duplicates are omitted, because a failed program is usually repeated.
local function read_output(id, app, since_ms)
  local page = cli.request("app_logs", id, app, LINES_READ)
  if not page then
    return {}
  end
  local texts = {}
  local is_listed = {}
  for _, line in ipairs(cli.decode(page.lines)) do
    if line.fields.stream and line.time_ms >= since_ms and not is_listed[line.message] then
      is_listed[line.message] = true
      table.insert(texts, line.message)
    end
  end
  return texts
end

local function print_output(id, texts)
  if #texts > 0 then
    cli.note(("output of the programs on %s:"):format(id))
  end
  for i = math.max(1, #texts - LINES_SHOWN + 1), #texts do
    cli.note("  " .. texts[i]:gsub("%c", " ")) -- Output must not control the terminal.
  end
end

-- `version` is the record of the rejected version, and its `failure` is the reason. Only the nodes
-- that the reason names are asked. The others would repeat the output, or may be down.
return function(app, version)
  local is_named = {}
  for word in version.failure:gmatch "[%w_.-]+" do
    is_named[word] = true
  end
  for _, id in ipairs(inspect.try_members {} or {}) do
    if is_named[id] then
      print_output(id, read_output(id, app, version.wall_ms))
    end
  end
end
