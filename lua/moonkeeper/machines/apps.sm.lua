-- Deployed apps, their versions and their rollouts. Installed by the first `moonkeeper apps deploy`.
-- lua/moonkeeper/apps/README.md describes the rollout protocol.
--
--   st.apps[name]      { current, latest, versions, removed, restorable }. current is the number of the
--                      version that nodes run outside a rollout; it is nil until a rollout has succeeded.
--                      A removed app has no current version. removed is the log index of the removal,
--                      and restorable is the version that was current until then.
--     versions[number] { version, id, hash, origin, message, bytes, wall_ms, user, previous, state,
--                      failure }.
--                      id is the log index of the deployment, which is unique even if the app is
--                      removed and deployed again. state is "trial", "accepted" or "failed".
--                      restored is the log index of the latest rollback that undid a removal.
--   st.bundles[id]     encoded source and settings (moonkeeper.deploy.bundle)
--   st.rollouts[name]  { id, version, trial_ms, timeout_ms, phase, deadline, nodes }. phase is
--                      "planning", "switching", "trial" or "confirming".
--     nodes[i]         { id, state, incarnation, deadline }, in rollout order. state is "pending",
--                      "skipped", or one of the keys of PROGRESS.
--
-- A rollout passes through these phases, and can fail in any of them:
--
--   planning   -> switching    a node has proposed the order of the nodes
--   switching  -> trial        every node runs the new version or has been skipped
--   trial      -> switching    a node that was skipped or has joined claims a turn
--   trial      -> confirming   the trial period has passed
--   confirming -> (accepted)   every node that runs the new version has confirmed it
--
-- Deadlines are in cluster time. After a release, any edit to this file, even to a comment, requires
-- a new state machine version.

local APPS_MAX = 64 -- including removed apps
local REMOVED_MAX = 8 -- removed apps that can be restored
local VERSIONS_MAX = 10 -- per app
local ROLLOUTS_MAX = 8 -- in progress at once
local NODES_MAX = 64 -- per rollout

local NAME_BYTES_MAX = 63
local TEXT_BYTES_MAX = 8192
local BUNDLE_BYTES_MAX = 1536 * 1024
local MESSAGE_BYTES_MAX = 1024
local HASH_BYTES_MAX <const> = 16

local DEFAULT_TRIAL_MS = 10000
local DEFAULT_TIMEOUT_MS = 15000
local DURATION_MS_MAX = 24 * 3600 * 1000

-- The states of a node that has switched to the new version, in order.
local PROGRESS = { loading = 1, running = 2, confirmed = 3 }

local function raise(code, format, ...)
  error({ code = code, message = format:format(...) })
end

-- The sandbox charges far less for len() than for #, with which a large bundle would exhaust the budget.
local function check_text(field, value, bytes_max)
  if type(value) ~= "string" or value == "" or value:len() > bytes_max then
    raise("rejected", "%s must be a string of 1 to %d bytes", field, bytes_max)
  end
  return value
end

local function check_name(name)
  if not check_text("the app name", name, NAME_BYTES_MAX):find "^%w[%w_.-]*$" or name == "eval" then
    raise(
      "rejected",
      "invalid app name \"%s\": use letters, digits, '_', '.' and '-'; \"eval\" is reserved",
      name
    )
  end
  return name
end

local function check_duration(field, ms)
  if math.type(ms) ~= "integer" or ms < 0 or ms > DURATION_MS_MAX then
    raise("rejected", "%s must be between 0 and 24 hours", field)
  end
  return ms
end

local function require_app(st, name)
  return st.apps[check_name(name)] or raise("not_found", 'app "%s" is not deployed', name)
end

local function count_keys(map)
  local count = 0
  for _ in pairs(map) do
    count = count + 1
  end
  return count
end

-- ---- rollouts ------------------------------------------------------------------------------------

-- Returns the first node of a rollout whose field has this value, or nil.
local function find_node(rollout, field, value)
  for _, node in ipairs(rollout.nodes) do
    if node[field] == value then
      return node
    end
  end
end

-- Ends a rollout. The version becomes current unless `failure` gives a reason to reject it.
local function finish(st, name, failure)
  local app = st.apps[name]
  local number = st.rollouts[name].version
  app.versions[number].state = failure and "failed" or "accepted"
  app.versions[number].failure = failure
  if not failure then
    app.current = number
  end
  st.rollouts[name] = nil
end

