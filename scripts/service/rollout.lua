-- Makes a rejected deployment leave running whatever ran before it. There are three stages:
--
--   1. Before a node applies a new configuration, every host validates the changed groups.
--   2. Before a new group stops units that ran without moonkeeper, every host validates all of its groups.
--      This also covers the first deployment of the app, and settings that differ between hosts.
--   3. If the version is rejected later, those units are started again, and static addresses are restored.
--
-- A holder locks its units and then verifies that its version has not been rejected, whereas stage 3 follows
-- the rejection and waits until the units are unlocked. A restored unit therefore never overlaps a holder.
local mk = require "moonkeeper"
local check = require "service.check"
local interface = require "service.interface"
local orders = require "service.orders"
local parts = require "service.parts"
local systemd = require "service.systemd"

local POLL_MS, ASK_MS = 100, 2000

local rollout = {}

local format_parts = orders.format_parts
local me, APP = mk.info().id, mk.info().app
local VALIDATE_TOPIC, VERDICT_TOPIC = "service.validate/" .. APP, "service.verdict/" .. APP

local groups -- this node's groups by name
local previous_units -- the set of the units in the previous configuration, if this app has run it
local is_validating = false -- The app already has the next version, but the groups do not.
local adopted = {} -- the parts for stage 3 in start order, as { unit or vip, group, version }

local function is_rejected(version)
  while version and mk.info().app_version do
    local rejected, err = mk.unstable.health.is_rejected(version)
    if not err then
      return rejected
    end
    mk.task.sleep(POLL_MS)
  end
  return false
end

-- With --trial 0, a host that cannot run a group only reports a warning.
local function find_strict_trial()
  local trial = mk.health.trial()
  return trial and trial.period_ms > 0 and trial or nil
end

--- Rejects the version on trial, if any.
function rollout.reject(group, reason)
  local trial = find_strict_trial()
  if trial then
    trial:fail(("cannot run %s: %s"):format(group.title, reason))
  end
end

--- Waits for the rollback if the group belongs to a rejected version. The rollback normally cancels the task,
--- but a group can also be part of both versions.
function rollout.wait_if_rejected(group)
  if not is_rejected(group.version) then
    return
  end
  while is_validating or mk.info().app_version == group.version do
    mk.task.sleep(POLL_MS)
  end
  mk.task.sleep(POLL_MS) -- The reconciler stops the obsolete groups in tasks of their own.
  group.version = mk.info().app_version
end

-- ---- stage 1 -------------------------------------------------------------------------------------

local function find_error(entries)
  for _, entry in ipairs(entries) do
    local reason = mk.unstable.job.allows { nodes = entry.nodes, labels = entry.labels }
      and check.find_setup_error(entry, (systemd.observe(entry)))
    if reason then
      return ("cannot run the service %s: %s on %s"):format(entry.name, reason, me)
    end
  end
  return false
end

-- Nothing would ever stop a part that is taken out of an unmanaged group. A group that already differs from
-- its pin must be able to change back.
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

local function validate_changes(entries)
  validate_unmanaged(entries)
  local changed = {}
  for _, entry in ipairs(entries) do
    local old = groups[entry.name]
    if entry.units and not (old and format_parts(old) == format_parts(entry)) then
      table.insert(changed, entry)
    end
  end
  if #changed == 0 or not find_strict_trial() then
    return
  end
  local reason
  parts.for_each_host(function(node)
    -- The values of references apply only to this host.
    if node == me or not mk.unstable.config.has_secrets() then
      reason = mk.cluster.call(node, VALIDATE_TOPIC, changed, ASK_MS) or reason
    end
  end)
  if reason then
    error(reason, 0)
  end
end

--- Raises an error if the entries of a version on trial cannot run on some host.
function rollout.validate(entries)
  is_validating = true
  local ok, err = pcall(validate_changes, entries)
  is_validating = false
  if not ok then
    error(err, 0)
  end
  previous_units = {}
  for _, group in pairs(groups) do
    for _, unit in ipairs(group.units) do
      previous_units[unit] = true
    end
  end
end

-- ---- stage 2 -------------------------------------------------------------------------------------

local function are_all_valid(wanted)
  for _, group in pairs(groups) do
    if group.user and not group.is_valid then
      return false
    end
  end
  return groups[wanted.name] ~= nil and parts.covers(groups[wanted.name].units, wanted)
end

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

--- Returns when a group that has just been created may stop its parts on this host.
function rollout.admit(group, is_permitted)
  local trial = mk.health.trial()
  local states = trial and group.user and is_permitted and systemd.observe(group)
  local reason = states and check.find_setup_error(group, states)
  while reason and find_strict_trial() do
    rollout.reject(group, reason)
    mk.task.sleep(POLL_MS)
  end
  rollout.wait_if_rejected(group)
  group.is_valid = true
  for _, vip in ipairs(trial and group.addresses or {}) do
    table.insert(adopted, { vip = vip, group = group, version = trial.version })
  end
  for i, state in ipairs(states or {}) do
    local unit = group.units[i]
    local is_new = not trial.previous or previous_units and not previous_units[unit]
    if is_new and systemd.is_active(state) then
      table.insert(adopted, { unit = unit, group = group, version = trial.version })
      wait_for_verdicts(group)
    end
  end
  rollout.wait_if_rejected(group)
end

-- ---- stage 3 -------------------------------------------------------------------------------------

local function restart(entry)
  local name, vip = entry.unit or entry.vip.ip, entry.vip
  local ok, reason =
    parts.wait_unlocked(entry, entry.group.singleton.grace_ms + entry.group.singleton.ttl_ms)
  if ok and vip then
    ok, reason = interface.restore(vip)
  end
  if ok and vip then
    interface.announce(vip)
  end
  if ok and entry.unit then
    ok, reason = systemd.start(entry.unit)
  end
  if ok then
    return mk.log.info("service: part restored after a rejected deployment", { part = name })
  end
  mk.history.record(
    "part_not_restored",
    ("cannot restore %s: %s"):format(name, reason),
    { severity = "error" }
  )
end

--- Restores the parts that a rejected version has stopped and that no group has anymore. The guards of the
--- units must have been removed.
function rollout.restore()
  local managed, kept, released = {}, {}, {}
  for _, group in pairs(groups) do
    for _, unit in ipairs(group.units) do
      managed[unit] = true
    end
    for _, vip in ipairs(group.addresses) do
      managed[vip.ip] = true
    end
  end
  for _, entry in ipairs(adopted) do
    if entry.unit or entry.vip.static_cidr or not entry.group.is_stopped then
      table.insert(managed[entry.unit or entry.vip.ip] and kept or released, entry)
    end
  end
  adopted = kept
  for _, entry in ipairs(released) do
    if (entry.unit or entry.vip.static_cidr) and is_rejected(entry.version) then
      restart(entry)
    end
  end
end

--- Answers other nodes. `by_name` is the table in which the caller maintains this node's groups.
function rollout.listen(by_name)
  groups = by_name
  mk.cluster.handle(VALIDATE_TOPIC, find_error)
  mk.cluster.handle(VERDICT_TOPIC, are_all_valid)
end

return rollout
