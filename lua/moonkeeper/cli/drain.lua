-- moonkeeper drain: moves all work away from a node and waits until the node can be stopped. The command
-- only writes control records and watches; the nodes move the work, so interrupting the command is harmless.
local cli = require "moonkeeper.cli"
local control = require "moonkeeper.cli.control"
local drain = require "moonkeeper.job.drain"
local survey = require "moonkeeper.cli.survey"

local POLL_MS = 250
local DEADLINE = "1h"
local PROGRESS_MS, REMINDER_MS = 1000, 30000 -- intervals for changed and for unchanged progress
local REASONS_SHOWN = 10

local has_noted_denial = false

-- The state machine does not exist before the first deployment. Only administrators may read it, but other
-- operators must still be able to drain a node.
local function list_apps()
  local apps, err = cli.request_machine("query", "mk.apps", "list")
  if apps then
    return cli.decode(apps)
  end
  if err.reason == "unknown_machine" then
    return {}
  end
  if err.code ~= "denied" then
    return nil, err
  end
  if not has_noted_denial then
    cli.note 'not waiting for rollouts: that requires the permission "admin"'
  end
  has_noted_denial = true
  return {}
end

-- Returns the reasons to wait. A failed request is one of them, because the leadership is expected to move.
local function find_obstacles(id, check)
  local cluster, err = survey.try_collect()
  local records, apps
  if cluster then
    records, err = control.try_list "node"
  end
  if records then
    apps, err = list_apps()
  end
  if not apps then
    check:reset()
    return { "cannot read the state of the cluster: " .. err.message }
  end
  cluster.draining, cluster.apps = {}, apps
  for name, record in pairs(records) do
    if record.state then
      cluster.draining[name:match "^(.*)/drain$" or ""] = true
    end
  end
  if not cluster.draining[id] then
    cli.fail("conflict", ("cannot drain %s: it was undrained in the meantime"):format(id))
  end
  for _, node in ipairs(cluster.nodes) do
    if node.id == id then
      return check:find_obstacles(cluster, node, cli.now_ms())
    end
  end
  cli.fail("not_found", ("cannot drain %s: it was removed from the cluster"):format(id))
end

local function format_reasons(reasons)
  local lines = table.move(reasons, 1, math.min(#reasons, REASONS_SHOWN), 1, {})
  if #reasons > #lines then
    lines[#lines + 1] = ("and %d more"):format(#reasons - #lines)
  end
  return "  " .. table.concat(lines, "\n  ")
end

-- Returns nil when the node can be stopped, or the remaining reasons to wait at the deadline.
local function wait(id, first_record, version, deadline_ms)
  local check, started_ms = drain.new_check(version), cli.now_ms()
  local shown, shown_ms, completion, completed_ms = nil, started_ms, nil, nil
  while true do
    local reasons, has_failed = find_obstacles(id, check)
    if has_failed then
      cli.fail(
        "rejected",
        ("cannot drain %s: %s"):format(id, reasons[1]),
        ("repair that host and repeat the command, or run moonkeeper undrain %s"):format(id)
      )
    end
    local now_ms = cli.now_ms()
    if #reasons == 0 then
      if completion then
        return nil
      end
      -- After a conflict, the next check follows the other command's record, or notices the undrain.
      completion = control.set("node", id .. "/drain", drain.completion(id), version)
      version = completion or select(2, control.get("node", id .. "/drain")) or version
      check:advance(version)
      deadline_ms, shown_ms =
        math.max(deadline_ms, now_ms - started_ms + drain.COMPLETION_MS), now_ms
      completed_ms = now_ms
    elseif
      completion
      and now_ms - completed_ms >= drain.COMPLETION_MS
      and not check:is_confirming()
    then
      -- Nobody has been told that the node can be stopped, so it must take failing work back again.
      version, completion =
        control.set("node", id .. "/drain", first_record, version) or version, nil
      check:advance(version)
    end
    local text = format_reasons(reasons)
    if now_ms - started_ms >= deadline_ms and not check:is_confirming() then
      return text
    end
    if now_ms - shown_ms >= (text == shown and REMINDER_MS or PROGRESS_MS) then
      cli.note(
        ("draining %s for %d s; waiting because:\n%s"):format(
          id,
          (now_ms - started_ms) // 1000,
          text
        )
      )
      shown, shown_ms = text, now_ms
    end
    cli.sleep(POLL_MS)
  end
end

local function run(args, flags)
  local id = control.read_node(args[1])
  local deadline_ms = cli.duration(flags.deadline or DEADLINE)
    or cli.invalid_flag(flags, "deadline", "a duration such as 90s or 2h")
  control.require_member("drain", id)
  -- Even if the node is already draining, the write tests whether the other voters can store entries.
  local record, version, was_drained
  repeat
    local current, current_version = control.get("node", id .. "/drain")
    record = drain.first_record(id, current)
    was_drained = not record.is_pending
    version = control.set("node", id .. "/drain", record, current_version or 0)
  until version
  local remaining = wait(id, record, version, deadline_ms)
  if remaining then
    cli.fail(
      "rejected",
      ("%s cannot be stopped safely after %s:\n%s"):format(
        id,
        flags.deadline or DEADLINE,
        remaining
      ),
      ("the node is still draining; repeat the command, or run moonkeeper undrain %s"):format(id)
    )
  end
  cli.confirm(
    { node = id, drained = true, changed = not was_drained },
    "%s is drained and can be stopped. Afterward, run: moonkeeper undrain %s",
    id,
    id
  )
end

return {
  synopsis = "drain [NODE] [--deadline TIME]",
  max = 1,
  run = run,
  about = "Stop starting work on NODE, move its leadership, workers and singletons to other nodes, and wait "
    .. "for its running jobs. Succeeds when NODE can be stopped without losing the quorum or leaving work "
    .. "without a healthy, eligible node. The node remains drained, even across restarts, until moonkeeper "
    .. "undrain. At the deadline, the command exits with status 1 and interrupts nothing. NODE defaults to "
    .. "the node on this host.",
  flags = { { "deadline", "TIME", "time to wait (default: " .. DEADLINE .. ")" } },
}
