-- Makes a rejected deployment leave running whatever ran before it.
--
-- Each *entry* of the setting `services` describes one group (see service.group).
--
-- When a version arrives or is rolled back, the *reconciler* (mk.config.reconcile) stops and
-- creates groups to match the entries. After listen() at the app's start, each node calls this
-- module in three stages:
--
--   1. validate(), before the reconciler changes any group. Every host checks the changed entries.
--   2. admit(), before a new group stops units that ran without moonkeeper. Every host checks all
--      of its groups. This also covers the first deployment of the app, and settings that differ
--      between hosts.
--   3. restore(), whenever a group is removed or inspects its host. If the version has been
--      rejected, this brings back those units, and the *static* addresses, which the host had
--      without moonkeeper.
--
-- A holder locks its units and then calls wait_if_rejected(), whereas stage 3 follows the rejection
-- and waits until the units are unlocked. A restored unit therefore never overlaps a holder.
local mk = require "moonkeeper"
local check = require "service.check"
local interface = require "service.interface"
local orders = require "service.orders"
local parts = require "service.parts"
local systemd = require "service.systemd"

local POLL_MS = 100
local ASK_MS = 2000

local rollout = {}

local format_parts = orders.format_parts
local me = mk.info().id
local APP = mk.info().app
local VALIDATE_TOPIC = "service.validate/" .. APP
local VERDICT_TOPIC = "service.verdict/" .. APP

local groups -- this node's groups by name
local previous_units -- the set of the units in the previous configuration, if this app has run it
local next_entries = {} -- the entries that the reconciler is applying, by name
local is_validating = false -- The app already has the next version, but the groups do not.

---@class service.AdoptedPart A unit or an address that a version on trial has taken over from the host.
---@field unit string?
---@field vip service.Vip? Set if `unit` is not.
---@field group service.Group
---@field version integer

local adopted = {} ---@type service.AdoptedPart[] for stage 3, in start order

--- Returns true if the cluster has rejected the version, and retries until that is known. An app
--- that is not deployed has no version, and is never rejected.
function rollout.is_rejected(version)
  while version and mk.info().app_version do
    local rejected, err = mk.unstable.health.is_rejected(version)
    if not err then
      return rejected
    end
    mk.task.sleep(POLL_MS)
  end
  return false
end

-- Returns the current trial, unless it was started with --trial 0. In that case, a host that cannot
-- run a group only reports a warning.
local function find_strict_trial()
  local trial = mk.health.trial()
  if trial and trial.period_ms > 0 then
    return trial
  end
  return nil
end

--- Makes the group belong to the version that the app has now.
function rollout.record_version(group)
  group.version = mk.info().app_version
end

--- Rejects the version on trial, if there is one and it was not deployed with --trial 0.
function rollout.reject(group, reason)
  local trial = find_strict_trial()
  if trial then
    trial:fail(("cannot run %s: %s"):format(group.title, reason))
  end
end

--- Rejects the version on trial if it has created the group.
function rollout.reject_if_new(group, reason)
  local trial = mk.health.trial()
  if trial and trial.version == group.version then
    rollout.reject(group, reason)
  end
end

--- Waits for the rollback if the group belongs to a rejected version. The rollback normally cancels
--- the task, but a group can also be part of both versions. In that case, it then belongs to the
--- restored version.
function rollout.wait_if_rejected(group)
  if not rollout.is_rejected(group.version) then
    return
  end
  while is_validating or mk.info().app_version == group.version do
    mk.task.sleep(POLL_MS)
  end
  -- The reconciler stops the obsolete groups in other tasks, which need a moment to cancel this
  -- one.
  mk.task.sleep(POLL_MS)
  rollout.record_version(group)
end

-- ---- stage 1: checking the entries --------------------------------------------------------------

-- Returns true if the `nodes` and `labels` of an entry allow the node.
local function is_placed_on(entry, node)
  return mk.unstable.job.allows({ nodes = entry.nodes, labels = entry.labels }, node)
