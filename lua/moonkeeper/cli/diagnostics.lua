-- moonkeeper diagnostics: writes one file for a bug report. It uses only methods that need no
-- quorum, and none that returns stored values or the settings, logs or traces of apps.
local cli = require "moonkeeper.cli"
local mk = require "moonkeeper"
local survey = require "moonkeeper.cli.survey"
local track_changes = require "moonkeeper.cli.events.changes"

-- Returns a member's reply, or nil. A failure is added to report.missing, because a partial report
-- is still useful. Only a lack of permission ends the command.
local function ask(report, node, method)
  local reply, err = survey.ask(node, method)
  if reply then
    return cli.decode(reply)
  end
  if err and err.code == "denied" then
    cli.fail_with(err)
  end
  local reason = "no address"
  if err then
    reason = err.message
  end
  table.insert(report.missing, ("%s of %s: %s"):format(method, node.id, reason))
end

-- Returns the element of report.nodes for a reachable survey.Node. Its metrics are a list of sample
-- lines, without the comments of the Prometheus format.
local function describe_node(report, node)
  local result = ask(report, node, "diagnostics") or {}
  local samples = mk.array {}
  for line in (result.metrics or ""):gmatch "[^\n]+" do
    if not line:find "^#" then
      samples[#samples + 1] = line
    end
  end
  result.metrics = samples
  result.status = cli.decode(node.status)
  result.hooks = ask(report, node, "hooks")
  return result
end

local function fetch_events(report, node)
  if not node.status then
    return {}
  end
  local reply = ask(report, node, "events") or {}
  return reply.events or {}
end

-- Fills report.events and report.crashes, oldest first. The histories of the nodes differ during a
-- partition, so the report has their union.
local function add_events(report, nodes)
  -- is_new(event) is true if the event is unknown so far, has recurred or has a new cause.
  local is_new = track_changes()
  local by_id = {}
  for _, node in ipairs(nodes) do
    for _, event in ipairs(fetch_events(report, node)) do
      if is_new(event) then
        by_id[event.id] = event
      end
    end
  end
  for _, event in pairs(by_id) do
    table.insert(report.events, event)
  end
  table.sort(report.events, function(a, b)
    if a.time_ms ~= b.time_ms then
      return a.time_ms < b.time_ms
    end
    return a.id < b.id
  end)
  for _, event in ipairs(report.events) do
    event.at = cli.format_time(event.time_ms)
    event.id = nil
    event.merged_ids = nil
    if event.kind == "node_crashed" then
      table.insert(report.crashes, event)
    end
  end
end

-- Takes what follows "://" in a URL. Returns a replacement for "://" and that text which shows only
-- the host, or nil if there is nothing to omit.
local function shorten_url(rest)
  local without_user = rest:gsub("^[^/]*@", "")
  local host = without_user:match "^[^/?#]*"
  -- With a later @, what looks like the host may be the start of a password that contains a slash.
  if rest:find "/.*@" then
    host = ""
  end
  if host == rest then
    return nil
  end
  return ("://%s/(omitted)"):format(host)
end

-- Reduces each URL in a table and its subtables to its scheme and host. Messages quote the errors
-- of scripts and programs, and any other part of a URL can be a credential.
local function shorten_urls(fields)
  for key, value in pairs(fields) do
    if type(value) == "table" then
      shorten_urls(value)
    elseif type(value) == "string" then
      fields[key] = value:gsub('://([^%s"]+)', shorten_url)
    end
  end
end

local function collect()
  local report = {
    client_version = cli.version(),
    collected_at = cli.format_time(cli.now_ms()),
    crashes = mk.array {},
    events = mk.array {},
    missing = mk.array {},
    nodes = {},
  }
  local nodes = survey.collect().nodes
  for _, node in ipairs(nodes) do
    if node.status then
      report.nodes[node.id] = describe_node(report, node)
    else
      table.insert(report.missing, node.id .. " is unreachable")
    end
  end
  add_events(report, nodes)
  shorten_urls(report)
  return report
end

-- Returns JSON with one line per field or list element, so that the file can be reviewed and
-- searched.
local function format_json(value, indent)
  if type(value) ~= "table" or next(value) == nil then
    return cli.to_json(value)
  end
  local lines = {}
  local inner = indent .. "  "
  if value[1] ~= nil then
    for i, element in ipairs(value) do
      lines[i] = inner .. cli.to_json(element)
    end
    return ("[\n%s\n%s]"):format(table.concat(lines, ",\n"), indent)
  end
  for name, field in pairs(value) do
    lines[#lines + 1] = ("%s%s: %s"):format(
      inner,
      cli.to_json(tostring(name)),
      format_json(field, inner)
    )
  end
  table.sort(lines)
  return ("{\n%s\n%s}"):format(table.concat(lines, ",\n"), indent)
end

local function run(args)
  local path = args[1]
    or os.date("!moonkeeper-diagnostics-%Y%m%dT%H%M%SZ.json", cli.now_ms() // 1000)
  local report = collect()
  for _, missing in ipairs(report.missing) do
    cli.note("incomplete: " .. missing)
  end
  local text = format_json(report, "")
  if path == "-" then
    return io.write(text, "\n")
  end
  local failure = cli.write_private_file(path, text .. "\n")
  if failure then
    cli.fail("io", failure, "Specify another file")
  end
  cli.confirm({ file = path, missing = report.missing, changed = true }, "wrote %s", path)
end

return {
  synopsis = "diagnostics [FILE]",
  max = 1,
  run = run,
  about = "Write the versions, settings, status, events, metrics and latest crashes of all reachable nodes "
    .. "to a JSON file, or to standard output if FILE is -. The default is moonkeeper-diagnostics-TIME.json. "
    .. "Requires the admin permission, but no quorum. The file has no logs of apps, but its messages can "
    .. "quote a failed check or upload, so review it before you share it.",
}
