-- Tells the cluster which of the accounts that the app's jobs need are allowed on this host, and
-- reports the accounts that are not. api.cluster.nodes reads the records, so every node applies the
-- same placement rules.
--
-- An account is the Unix user in a job's setting `user`. A host allows it by providing a runner for
-- it.
local account = require "moonkeeper.util.account"
local controls = require "moonkeeper.api.cluster.controls"
local core = require "moonkeeper.core"
local health = require "moonkeeper.api.health"
local kv = require "moonkeeper.api.kv"
local names = require "moonkeeper.util.names"
local nodes = require "moonkeeper.api.cluster.nodes"

local INTERVAL_MS = 1000
local SETTLE_MS = 2000 -- time for the other nodes to publish their records

local accounts = {}

local me = core.info().id
local uses = {} -- by account name, a set with one { job } for each call of use()
local monitor -- the health monitor that calls check(), from the first use() of an account on

-- Checks an account on this host and tells api.cluster.nodes. Returns a cause and a remedy if it is
-- missing.
local function check_account(user)
  local cause, remedy = account.find_problem(user)
  nodes.set_account_missing(user, cause ~= nil)
  return cause, remedy
end

-- Updates this node's record of an account if it is out of date. If the write fails, the next check
-- repeats it.
local function publish(user, is_allowed)
  if nodes.has_account(me, user) == is_allowed then
    return
  end
  local action = ("%s the account %s"):format(is_allowed and "allows" or "no longer allows", user)
  kv.set(
    controls.key("node", nodes.account_record(me, user)),
    { is_allowed = is_allowed, user = me, action = action },
    { reserve = true, timeout_ms = INTERVAL_MS }
  )
end

local function count_allowed_nodes(job)
  local count = 0
  for _, member in ipairs(core.members()) do
    if nodes.allows(job, member.id) then
      count = count + 1
    end
  end
  return count
end

-- Returns the severity of a missing account: "error" if a job has no node left, nil if no job would
-- run on this node anyway, and otherwise "warning". Also returns the code of a warning that
-- predicts an outage.
local function find_severity(user)
  local severity, code
  for use in pairs(uses[user] or {}) do
    local would_run_here = nodes.allows { nodes = use.job.nodes, labels = use.job.labels }
    if would_run_here then
      if not nodes.has_account_node(use.job) then
        return "error"
      end
      severity = "warning"
      -- Elections take no notice of accounts, so this node may become the leader and be unable to
      -- run the job.
      if use.job.is_leader_only then
        code = "work_at_risk"
      elseif not code and count_allowed_nodes(use.job) == 1 then
        code = "no_standby"
      end
    end
    core.checkpoint()
  end
  return severity, code
end

-- Publishes the state of each account in use, and returns the health problems.
local function check()
  if not nodes.is_synced() then
    return nil
  end
  local problems = {}
  for _, user in ipairs(names.sorted_keys(uses)) do
    local cause, remedy = check_account(user)
    publish(user, cause == nil)
    local severity, code
    if cause then
      severity, code = find_severity(user)
    end
    if severity then
      problems["account/" .. user] = {
        unstable_code = code,
        severity = severity,
        after_ms = SETTLE_MS,
        remedy = remedy,
        cause = "jobs cannot run on this node: " .. cause,
      }
    end
  end
  return problems
end

-- Declares that a job is configured on this node. Returns a function to call when it no longer is.
function accounts.use(job)
  local user = job.user
  local use = { job = job }
  if not user then
    return function() end
  end
  if not monitor then
    monitor = health.monitor(check, { interval_ms = INTERVAL_MS })
    nodes.watch(function()
      monitor:wake()
    end)
  end
  if not uses[user] then
    uses[user] = {}
    -- An account is not checked while no job needs it, so api.cluster.nodes may have an outdated
    -- result.
    check_account(user)
    monitor:wake()
  end
  uses[user][use] = true
  return function()
    if not uses[user] then
      return
    end
    uses[user][use] = nil
    if not next(uses[user]) then
      uses[user] = nil
    end
  end
end

return accounts