end

-- Answers VALIDATE_TOPIC. Returns the reason why one of the entries cannot run on this host, or
-- false.
local function find_objection(entries)
  for _, entry in ipairs(entries) do
    if is_placed_on(entry, me) then
      local states = systemd.observe(entry)
      local reason = check.find_setup_error(entry, states)
      if reason then
        return ("cannot run the service %s: %s on %s"):format(entry.name, reason, me)
      end
    end
  end
  return false
end

-- Raises an error if the entries change the parts of a group that an operator has left unmanaged,
-- because nothing would ever stop a part that is taken out. Such a group has a *pin*, a record of
-- the parts that it had at that time. A group that already differs from its pin is exempt, so that
-- it can change back.
local function validate_unmanaged(entries)
  local listed = {}
  for _, entry in ipairs(entries) do
    listed[entry.name] = format_parts(entry)
  end
  for name, group in pairs(groups) do
    local pin = orders.get_pin(group)
    if pin and pin.parts == format_parts(group) and listed[name] ~= pin.parts then
      error(
        ("cannot change the parts of %s: it is unmanaged; run moonkeeper services manage %s first"):format(
          group.title,
          name
        ),
        0
      )
    end
  end
end

local function has_new_parts(entry)
  local group = groups[entry.name]
  return not group or format_parts(group) ~= format_parts(entry)
end

-- Raises an error if a host objects to an entry whose parts have changed. A host that does not
-- answer has no objection.
local function validate_changes(entries)
  validate_unmanaged(entries)
  local changed = {}
  for _, entry in ipairs(entries) do
    if entry.units and has_new_parts(entry) then
      table.insert(changed, entry)
    end
  end
  if #changed == 0 or not find_strict_trial() then
    return
  end
  local reason
  parts.for_each_host(function(node)
    -- If the settings refer to files or variables of this host, their values do not apply to other
    -- hosts.
    if node == me or not mk.unstable.config.has_secrets() then
      reason = mk.cluster.call(node, VALIDATE_TOPIC, changed, ASK_MS) or reason
    end
  end)
  if reason then
    error(reason, 0)
  end
end

-- Returns the set of the units of all current groups.
local function collect_managed_units()
  local managed = {}
  for _, group in pairs(groups) do
    for _, unit in ipairs(group.units) do
      managed[unit] = true
    end
  end
  return managed
end

--- Raises an error if the entries of a version on trial cannot run on some host. Otherwise,
--- remembers them and the present units for validate_stop() and admit().
function rollout.validate(entries)
  is_validating = true
  local ok, err = pcall(validate_changes, entries)
  is_validating = false
  if not ok then
    error(err, 0)
  end
  next_entries = {}
  for _, entry in ipairs(entries) do
    next_entries[entry.name] = entry
  end
  previous_units = collect_managed_units()
end

-- Returns this app's *kept* services by name: the services that stay on a node after a failed
-- unmount (see service.holder). Each has that `node`, and its mounts in `remains`. Every node
-- judges a version by all of them, because the node that has kept a service may be restarting.
local function list_own_kept()
  local own = {}
  for name, kept in pairs(parts.list_kept()) do
    if kept.app == APP then
      own[name] = kept
    end
  end
  return own
end

local function describe_failed_stop(name, node, mount)
  return ("cannot stop the service %s on %s: %s has not stopped"):format(name, node, mount)
end

-- Returns an error message unless `entry`, which may be nil, places a kept service on its host with
-- all its mounts. This also applies to a deployment with --trial 0.
local function find_abandoned_mount(name, kept, entry)
  local units = {}
  if entry and is_placed_on(entry, kept.node) then
    units = entry.units or {}
  end
  -- Units stop in reverse order, so the stop has failed at the last mount.
  for i = #kept.remains, 1, -1 do
    if not parts.has_unit(units, kept.remains[i]) then
      return describe_failed_stop(name, kept.node, kept.remains[i])
    end
  end
