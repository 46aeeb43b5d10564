-- Reads and writes the control records of moonkeeper.api.cluster.controls for operator commands. A
-- record is identified by a kind, such as "node", and a name, such as "n1/drain". A command only
-- writes the record and waits; the nodes carry it out.
local cli = require "moonkeeper.cli"
local keys = require "moonkeeper.util.control_keys"
local names = require "moonkeeper.util.names"
local survey = require "moonkeeper.cli.survey"

local control = {}

--- Returns the name under which a command is recorded. A client on the node's own host needs no
--- token, so it is identified by its login name.
function control.identify_user()
  local name = cli.request "whoami"
  if name and name ~= "" then
    return name
  end
  local login = os.getenv "SUDO_USER" or os.getenv "USER"
  return login and login .. " (local)" or "a local administrator"
end

--- Commits a record and returns its version. Adds the fields `user` and `at_ms`, which the node
--- replaces (src/auth/actions.h). Returns nil and an error on failure.
---@param record table `action` completes the sentence "USER ...". `moonkeeper status` lists a record that has
--- a `state` with its `subject`, such as "node n1", and with `undo`, the subcommand that lifts the
--- state.
function control.try_set(kind, name, record, if_version)
  record.user = control.identify_user()
  record.at_ms = cli.now_ms()
  local args = { key = keys.path(kind, name), value = record, if_version = if_version }
  local result, err = cli.request_machine("propose", "kv", "set", args)
  if err and err.code == "quota_exceeded" then
    -- An administrator must be able to stop work even if that work has exhausted the quota.
    -- `reserve` asks for space beyond the quota. If that is denied, the first error is reported.
    args.reserve = true
    local reserved, reserve_err = cli.request_machine("propose", "kv", "set", args)
    if reserved or reserve_err.code ~= "denied" then
      result = reserved
      err = reserve_err
    end
  end
  return result and result.version, err
end

--- Like try_set(), but returns nil after a version conflict, and exits on any other failure.
---@param if_version integer? The version that the record must have. 0 means that it must not exist.
function control.set(kind, name, record, if_version)
  local version, err = control.try_set(kind, name, record, if_version)
  if err and err.code == "conflict" then
    return nil
  end
  return (cli.check(version, err))
end

--- Returns a record and its version, or nil. Exits on failure.
function control.get(kind, name)
  local item = cli.query("kv", "get", { key = keys.path(kind, name) })
  return keys.read(item.value), item.version
end

--- Returns the state that a record imposes, such as "draining", or nil. Exits on failure.
function control.get_state(kind, name)
  local record = control.get(kind, name)
  if not record then
    return nil
  end
  return record.state
end

--- Returns the records of a kind by name, or nil and an error. If `kind` is nil, returns all
--- records by KIND/NAME. `level` is described at cli.read_options().
function control.try_list(kind, level)
  local records = {}
  local prefix = kind and keys.path(kind, "") or keys.PREFIX
  local after
  repeat
    local page, err = cli.request_machine(
      "query",
      "kv",
      "list",
      { prefix = prefix, after = after },
      cli.read_options(level)
    )
    if not page then
      return nil, err
    end
    for _, item in ipairs(cli.decode(page.items)) do
      records[item.key:sub(#prefix + 1)] = keys.read(item.value)
    end
    after = page.next
  until not after
  return records
end

--- Like try_list(), but exits on failure.
function control.list(kind, level)
  return cli.check(control.try_list(kind, level))
end

--- Like try_list(), but never waits, because it reads what the contacted node of a survey.Cluster
--- has applied. After a failure, it says so and returns nil.
function control.list_applied(cluster, kind)
  local subject = "the states that operators have set"
  return survey.read_state(cluster, subject, control.try_list, kind, cli.APPLIED)
end

--- Waits until a command has been carried out, by calling check() every poll_ms. As soon as check()
--- returns something other than nil, that value is returned. After timeout_ms, the result is nil.
--- During a long wait, the nodes that do not apply the log are named on stderr.
---
--- check() returns `nil, true` while work is stopping or starting. The time limit then starts
--- again, because the work has its own limits, such as its grace period.
function control.wait(timeout_ms, poll_ms, check)
  local until_ms = cli.now_ms() + timeout_ms
  while true do
    local result, is_changing = check()
    if result ~= nil then
      return result
    end
    if is_changing then
      until_ms = cli.now_ms() + timeout_ms
    end
    survey.note_lagging_nodes()
    if cli.now_ms() >= until_ms then
      return nil
    end
    cli.sleep(poll_ms)
  end
end

--- Returns the operand NODE, which defaults to the node on this host. Exits if the operand is
--- missing and the command does not use the local socket, because it could then have contacted any
--- node.
function control.read_node(operand)
  if operand then
    return operand
  end
  -- The request comes first, because its retries may find a local socket that does not exist yet.
  local id = cli.call("status").id
  if not cli.local_socket() then
    cli.usage_error "NODE is required unless the command uses the local node's socket"
  end
  return id
end

local function list_member_ids()
  local ids = {}
  for i, member in ipairs(cli.call("status").members) do
    ids[i] = member.id
  end
  table.sort(ids)
  return ids
end

--- Exits unless `id` is nil or a member.
---@param operation string Completes the sentence "cannot ... ID".
function control.require_member(operation, id)
  if not id or names.is_one_of(id, list_member_ids()) then
    return
  end
  cli.call("barrier", cli.timeout_ms()) -- The node may not have heard of a new member yet.
  local ids = list_member_ids()
  if names.is_one_of(id, ids) then
    return
  end
  cli.fail(
    "not_found",
    ("cannot %s %s: it is not a member; the members are %s"):format(
      operation,
      id,
      table.concat(ids, ", ")
    )
  )
end

return control