-- Selects the next phase after the state of a node has changed.
local function advance(st, name, now_ms)
  local rollout = st.rollouts[name]
  if find_node(rollout, "state", "loading") then
    -- The loading node has a deadline of its own.
    rollout.phase, rollout.deadline = "switching", nil
  elseif find_node(rollout, "state", "pending") then
    rollout.phase, rollout.deadline = "switching", now_ms + rollout.timeout_ms
  elseif not find_node(rollout, "state", "running") then
    local is_confirmed = find_node(rollout, "state", "confirmed")
    finish(st, name, not is_confirmed and "no reachable node accepts deployed apps" or nil)
  elseif rollout.phase == "switching" then
    rollout.phase, rollout.deadline = "trial", now_ms + rollout.trial_ms
  end
end

-- Wraps the handler of a rollout command that is sent by a node. A command for a finished rollout has no
-- effect. These commands are exempt from the quota, so that a rollout can always end.
local function rollout_command(fields, handle)
  return function(st, args, meta)
    mk.only(args, "name id " .. fields)
    meta.quota "exempt"
    local rollout = st.rollouts[check_name(args.name)]
    if rollout and rollout.id == args.id then
      handle(st, rollout, args, meta.cluster_time_ms)
    end
    return true
  end
end

local function add_node(rollout, id, state)
  local position = #rollout.nodes + 1
  if position > NODES_MAX then
    raise("rejected", "a rollout can include at most %d nodes", NODES_MAX)
  end
  rollout.nodes[position] = { id = check_text("node", id, TEXT_BYTES_MAX), state = state }
  return rollout.nodes[position]
end

-- { nodes = { id, ... } }: sets the order in which the nodes switch. The first plan wins.
local function plan(st, rollout, args, now_ms)
  if rollout.phase ~= "planning" then
    return
  end
  for _, id in ipairs(args.nodes) do
    add_node(rollout, id, "pending")
  end
  advance(st, args.name, now_ms)
end

-- Returns the ID of the node that may switch now, true if any remaining node may, or false.
local function next_turn(rollout)
  if rollout.phase == "planning" or rollout.phase == "confirming" then
    return false
  end
  if find_node(rollout, "state", "loading") then
    return false
  end
  local pending = find_node(rollout, "state", "pending")
  return not pending or pending.id
end

-- { node, incarnation }: records that a process is about to run the new version. A node that was
-- skipped or has joined since the plan switches after the others, which restarts the trial period.
local function claim(st, rollout, args, now_ms)
  local turn = next_turn(rollout)
  if turn ~= true and turn ~= args.node then
    return
  end
  local node = find_node(rollout, "id", args.node) or add_node(rollout, args.node, "pending")
  -- A repeated claim must not restart a node that has already switched.
  if PROGRESS[node.state] then
    return
  end
  node.state, node.deadline = "loading", now_ms + rollout.timeout_ms
  node.incarnation = check_text("incarnation", args.incarnation, NAME_BYTES_MAX)
  advance(st, args.name, now_ms)
end

-- { node }: skips a node that does not run deployed apps.
local function decline(st, rollout, args, now_ms)
  local node = find_node(rollout, "id", args.node)
  if not node or node.state ~= "pending" then
    return
  end
  node.state = "skipped"
  advance(st, args.name, now_ms)
end

-- { node, state }: records the progress of a node and extends its deadline.
local function report(st, rollout, args, now_ms)
  local node = find_node(rollout, "id", args.node)
  if not PROGRESS[args.state] then
    raise("rejected", "state must be loading, running or confirmed")
  end
  -- A node has a deadline only from its claim until its confirmation.
  if not node or not node.deadline then
    return
  end
  node.deadline = args.state ~= "confirmed" and now_ms + rollout.timeout_ms or nil
  -- A repeated or delayed report must not move the node back.
  if PROGRESS[args.state] <= PROGRESS[node.state] then
    return
  end
  node.state = args.state
  advance(st, args.name, now_ms)
end

-- { reason }: rejects the new version.
local function fail(st, _, args)
  finish(st, args.name, check_text("reason", args.reason, TEXT_BYTES_MAX))
end

-- Returns the earliest deadline of a rollout and the node that it belongs to, if any.
local function next_deadline(rollout)
  local deadline = rollout.deadline
  local owner
  for _, node in ipairs(rollout.nodes) do
    if node.deadline and node.deadline <= (deadline or node.deadline) then
      deadline, owner = node.deadline, node
    end
  end
  return deadline, owner
end

-- Returns the app name and deadline of the rollout that expires first.
local function next_to_expire(st)
  local first, first_deadline
  for name, rollout in pairs(st.rollouts) do
    local deadline = next_deadline(rollout)
    if not first or deadline < first_deadline then
      first, first_deadline = name, deadline
    end
  end
  return first, first_deadline