end

--- Raises an error if the reconciler has stopped a group that has failed to unmount, and is not
--- going to start it on that host with its mounts. The reconciler then restores the previous
--- entries.
function rollout.validate_stop(group)
  local kept = group.has_units and list_own_kept()[group.name]
  local reason = kept and find_abandoned_mount(group.name, kept, next_entries[group.name])
  if reason then
    error(reason, 0)
  end
end

-- ---- stage 2: admitting a new group -------------------------------------------------------------

-- Answers VERDICT_TOPIC. Returns true once this host has validated all of its groups, and has the
-- group `wanted`, which is { name, units }. The latter shows that the new version has arrived here.
local function are_all_valid(wanted)
  for _, group in pairs(groups) do
    if group.has_units and not group.is_valid then
      return false
    end
  end
  return groups[wanted.name] ~= nil and parts.covers(groups[wanted.name].units, wanted.units)
end

-- Waits until every online host has validated the version. Gives up when parts.is_rolling_out()
-- turns false, which is when the group has existed for long enough to have reached all nodes.
local function wait_for_verdicts(group)
  local wanted = { name = group.name, units = group.units }
  parts.for_each_host(function(node)
    while parts.is_rolling_out(group) do
      if mk.cluster.call(node, VERDICT_TOPIC, wanted, ASK_MS) then
        return
      end
      mk.task.sleep(POLL_MS)
    end
  end)
end

-- Returns true if the previous version, if there is one, is known not to have managed the unit.
local function is_new_unit(unit, trial)
  if not trial.previous then
    return true
  end
  return previous_units ~= nil and not previous_units[unit]
end

-- Remembers the parts that stage 3 may have to restore. If a unit has been running without
-- moonkeeper, waits for the other hosts to validate the version. `states` is nil if the units were
-- not observed.
local function adopt_parts(group, trial, states)
  for _, vip in ipairs(group.addresses) do
    table.insert(adopted, { vip = vip, group = group, version = trial.version })
  end
  for i, state in ipairs(states or {}) do
    local unit = group.units[i]
    if is_new_unit(unit, trial) and systemd.is_active(state) then
      table.insert(adopted, { unit = unit, group = group, version = trial.version })
      wait_for_verdicts(group)
    end
  end
end

-- If this host cannot run the group, keeps rejecting the version until its trial ends.
-- A deployment with --trial 0 is not rejected.
local function reject_if_unusable(group, states)
  local reason = check.find_setup_error(group, states)
  if not reason then
    return
  end
  while find_strict_trial() do
    rollout.reject(group, reason)
    mk.task.sleep(POLL_MS)
  end
end

-- Applies the rule of validate_stop() to a version that has restarted the app. A kept service that
-- is no longer configured has no group to check it, so every group does.
local function reject_if_abandoned(group, trial)
  local kept = list_own_kept()
  for _, name in ipairs(mk.unstable.sorted_keys(kept)) do
    if name == group.name or not groups[name] then
      local reason = find_abandoned_mount(name, kept[name], groups[name])
      if reason then
        return trial:fail(reason)
      end
    end
  end
end

