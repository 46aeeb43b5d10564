-- Sends the requests of the `apps` actions to individual members. The contacted node relays each
-- request to the target member, so these commands also work through the local socket.
--
-- `flags` are the command's flags, of which only --node matters here, so {} selects all members.
local cli = require "moonkeeper.cli"
local survey = require "moonkeeper.cli.survey"

local inspect = {}

-- Returns the sorted IDs of the members that --node selects, or nil and an error.
function inspect.try_members(flags)
  local members, err = cli.request "members"
  if err then
    return nil, err
  end
  local ids = {}
  for _, member in ipairs(members) do
    local is_selected = not flags.node or member.id == flags.node
    if is_selected and not member.invited then
      ids[#ids + 1] = member.id
    end
  end
  table.sort(ids)
  return ids
end

-- Like try_members(), but exits on failure.
function inspect.members(flags)
  local ids = cli.check(inspect.try_members(flags))
  if flags.node and #ids == 0 then
    cli.invalid_flag(flags, "node", "the ID of a member")
  end
  return ids
end

-- Calls an RPC method on a member and returns the result, or nil and an error. Exits on errors that
-- are not specific to that member, such as permission errors.
function inspect.request(id, method, ...)
  local result, err = cli.request(method, id, ...)
  local code = err and err.code
  if code == "denied" or code == "invalid" then
    cli.fail_with(err)
  end
  return result, err
end

-- Reports that a member did not respond, and returns the exit code. The default action is
-- "inspect".
function inspect.report(id, err, action)
  local cause = err.message ~= "" and err.message or err.code
  cli.note(("cannot %s %s: %s"):format(action or "inspect", id, cause))
  return cli.EXIT_ERROR
end

-- Exits if the nodes have yet to start their apps, because they would deny that any app exists.
local function require_started_apps(name)
  local cluster = survey.try_collect() -- The user may lack the permission for it.
  if cluster then
    survey.require_apps(cluster, "find " .. name)
  end
end

-- Reports that none of the members that --node selects runs an app, and exits.
function inspect.fail_unknown_app(name, flags)
  require_started_apps(name)
  local subject = flags.node and flags.node .. " runs no" or "no node runs an"
  cli.fail(
    "not_found",
    ('%s app named "%s"'):format(subject, name),
    "To see the apps, run moonkeeper apps list"
  )
end

-- Calls a method that concerns one app, such as app_call, and appends the timeout to the
-- parameters. Returns the reply, or nil and an error. If the reply itself reports the error, it is
-- in the error's field `reply`.
function inspect.request_app(method, ...)
  local params = table.pack(...)
  params[params.n + 1] = cli.timeout_ms()
  local reply, err = cli.request(method, table.unpack(params, 1, params.n + 1))
  if err then
    return nil, err
  end
  reply = cli.decode(reply)
  if reply.error then
    return nil, { code = "rejected", message = reply.error, method = method, reply = reply }
  end
  return reply
end

-- Like cli.report(), for an error of request_app().
function inspect.report_app_error(name, err)
  if err.code == "not_found" then
    require_started_apps(name)
  end
  return cli.report(err)
end

-- Like cli.check(), for the results of request_app().
function inspect.check_app_reply(name, reply, err)
  if err then
    cli.exit(inspect.report_app_error(name, err))
  end
  return reply
end

-- Returns the selected members that run an app or are unreachable, with the leader last, and the
-- longest time that their work may take to stop. Exits if there are none.
function inspect.list_hosts(name, flags)
  local ids = {}
  local leaders = {}
  local grace_ms = 0
  for _, id in ipairs(inspect.members(flags)) do
    local status = inspect.request(id, "status")
    if status then
      for _, app in ipairs(status.apps) do
        if app.app == name then
          table.insert(status.role == "leader" and leaders or ids, id)
        end
      end
      grace_ms = math.max(grace_ms, status.grace_ms)
    else
      table.insert(ids, id)
    end
  end
  table.move(leaders, 1, #leaders, #ids + 1, ids)
  if #ids == 0 then
    inspect.fail_unknown_app(name, flags)
  end
  return ids, grace_ms
end

-- Exits if every one of the members answers that it does not run the app.
function inspect.check_app(members, name, flags)
  for _, id in ipairs(members) do
    -- Only the error matters, so the listing starts after the last possible task.
    local _, err = inspect.request(id, "app_tasks", name, math.maxinteger)
    if not err or err.code ~= "not_found" then
      return
    end
  end
  inspect.fail_unknown_app(name, flags)
end

return inspect