end

-- Returns the time in milliseconds until the next deadline, or nil.
local function wake(st, meta)
  local name, deadline = next_to_expire(st)
  return name and deadline - meta.cluster_time_ms
end

-- Handles one expired deadline. Proposed by the leader when wake() is due.
local function expire(st, _, meta)
  meta.quota "exempt"
  local name, deadline = next_to_expire(st)
  if not name or deadline > meta.cluster_time_ms then
    return
  end
  local rollout = st.rollouts[name]
  local _, silent_node = next_deadline(rollout)
  if silent_node then
    finish(st, name, silent_node.id .. ": the node stopped responding during the trial")
  elseif rollout.phase == "trial" then
    rollout.phase, rollout.deadline = "confirming", nil
  else
    -- No plan has arrived, or the next node has not claimed its turn.
    local pending = find_node(rollout, "state", "pending")
    if pending then
      pending.state = "skipped"
    end
    advance(st, name, meta.cluster_time_ms)
  end
end

-- ---- administration ------------------------------------------------------------------------------

-- Returns the number of the version that a rollback selects by default, or nil.
local function find_rollback_target(app)
  if app.current then
    return app.versions[app.current].previous
  end
  return app.restorable
end

-- Deletes the oldest version other than the current one and its rollback target, so that failed
-- deployments never displace the versions that work.
local function delete_oldest_version(st, app)
  local previous = find_rollback_target(app)
  for number, version in pairs(app.versions) do
    if number ~= app.current and number ~= previous then
      st.bundles[version.id] = nil
      app.versions[number] = nil
      return
    end
  end
end

local function delete_app(st, name)
  for _, version in pairs(st.apps[name].versions) do
    st.bundles[version.id] = nil
  end
  st.apps[name], st.rollouts[name] = nil, nil
end

-- Deletes the app that was removed first if there are more than `count_max` removed apps.
local function limit_removed(st, count_max)
  local count = 0
  local oldest
  for name, app in pairs(st.apps) do
    if app.removed then
      count = count + 1
      if not oldest or app.removed < st.apps[oldest].removed then
        oldest = name
      end
    end
  end
  if count > count_max then
    delete_app(st, oldest)
  end
end

-- Returns the record of an app. At the limit, a new app displaces the one that was removed first.
local function find_or_add_app(st, name)
  if not st.apps[name] then
    if count_keys(st.apps) >= APPS_MAX then
      limit_removed(st, 0)
    end
    if count_keys(st.apps) >= APPS_MAX then
      raise("rejected", "cannot deploy more than %d apps", APPS_MAX)
    end
    st.apps[name] = { latest = 0, versions = {} }
  end
  return st.apps[name]
end

-- { name, bundle, hash, origin, message?, trial_ms?, timeout_ms? } -> { version, id, unchanged?, joined? }:
-- stores a version and starts its rollout, unless the same bundle is current (unchanged) or on trial
-- (joined). timeout_ms is the maximum time to wait for a node to report.
local function deploy(st, args, meta)
  mk.only(args, "name bundle hash origin message trial_ms timeout_ms")
  local name = check_name(args.name)
  local bundle = check_text("bundle", args.bundle, BUNDLE_BYTES_MAX)
  if args.message ~= nil then
    check_text("the message", args.message, MESSAGE_BYTES_MAX)
  end
  local rollout = st.rollouts[name]
  local app = st.apps[name]
  local current = app and app.current and app.versions[app.current]
  if rollout and st.bundles[rollout.id] == bundle then
    return { version = rollout.version, id = rollout.id, joined = true }
  elseif rollout then
    raise(
      "conflict",
      'cannot deploy "%s": version %d is being rolled out. Wait for it, or cancel it with '
        .. "moonkeeper apps rollback %s",
      name,
      rollout.version,
      name
    )
  elseif current and st.bundles[current.id] == bundle then
    return { version = current.version, id = current.id, unchanged = true }
  elseif count_keys(st.rollouts) >= ROLLOUTS_MAX then -- The limit bounds the cost of wake().
    raise(
      "conflict",
      'cannot deploy "%s": %d rollouts are in progress. Wait for one',
      name,
      ROLLOUTS_MAX
    )
  end

  app = find_or_add_app(st, name)
  if count_keys(app.versions) >= VERSIONS_MAX then
    delete_oldest_version(st, app)
  end
  local id = meta.index
  local number = app.latest + 1
  local timeout_ms = check_duration("timeout_ms", args.timeout_ms or DEFAULT_TIMEOUT_MS)
  app.latest, app.removed, st.bundles[id] = number, nil, bundle
  app.versions[number] = {
    version = number,
    id = id,
    bytes = bundle:len(),
    wall_ms = meta.wall_ms,
    user = meta.admin,
    hash = check_text("hash", args.hash, HASH_BYTES_MAX),
    origin = check_text("origin", args.origin, TEXT_BYTES_MAX),
    previous = app.current or app.restorable,
    state = "trial",
    message = args.message,
  }
  st.rollouts[name] = {
    id = id,
    version = number,
    trial_ms = check_duration("the trial period", args.trial_ms or DEFAULT_TRIAL_MS),
    timeout_ms = timeout_ms,
    phase = "planning",
    deadline = meta.cluster_time_ms + timeout_ms,
    nodes = mk.array {},
  }
  return { version = number, id = id }