--- Rejects the version on trial, even with --trial 0, if this host has kept the group and is
--- unhealthy for it. Runs until the group is no longer kept or the trial ends.
function rollout.watch_kept(group)
  while parts.is_kept(group) do
    local trial = mk.health.trial()
    if not trial or trial.version ~= group.version then
      return
    end
    local failure = mk.unstable.singleton.state(group.singleton).check_failure
    local kept = failure and list_own_kept()[group.name]
    if kept then
      local mount = kept.remains[#kept.remains]
      trial:fail(("%s, and %s"):format(describe_failed_stop(group.name, me, mount), failure))
    end
    mk.task.sleep(POLL_MS)
  end
end

-- Returns a message, which extends the trial, while a service that this host has kept is not
-- eligible here. The wait is limited, because the reservation of a service that the host does not
-- claim expires.
local function find_ineligible_service()
  local kept = list_own_kept()
  for _, name in ipairs(mk.unstable.sorted_keys(kept)) do
    local group = kept[name].node == me and groups[name]
    if group and not mk.unstable.singleton.state(group.singleton).is_eligible then
      return ("the service %s cannot start again on %s yet"):format(name, me)
    end
  end
end

--- Returns when a group that has just been created may stop its parts on this host. Rejects the
--- version on trial if the group cannot run here. `is_permitted` tells whether the group's
--- placement allows this host.
function rollout.admit(group, is_permitted)
  local trial = mk.health.trial()
  if trial and group.kind.has_units then
    reject_if_abandoned(group, trial)
  end
  local states
  if trial and group.has_units and is_permitted then
    states = systemd.observe(group)
  end
  if states then
    reject_if_unusable(group, states)
  end
  rollout.wait_if_rejected(group)
  group.is_valid = true
  if trial then
    adopt_parts(group, trial, states)
  end
  rollout.wait_if_rejected(group) -- Another host may have rejected the version in the meantime.
end

-- ---- stage 3: restoring the parts ---------------------------------------------------------------

local function get_name(part)
  return part.unit or part.vip.ip
end

-- Returns true if the host had the part without moonkeeper. A unit is adopted only in that case,
-- whereas an address counts once service.parts has found it on the host without a lifetime.
local function was_running(part)
  return part.unit ~= nil or part.vip.static_cidr ~= nil
end

-- Returns a true value, or nil and a message.
local function start_when_unlocked(part)
  local singleton = part.group.singleton
  local ok, reason = parts.wait_unlocked(part, singleton.grace_ms + singleton.ttl_ms)
  if not ok then
    return nil, reason
  end
  if part.unit then
    return systemd.start(part.unit)
  end
  ok, reason = interface.restore(part.vip)
  if ok then
    interface.announce(part.vip)
  end
  return ok, reason
end

local function restore_part(part)
  local name = get_name(part)
  local ok, reason = start_when_unlocked(part)
  if ok then
    return mk.log.info("service: part restored after a rejected deployment", { part = name })
  end
  mk.history.record(
    "part_not_restored",
    ("cannot restore %s: %s"):format(name, reason),
    { severity = "error" }
  )
end

-- Returns the set of the units and addresses of all current groups.
local function collect_managed_names()
  local managed = collect_managed_units()
  for _, group in pairs(groups) do
    for _, vip in ipairs(group.addresses) do
      managed[vip.ip] = true
    end
  end
  return managed
end

-- Removes the parts that no group has anymore from `adopted`, and returns them.
-- Also forgets the addresses that have turned out not to be static, because they need no restoring.
local function take_released_parts()
  local managed = collect_managed_names()
  local remaining = {}
  local released = {}
  for _, part in ipairs(adopted) do
    -- Until its group has stopped, an address can still turn out to be static.
    if was_running(part) or not part.group.is_stopped then
      if managed[get_name(part)] then
        table.insert(remaining, part)
      else
        table.insert(released, part)
      end
    end
  end
  adopted = remaining
  return released
end

--- Restores the parts that a rejected version has stopped and that no group has anymore. The guards
--- of the units, the drop-in files that let them start only on a holder, must have been removed.
function rollout.restore()
  for _, part in ipairs(take_released_parts()) do
    if was_running(part) and rollout.is_rejected(part.version) then
      restore_part(part)
    end
  end
end

--- Answers other nodes and the trial. `by_name` is the table in which the caller maintains this
--- node's groups.
function rollout.listen(by_name)
  groups = by_name
  mk.cluster.handle(VALIDATE_TOPIC, find_objection)
  mk.cluster.handle(VERDICT_TOPIC, are_all_valid)
  mk.health.on_trial_end(find_ineligible_service)
end

return rollout
