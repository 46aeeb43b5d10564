-- moonkeeper apps trace: merges the recent actions of an app from all nodes.
-- src/script/debug/trace.h defines the records.
--
-- Frequent actions must not hide rare ones, so the limit of --lines applies to each group of
-- similar actions. The actions of a group have the same site and class. A site is a source line
-- with its callers, node, version and outcome. A class is the rough form of the subject, which is a
-- key, URL, program or name.
--
-- For example, if a line writes "order/17", "order/18" and "config", the first two subjects have
-- the same class. By default, the output has its latest 10 writes of orders and its latest 10
-- writes of "config".
--
-- Each poll reads the new records of every member in pages, keeps the ones that the flags select,
-- and sorts them by time. The result is printed or, with --report, written as HTML. --follow
-- repeats the poll.
local cli = require "moonkeeper.cli"
local format_duration = require "moonkeeper.util.format_duration"
local inspect = require "moonkeeper.cli.apps.inspect"
local mk = require "moonkeeper"
local names = require "moonkeeper.util.names"
local write_report = require "moonkeeper.cli.apps.trace_report"

local LINES = 10
local CLASSES_MAX = 20 -- per site; any further classes of subjects count as one
local REPORT_ACTIONS_MAX = 20000 -- keeps the page small enough for a browser
local REPORT_LIMIT_DIVISOR = 4 -- reduces the limit per group while a report is too large
local UNLIMITED = 0 -- as a limit per group
local LIBRARY_PATTERN = "^.*/share/lua/5%.4/"
local ANY_TIME_US <const> = 0
local POLL_MS = 500
local PAGES_MAX = 256 -- per member and poll
local KINDS = {
  "hook",
  "write",
  "read",
  "http",
  "socket",
  "message",
  "program",
  "file",
  "acquire",
  "hold",
  "error",
}
local IS_NORMAL = { ok = true, sent = true, pending = true, canceled = true, ["exit 0"] = true }

---@class trace.Cursor
---@field epoch integer? Start time of the member's process in microseconds. Nil until its first reply.
---@field next integer? Position of the next record in that process.
---@field restarted_us integer? The epoch, if the member has restarted since its first reply.
---@field is_failing boolean? The latest request failed.

---@class trace.Reader
---@field app string
---@field flags table
---@field members string[]
---@field since_ms integer
---@field until_ms integer
---@field cursors table<string, trace.Cursor> By member ID.
---@field first_us integer? Time of the earliest action that was read, even if it was not selected.
---@field notes string[] Remarks about the latest poll, which are printed after its actions.
---@field exit_code integer

---The actions of one poll.
---@class trace.Batch
---@field groups table<string, { action: table, position: integer }[]> `position` is the order of arrival.
---@field class_counts table<string, integer> By site.
---@field starts { id: string, time_us: integer }[] Processes that have replied for the first time.
---@field count integer Number of selected actions, including those beyond the limit.
---@field limit integer Number of actions to keep in each group.