end

-- { name, version? } -> { version?, canceled?, unchanged? }: makes an accepted version current on all nodes
-- at once. A trial would be counterproductive, because a crash caused by the outgoing version would
-- reinstate that version. Cancels a rollout in progress; without a version, that is the only effect.
local function rollback(st, args, meta)
  mk.only(args, "name version")
  meta.quota "exempt"
  local name = args.name
  local app = require_app(st, args.name)
  local canceled = st.rollouts[name] and st.rollouts[name].version
  if canceled then
    finish(st, name, "an administrator canceled the rollout")
  end
  if args.version or not canceled then
    local number = args.version or find_rollback_target(app)
    if not number then
      raise("not_found", 'cannot roll back "%s": there is no earlier version', name)
    end
    local version = app.versions[number]
    if not version or version.state ~= "accepted" then
      raise(
        "not_found",
        'cannot roll back "%s": version %s %s. See moonkeeper apps history %s',
        name,
        tostring(number),
        version and "did not pass its trial" or "is not stored",
        name
      )
    end
    if number == app.current and not canceled then
      return { version = number, unchanged = true }
    end
    if not app.current then
      version.restored = meta.index
    end
    app.current, app.removed = version.version, nil
  end
  return { version = app.current, canceled = canceled }
end

-- { name, keep? } -> { name, unchanged? }: stops an app. Its versions are deleted unless `keep` is set and
-- one of them can be restored.
local function remove(st, args, meta)
  mk.only(args, "name keep")
  meta.quota "exempt"
  local name = args.name
  local app = require_app(st, args.name)
  local restorable = app.current or app.restorable
  if not args.keep or not restorable then
    delete_app(st, name)
  elseif app.removed then
    return { name = name, unchanged = true }
  else
    if st.rollouts[name] then
      finish(st, name, "the app was removed during the rollout")
    end
    app.current, app.removed, app.restorable = nil, meta.index, restorable
    limit_removed(st, REMOVED_MAX)
  end
  return { name = name }
end

-- ---- queries -------------------------------------------------------------------------------------

-- Returns { current, candidate, rollout }. The first two are version records.
local function describe(st, name)
  local app = st.apps[name]
  local rollout = st.rollouts[name] and mk.copy(st.rollouts[name])
  if rollout then
    rollout.turn = next_turn(rollout)
  end
  return {
    current = app.current and mk.copy(app.versions[app.current]),
    candidate = rollout and mk.copy(app.versions[rollout.version]),
    rollout = rollout,
  }
end

-- Returns the description of each app by name, except for removed apps.
local function list(st)
  local apps = {}
  for name, app in pairs(st.apps) do
    if not app.removed then
      apps[name] = describe(st, name)
    end
  end
  return apps
end

-- { name } -> the description of an app, with a list of its `versions`, oldest first.
local function history(st, args)
  mk.only(args, "name")
  local versions = mk.array {}
  for _, version in pairs(require_app(st, args.name).versions) do
    versions[#versions + 1] = mk.copy(version)
  end
  local app = describe(st, args.name)
  app.versions = versions
  return app
end

-- { id } -> the encoded bundle of a version.
local function get_bundle(st, args)
  mk.only(args, "id")
  return st.bundles[args.id] or raise("not_found", "the version is no longer stored")
end

return {
  name = "mk.apps",
  version = 4,
  init = function(st)
    st.apps, st.bundles, st.rollouts = {}, {}, {}
  end,
  apply = {
    deploy = deploy,
    rollback = rollback,
    remove = remove,
    wake = expire,
    plan = rollout_command("nodes", plan),
    claim = rollout_command("node incarnation", claim),
    decline = rollout_command("node", decline),
    report = rollout_command("node state", report),
    fail = rollout_command("reason", fail),
  },
  query = { list = list, history = history, bundle = get_bundle },
  wake = wake,
}
