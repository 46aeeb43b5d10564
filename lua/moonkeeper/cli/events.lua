-- moonkeeper events: prints the event history.
local cli = require "moonkeeper.cli"
local mk = require "moonkeeper"
local survey = require "moonkeeper.cli.survey"
local track_changes = require "moonkeeper.cli.events.changes"

local POLL_MS = 500
local STYLES = { warning = "warn", error = "bad", critical = "bad" }

---@class events.Reader
---@field since_ms integer
---@field app string? Value of --app.
---@field is_new fun(event: table): boolean
---@field node string? Node that sent the latest reply.
---@field version any Version of the history in that reply. A reply has no events while it is unchanged.

local function print_event(event)
  if cli.output == "json" then
    return cli.printf("%s", cli.to_json(event))
  end
  local repeated = ""
  if event.count > 1 then
    repeated = (" (the latest of %d similar events since %s)"):format(
      event.count,
      cli.format_time(event.first_ms)
    )
  end
  local line = ("%s  %-8s  %-18s  %s%s"):format(
    cli.format_time(event.time_ms),
    table.concat(event.nodes, ","),
    event.kind,
    cli.escape(event.message),
    repeated
  )
  if STYLES[event.severity] then
    cli.alert(STYLES[event.severity], "%s", line)
  else
    cli.printf("%s", line)
  end
end

-- Prints the selected events that are new, have recurred or have a new cause.
local function print_new(reader, events)
  for _, event in ipairs(events) do
    local matches_app = not reader.app or event.app == reader.app
    local is_selected = matches_app and event.time_ms >= reader.since_ms
    if is_selected and reader.is_new(event) then
      print_event(event)
    end
  end
  if not io.stdout:flush() then
    cli.exit(cli.EXIT_ERROR)
  end
end

-- Fetches the event history and prints any new events. Returns an error or nil.
local function poll(reader)
  local reply, err = cli.request("events", mk.null, reader.version)
  if err then
    return err
  end
  reader.node = reply.node
  reader.version = reply.version
  if reply.events then
    print_new(reader, cli.decode(reply.events))
  end
end

local function follow(reader)
  local was_failing = false
  while true do
    cli.sleep(POLL_MS)
    local err = poll(reader)
    if err and err.code == "denied" then
      cli.fail_with(err)
    end
    if err and not was_failing then
      cli.note("cannot read events; retrying: " .. err.message)
    end
    was_failing = err ~= nil
  end
end

local function run(_, flags)
  local reader = {
    since_ms = cli.past_time_flag(flags, "since") or math.mininteger,
    app = flags.app,
    is_new = track_changes(),
  }
  local err = poll(reader)
  if err then
    cli.fail_with(err)
  end
  local status = cli.request("status", reader.node)
  if status and survey.lacks_leader(status) then
    cli.note(
      ("%s has no leader, so recent events of other nodes may be missing"):format(reader.node)
    )
  end
  if flags.follow then
    follow(reader)
  end
end

return {
  synopsis = "events [--since TIME] [--app NAME] [-f]",
  run = run,
  about = "Show the recent events of the cluster, oldest first: leader changes and their causes, singleton "
    .. "moves, failed or skipped runs, deployments, and changes of membership and health. Each node keeps a "
    .. "copy, so this command does not need a quorum. With -o json, print one object per line.",
  flags = {
    { "since", "TIME", "earliest event: " .. cli.TIME_FORMATS },
    { "app", "NAME", "show only the events of this app" },
    { "follow", false, "keep printing new events", "f" },
  },
}