local function format_time(us)
  return ("%s.%03dZ"):format(os.date("!%Y-%m-%dT%H:%M:%S", us // 1000000), us // 1000 % 1000)
end

local function add_note(reader, format, ...)
  table.insert(reader.notes, format:format(...))
end

-- ---- selecting ----------------------------------------------------------------------------------

local function is_failure(outcome)
  local is_good_http_status = outcome:find "^[123]%d%d$"
  return not IS_NORMAL[outcome] and not is_good_http_status
end

-- Subjects have the same class if they agree in their first directory, and in whether they contain
-- a digit.
-- A directory with a digit in its name is ignored. The class of "order/17" is "order/0", and the
-- class of "config" is empty.
local function classify_subject(subject)
  local directory = subject:match "^[^%d/]*/" or ""
  if subject:find "%d" then
    return directory .. "0"
  end
  return directory
end

-- Returns the text, with hexadecimal escapes for all non-ASCII bytes unless it is valid UTF-8.
local function escape_binary(text)
  if utf8.len(text) then
    return text
  end
  return (text:gsub("[\128-\255]", function(byte)
    return ("\\x%02x"):format(byte:byte())
  end))
end

-- Returns the action in a record of the member `id`, and a text that identifies its site.
local function to_action(id, record)
  -- The first element is the app. A record can stand for `count` repetitions of an action, and
  -- `index` is the log index of its last write, or 0.
  local _, origin, outcome, subject, time_us, duration_us, count, index = table.unpack(record)
  local version, kind, call, source, callers = table.unpack(origin)
  local action = {
    node = id,
    time_us = time_us,
    duration_us = duration_us,
    kind = kind,
    call = call,
    subject = escape_binary(subject),
    source = source,
    callers = mk.array {},
    outcome = outcome,
    count = count,
    failed = is_failure(outcome),
    version = version > 0 and version or nil,
    index = index > 0 and index or nil,
  }
  for line in callers:gmatch "[^\t]+" do
    table.insert(action.callers, line)
  end
  return action, table.concat({ id, version, kind, call, source, callers, outcome }, "\n")
end

local function is_selected(reader, action)
  local flags = reader.flags
  local start_ms = action.time_us // 1000
  local end_ms = (action.time_us + action.duration_us) // 1000
  if end_ms < reader.since_ms or start_ms > reader.until_ms then
    return false
  end
  if flags.kind and action.kind ~= flags.kind then
    return false
  end
  if flags.failed and not action.failed then
    return false
  end
  return action.subject:find(flags.subject or "", 1, true) ~= nil
end

local function is_earlier(a, b)
  if a.action.time_us ~= b.action.time_us then
    return a.action.time_us < b.action.time_us
  end
  return a.position < b.position
end

-- Sorts a group, and returns a list of its latest `limit` items. The items do not arrive in order
-- of time, because a node restores its saved records while apps already add new ones.
local function keep_latest(items, limit)
  table.sort(items, is_earlier)
  return table.move(items, math.max(1, #items - limit + 1), #items, 1, {})
end

local function add_action(batch, action, site)
  local key = site .. "\n" .. classify_subject(action.subject)
  if not batch.groups[key] then
    batch.class_counts[site] = (batch.class_counts[site] or 0) + 1
    if batch.class_counts[site] > CLASSES_MAX then
      key = site -- the one group for all further classes
    end
  end
  local items = batch.groups[key] or {}
  batch.count = batch.count + 1
  items[#items + 1] = { action = action, position = batch.count }
  -- Trimming sorts the group, so it is put off until the group has twice as many actions as it
  -- keeps.
  if #items // 2 >= batch.limit then
    items = keep_latest(items, batch.limit)
  end
  batch.groups[key] = items
end

-- Adds the selected records to a batch, except records that ended before `ended_after_us`.
local function add_records(reader, batch, id, records, ended_after_us)
  for _, record in ipairs(cli.decode(records)) do
    local action, site = to_action(id, record)
    reader.first_us = math.min(reader.first_us or action.time_us, action.time_us)
    if action.time_us + action.duration_us >= ended_after_us and is_selected(reader, action) then
      add_action(batch, action, site)
    end
  end
end

-- Returns the actions that the groups of a batch keep, in order of time.
local function sort_batch(batch)
  local list = {}
  for _, items in pairs(batch.groups) do
    local latest = keep_latest(items, batch.limit)
    table.move(latest, 1, #latest, #list + 1, list)
  end
  table.sort(list, is_earlier)
  for i, item in ipairs(list) do
    list[i] = item.action
  end
  return list
end

-- ---- reading ------------------------------------------------------------------------------------

local function advance_cursor(cursor, page)
  if cursor.epoch and page.epoch ~= cursor.epoch then
    cursor.restarted_us = page.epoch
  end
  cursor.epoch = page.epoch
  cursor.next = page.next
end

-- Adds the actions that have not ended yet, which the last page of a member lists.
local function add_pending(reader, batch, id, page)
  add_records(reader, batch, id, page.pending, ANY_TIME_US)
  if page.omitted > 0 then
    add_note(reader, "%s has %d more pending actions", id, page.omitted)
  end
end

-- Adds a member's new actions to the batch and advances the member's cursor. Returns an error or
-- nil.
local function read_member(reader, id, cursor, batch)
  local is_first_poll = not cursor.epoch
  local discarded_us
  for number = 1, PAGES_MAX do
    local page, err = inspect.request(id, "app_trace", reader.app, cursor.epoch, cursor.next)
    if err then
      return err
    end
    if page.epoch ~= cursor.epoch then
      table.insert(batch.starts, { id = id, time_us = page.epoch })
    end
    advance_cursor(cursor, page)
    -- After a restart, the member repeats the actions that it has saved. They have been read
    -- before, so only the actions that end after the restart are added.
    add_records(reader, batch, id, page.records, cursor.restarted_us or ANY_TIME_US)
    if #page.discarded > 0 then
      -- The element is { app, time of the latest record that the member has discarded }.
      discarded_us = page.discarded[1][2]
    end
    if not page.more then
      if is_first_poll then
        add_pending(reader, batch, id, page)
      end
      break
    end
    if number == PAGES_MAX then
      add_note(reader, "%s records actions faster than they can be read", id)
    end
  end
  if discarded_us and discarded_us // 1000 >= reader.since_ms then
    add_note(
      reader,
      "%s has discarded some of the most frequent actions up to %s",
      id,
      format_time(discarded_us)
    )
  end
end

-- Notes each node that has started within the displayed period.
local function note_starts(reader, starts)
  local period_start_us = reader.first_us or 0
  if reader.flags.since then
    period_start_us = reader.since_ms * 1000
  end
  for _, start in ipairs(starts) do
    if start.time_us > period_start_us then
      add_note(
        reader,
        "%s started at %s; any actions that it had not saved before are missing",
        start.id,
        format_time(start.time_us)
      )
    end
  end
end

-- Returns the new actions of all members. Notes an unreachable member once per outage.
local function poll(reader, limit)
  local batch = {
    groups = {},
    class_counts = {},
    starts = {},
    count = 0,
    limit = limit == UNLIMITED and math.maxinteger or limit,
  }
  reader.notes = {}
  for _, id in ipairs(reader.members) do
    local cursor = reader.cursors[id] or {}
    local err = read_member(reader, id, cursor, batch)
    if err and not cursor.is_failing then
      add_note(
        reader,
        "cannot inspect %s: %s; its actions are missing",
        id,
        err.message ~= "" and err.message or err.code
      )
      reader.exit_code = cli.EXIT_ERROR
    end
    reader.cursors[id] = cursor
    cursor.is_failing = err ~= nil
  end
  note_starts(reader, batch.starts)
  local actions = sort_batch(batch)
  if #actions < batch.count then
    add_note(
      reader,
      "earlier entries of the same source lines are hidden (%d); use --until or -n 0",
      batch.count - #actions
    )
  end
  return actions
end

-- Like poll(), but starts over with a lower limit until the actions fit into a report.
local function poll_for_report(reader, limit)
  local actions = poll(reader, limit)
  if limit == UNLIMITED then
    limit = REPORT_ACTIONS_MAX
  end
  while #actions > REPORT_ACTIONS_MAX and limit > 1 do
    limit = math.max(1, limit // REPORT_LIMIT_DIVISOR)
    reader.cursors = {}
    actions = poll(reader, limit)
  end
  return actions
end

-- ---- output -------------------------------------------------------------------------------------

-- Lists the app's own lines. A line in a third-party library is shown only if it is the innermost.
local function format_source(action)
  local lines = { (action.source:gsub(LIBRARY_PATTERN, "")) }
  for _, line in ipairs(action.callers) do
    if not line:find(LIBRARY_PATTERN) then
      lines[#lines + 1] = line
    end
  end
  return table.concat(lines, " < ")
end

-- Returns the label of an action and its source location.
local function describe(action)
  local label = action.subject
  if action.call ~= "" then
    label = (action.call .. " " .. action.subject):gsub(" $", "")
  end
  if action.kind == "error" then
    label = "error in " .. label
  end
  if action.count > 1 then
    label = ("%s (%d times)"):format(label, action.count)
  end
  if action.index then
    label = ("%s (index %d)"):format(label, action.index)
  end
  local source = format_source(action)
  return label, action.version and ("v%d %s"):format(action.version, source) or source
end

local function print_action(action)
  if cli.output == "json" then
    return cli.printf("%s", cli.to_json(action))
  end
  local line = ("%s %s %-7s %-8s %8s  %-30s  %s"):format(
    format_time(action.time_us),
    action.node,
    action.kind,
    action.outcome,
    format_duration(action.duration_us / 1000),
    describe(action)
  )
  if action.failed then
    cli.alert("bad", "%s", line)
  else
    cli.printf("%s", line)
  end
end

-- Prints the actions to stdout, and then the reader's notes to stderr.
local function print_batch(reader, actions)
  for _, action in ipairs(actions) do
    print_action(action)
  end
  if not io.stdout:flush() then
    cli.exit(cli.EXIT_ERROR)
  end
  for _, text in ipairs(reader.notes) do
    cli.note(text)
  end
end

local function run(args, flags)
  if flags.kind and not names.is_one_of(flags.kind, KINDS) then
    cli.invalid_flag(flags, "kind", "one of " .. table.concat(KINDS, ", "))
  end
  local needs_end = flags.report or flags["until"]
  if flags.follow and needs_end then
    cli.usage_error "--follow cannot be combined with --report or --until"
  end
  local limit = cli.integer_flag(flags, "lines")
  local reader = {
    app = args[1],
    flags = flags,
    cursors = {},
    exit_code = 0,
    since_ms = cli.past_time_flag(flags, "since") or 0,
    until_ms = cli.past_time_flag(flags, "until") or math.maxinteger,
    members = inspect.members(flags),
  }
  local actions
  if flags.report then
    actions = poll_for_report(reader, limit or REPORT_ACTIONS_MAX)
  else
    actions = poll(reader, limit or LINES)
  end
  if #actions == 0 and not flags.follow then
    inspect.check_app(reader.members, reader.app, flags)
    add_note(reader, "no recorded action matches")
  end
  if flags.report then
    write_report(reader, actions, describe, function(text)
      add_note(reader, "%s", text)
    end)
    add_note(reader, "wrote %s", flags.report)
    print_batch(reader, {}) -- only the notes
  else
    print_batch(reader, actions)
  end
  while flags.follow do
    cli.sleep(POLL_MS)
    reader.members = inspect.try_members(flags) or reader.members
    print_batch(reader, poll(reader, UNLIMITED))
  end
  cli.exit(reader.exit_code)
end

return {
  name = "trace",
  arguments = "NAME",
  min = 1,
  run = run,
  summary = "show what an app has recently done",
  about = "Show the recent hooks, writes, requests, programs and locks of an app on all nodes, ordered by "
    .. "the nodes' clocks. Each line has the start time, node, kind, outcome, duration, action, app version "
    .. "and source line. With -o json, print one object per line. Requires the admin permission.",
  flags = {
    { "follow", nil, "keep printing actions as they end", "f" },
    {
      "lines",
      "N",
      "similar entries per source line, or 0 for all (default: 10; in a report, all)",
      "n",
    },
    { "subject", "TEXT", "only actions whose key, URL, program or name contains TEXT" },
    { "kind", "KIND", "only one of " .. table.concat(KINDS, ", ") },
    { "failed", nil, "only failures" },
    { "since", "TIME", "earliest action: " .. cli.TIME_FORMATS },
    { "until", "TIME", "latest action" },
    { "report", "FILE", "write an HTML timeline with elections and node failures" },
    { "node", "ID", "member to contact (default: all members)" },
  },
}
