-- One update of a template on this host: render, compare, check, install. An update keeps nothing in memory,
-- so the same steps handle a change, a retry, a restart and a file that someone has edited.
local mk = require "moonkeeper"
local destination = require "template.destination"
local language = require "template.language"
local turn = require "template.turn"
local view = require "template.view"

local job = mk.unstable.job

local PRESENCE_MS = 3000

local update = {}

local function check_read(result, err)
  if err then
    error("cannot read the cluster's state: " .. err, 0)
  end
  return result
end

-- A node that has just started considers all members offline, until the leader reports on each of them.
local is_reported, reported = {}, mk.task.event()
for _, event in ipairs { "node_online", "node_offline" } do
  mk.on(event, function(ev)
    is_reported[ev.id] = true
    reported:set()
  end)
end

local function is_presence_known()
  for _, member in ipairs(mk.cluster.members()) do
    if not is_reported[member.id] then
      return false
    end
  end
  return true
end

-- The barrier fails without a quorum, so a node never renders the state from before its restart.
local function read_cluster()
  if not is_presence_known() then
    check_read(mk.raft.barrier()) -- The time limit applies only once there is a leader.
    reported:wait_until(is_presence_known, PRESENCE_MS)
  end
  local at = { revision = check_read(mk.raft.barrier()), read = "local" }
  return {
    leader = check_read(mk.raft.wait_leader(0)),
    members = mk.cluster.members(),
    node = mk.info().id,
    list = function(prefix)
      return check_read(mk.kv.list(prefix, at))
    end,
    read_control = function(name)
      return job.read_control(check_read(mk.kv.get(job.control_key("node", name), at)))
    end,
    json = mk.json,
  }
end

--- Returns the rendering, or nil and a message. Raises an error if it cannot read the cluster's state.
function update.render(spec)
  local variables = view.read(spec, read_cluster())
  mk.task.checkpoint() -- The template gets a whole CPU time budget.
  local text, err = language.compile(spec.template)(variables)
  if not text then
    return nil, "the template failed: " .. mk.unstable.config.redact("template", err)
  end
  return text
end

-- `lock` is set while a serial template holds it.
local function run(spec, attempt, lock)
  local present = destination.read(spec)
  local text, failure = update.render(spec)
  attempt.text = text
  local is_new = text and text ~= present.text
  if spec.serial and not lock and (is_new or present.undo) then
    -- Start over, because the rendering can be outdated after the wait.
    return turn.with_lock(function(held)
      return run(spec, attempt, held)
    end)
  end

  if is_new then
    failure = select(2, mk.task.try(destination.check, spec, text))
  end
  local keeper = lock and is_new and not failure and turn.take(spec, lock)
  if is_new and not failure and not keeper then
    destination.install(spec, text, present)
    mk.log.info("template: installed", { destination = destination.path(spec), bytes = #text })
  elseif present.undo then
    destination.install(spec, present.text, present) -- The last reload failed or was interrupted.
  end
  if failure then
    error(failure, 0)
  end
  if keeper then
    return keeper
  end
  destination.apply_mode(spec, text)
  turn.release(spec) -- The previous settings may have had `serial`.
end

--- Brings the file and the service up to date, or returns the ID of the node that keeps the turn. Raises an
--- error on failure.
---@param attempt { text: string? } Receives the rendering, also on failure.
function update.run(spec, attempt)
  return run(spec, attempt, nil)
end

return update
