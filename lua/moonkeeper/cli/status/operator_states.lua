-- The section of `moonkeeper status` that shows the states that operators have set, such as a
-- drained node or a paused job. `kinds` lists the cron jobs and task kinds (Queue.summarize).
local cli = require "moonkeeper.cli"
local control = require "moonkeeper.cli.control"
local mk = require "moonkeeper"

local ALL_RECORDS <const> = nil
local NONE = { "-", "dim" }
local CRON = { name = "cron", noun = "cron job", queue_flag = "prefix" }
local TASKS = { name = "tasks", noun = "task kind", queue_flag = "queue" }
-- The subcommands that may be shown as the way to lift a state; see get_undo().
local UNDO_COMMANDS = {
  ["undrain"] = true,
  ["cron resume"] = true,
  ["workers start"] = true,
  ["services start"] = true,
  ["witness remove"] = true,
  ["services manage"] = true,
  ["tasks resume"] = true,
  ["singletons start"] = true,
}

local operator_states = {}

-- Returns the command that lifts the state of a record, or nil unless it is a known command with
-- plain operands. A user with only the permission "operate" can write any text into a record, and
-- an administrator may paste what is shown into a shell.
local function get_undo(record)
  -- This removes a final --prefix or --queue with its value. Any other flag remains, and is refused
  -- below.
  local command = tostring(record.undo):gsub(" %-%-(%l+) [%w_./:@-]+$", { prefix = "", queue = "" })
  local verb = command:match "^([%l ]+) [%w_.][%w_./:@-]*$"
  if not UNDO_COMMANDS[verb] then
    return nil
  end
  return record.undo
end

-- Returns the pause of a cron job or task kind in the form of a control record.
local function describe_pause(kind)
  local script = kind.is_serial and CRON or TASKS -- The serial kinds are the cron jobs.
  local record = {
    state = "paused",
    subject = script.noun .. " " .. kind.kind,
    user = kind.pause.user,
    at_ms = kind.pause.at_ms,
    undo = ("%s resume %s"):format(script.name, kind.kind),
  }
  if kind.queue ~= script.name then -- The default queue of a script has the script's name.
    record.subject = ("%s (%s %s)"):format(record.subject, script.queue_flag, kind.queue)
    record.undo = ("%s --%s %s"):format(record.undo, script.queue_flag, kind.queue)
  end
  return record
end

-- Returns the states that operators have set, sorted by subject. The read is local, so that it
-- works without a quorum.
function operator_states.list(cluster, kinds)
  local states = mk.array {}
  local records = control.list_applied(cluster, ALL_RECORDS) or {}
  for i, kind in ipairs(kinds) do
    if kind.pause then
      records[i] = describe_pause(kind) -- An integer key cannot collide with the name of a record.
    end
  end
  for name, record in pairs(records) do
    if record.state then
      states[#states + 1] = {
        subject = tostring(record.subject or name),
        state = tostring(record.state),
        user = tostring(record.user),
        at_ms = math.tointeger(record.at_ms),
        undo = get_undo(record),
      }
    end
  end
  table.sort(states, function(a, b)
    return a.subject < b.subject
  end)
  return states
end

function operator_states.print(cluster, kinds)
  local states = operator_states.list(cluster, kinds)
  if #states == 0 then
    return
  end
  cli.printf ""
  cli.print_list(states, "SET BY AN OPERATOR|STATE|USER|SINCE|TO LIFT", function(entry)
    return {
      entry.subject,
      { entry.state, "warn" },
      entry.user,
      entry.at_ms and cli.format_time(entry.at_ms) or NONE,
      entry.undo and "moonkeeper " .. tostring(entry.undo) or NONE,
    }
  end)
end

return operator_states
