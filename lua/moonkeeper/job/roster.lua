-- The singletons, jobs, kinds and templates that an app defines, and the rule by which they decide its trial:
--
--   A version fails if no node may run a piece of its work, or if a singleton does not run and stay up.
--   Exempt is work that an operator has stopped, that was down under the previous version, or that is not
--   new and whose nodes are all offline or draining.
--
-- On each node, the app manager calls fetch() before it replaces the previous version, and judge() until the
-- trial ends. Both ask the app. apps.dry_run applies the rule about nodes before a rollout begins.
local core = require "moonkeeper.core"
local names = require "moonkeeper.names"
local nodes = require "moonkeeper.job.nodes"

local FETCH_MS = 1000
local ACCOUNTS_MS = 3000 -- time for the nodes to publish their accounts once all have loaded the version

---@class roster.Work
---@field id string Identity in all versions of the app.
---@field title string Name in messages.
---@field placement mk.Placement
---@field is_stopped fun(): boolean?
---@field has_orders fun(): boolean? Whether the node has read the orders on which is_stopped() depends.
---@field is_down (fun(is_first: boolean): boolean)? Jobs and kinds lack this function and the next.
---@field judge (fun(trial: roster.Trial): string?, string?)? Returns the same as roster.judge().

---@class roster.Trial
---@field id integer Log index of the deployment.
---@field version integer
---@field previous table<string, string> Result of fetch().
---@field began_ms integer? When all nodes had switched.
---@field ended_ms integer? When the trial period ended.

local roster = { OVERRIDE = "to deploy it anyway, use --trial 0" }

local by_id, is_listening = {}, false

local function topic_of(app)
  return "moonkeeper.roster." .. app
end

-- ---- placement -----------------------------------------------------------------------------------

--- Returns the members that `nodes` and `labels` permit. If there are none, the second result says so.
function roster.list_permitted(title, placement)
  local permitted, settings = {}, {}
  for _, member in ipairs(core.members()) do
    if nodes.allows({ nodes = placement.nodes, labels = placement.labels }, member.id) then
      permitted[#permitted + 1] = member
    end
  end
  if permitted[1] then
    return permitted
  end
  for _, name in ipairs { "nodes", "labels" } do
    local list = placement[name]
    settings[#settings + 1] = list and ("%s (%s)"):format(name, table.concat(list, ", "))
  end
  return permitted,
    ("no node may run %s: no member matches its %s; see moonkeeper labels list"):format(
      title,
      settings[1] and table.concat(settings, " and ") or "placement"
    )
end

--- Returns the reason why work cannot run if none of its nodes allows its account.
function roster.describe_missing_account(title, user)
  return (
    "no node may run %s: none of its hosts allows the account %s; run systemctl enable --now "
    .. "moonkeeper-runner@%s.socket on them"
  ):format(title, user, user)
end

-- Returns whether a node can start the work now. If none ever could, the second result is the reason, and the
-- third is true if that may only be because a node has yet to publish its accounts.
local function review_placement(work)
  local placement = work.placement
  local permitted, mismatch = roster.list_permitted(work.title, placement)
  if mismatch then
    return false, mismatch
  end
  local may_run = false
  for _, member in ipairs(permitted) do
    if member.online and nodes.is_eligible(placement, member.id) then
      return true
    end
    may_run = may_run or nodes.allows(placement, member.id) -- An offline node has published its accounts.
  end
  if may_run then
    return false
  end
  return false, roster.describe_missing_account(work.title, placement.user), true
end

-- ---- in the app ----------------------------------------------------------------------------------

local function list_states(is_first)
  local states = {}
  for _, id in ipairs(names.sorted_keys(by_id)) do
    local work = by_id[id]
    local has_no_node = nodes.is_synced() and select(2, review_placement(work))
    if has_no_node or work.is_stopped() or work.is_down and work.is_down(is_first) then
      states[id] = "exempt"
    elseif work.judge then
      states[id] = "up"
    end
  end
  return states
end

local function judge_work(work, trial)
  if trial.previous[work.id] == "exempt" or work.is_stopped() then
    return nil
  end
  local can_start, failure, is_doubtful = review_placement(work)
  if is_doubtful and core.now_ms() < (trial.began_ms or math.huge) + ACCOUNTS_MS then
    return nil, failure
  end
  if failure and not work.has_orders() then
    return nil, failure
  end
  if failure then
    return failure
  end
  if work.judge and (can_start or not trial.previous[work.id]) then
    return work.judge(trial)
  end
end

local function judge_all(trial)
  if not nodes.is_synced() then
    return { delay = "the labels of the nodes are not known yet" }
  end
  local verdict = {}
  for _, id in ipairs(names.sorted_keys(by_id)) do
    if by_id[id] then -- Judging can yield, and the app can remove work meanwhile.
      local failure, delay = judge_work(by_id[id], trial)
      if failure then
        return { failure = ("%s; %s"):format(failure, roster.OVERRIDE) }
      end
      verdict.delay = verdict.delay or delay
    end
    core.checkpoint()
  end
  return verdict
end

local function answer(request)
  if request.trial then
    return judge_all(request.trial)
  end
  return list_states(request.is_first)
end

--- Declares work of this app, which must be watching the nodes. Returns a function that withdraws it.
---@param work roster.Work
function roster.add(work)
  local placement = work.placement
  local is_restricted = placement.nodes or placement.labels or placement.user
  if not is_restricted and not work.judge then
    return function() end
  end
  if is_restricted then
    core.declare_work {
      id = work.id,
      title = work.title,
      nodes = placement.nodes,
      labels = placement.labels,
      user = placement.user,
    }
  end
  if not is_listening then
    core.handle(topic_of(core.info().app), answer)
  end
  by_id[work.id], is_listening = work, true
  return function()
    if by_id[work.id] == work then
      by_id[work.id] = nil
    end
  end
end

-- ---- in the app manager --------------------------------------------------------------------------

--- Returns "exempt" or "up" by the IDs of an app's work on this node, or nil if the app does not answer. Jobs
--- and kinds are listed only if they are exempt.
---@param is_first boolean False if another node has already switched, so that the new version may have
--- brought the work down. The answer is then lenient, and the first node's trial is the one that counts.
function roster.fetch(app, is_first)
  local states, err =
    core.cluster_call(core.info().id, topic_of(app), { is_first = is_first }, FETCH_MS)
  return err and err.code == "not_found" and {} or states
end

--- Returns the reason why the version has failed, or nil and the reason why it cannot be accepted yet.
---@param trial roster.Trial
function roster.judge(app, trial, timeout_ms)
  local verdict, err =
    core.cluster_call(core.info().id, topic_of(app), { trial = trial }, timeout_ms)
  if verdict then
    return verdict.failure, verdict.delay
  end
  return nil, err.code ~= "not_found" and "the app has not answered: " .. err.code or nil
end

return roster
