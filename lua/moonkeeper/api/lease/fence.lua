-- The options `fence` and `forward` of proposals, and their defaults. Unless a write says
-- `fence = false`:
--
--   * it is fenced by the innermost leader-only work, exclusive singleton or mk.lock.with;
--   * it is not forwarded if it is meant for this leadership, but has no fence that says so. That
--     is the case in a hook for a promotion (src/script/hooks/states.h), except in its deferred
--     functions, and under a lock in leader-only work.
--
-- A fenced command is rejected if its holder has lost the lock, singleton or leadership in the
-- meantime.
-- The node checks the token of a lock or a singleton against the creation index of the holder's
-- key, which is deleted before the next holder starts. The key of leader-only work identifies its
-- tenure (one execution of the work), which the leader checks (src/node/requests/tenures.h).
local core = require "moonkeeper.core"

--- The exclusive work in which a task runs. A task has the context of its parent, unless it has its
--- own.
---@class fence.Context
---@field holder mk.Holder? The default fence.
---@field lease lease.Lease? Lease of that holder, unless it is the leader.
---@field lead mk.Holder? Holder of the enclosing leader-only work.
---@field work mk.Holder? Holder of the enclosing leader-only work or singleton.

local NO_WORK = {}
-- The reasons with which the node rejects a fence. A state machine can also return the code
-- `fenced`.
local IS_STALE_FENCE = { not_leader = true, run_ended = true, not_holder = true }
local REMEDY = "To write regardless, pass fence = false"
-- A <close> handler cannot be exempt like a deferred function: Lua does not identify such a call
-- while an error unwinds the stack, or after a tail call.
local HOOK_REMEDY = "For cleanup, use mk.task.defer instead of <close>. " .. REMEDY

local fence = {}

local contexts = setmetatable({}, { __mode = "k" }) ---@type table<mk.Task, fence.Context>

-- ---- contexts -----------------------------------------------------------------------------------

-- Returns the context of the current task. Leader-only work is started by the node and has no entry
-- in `contexts`, so its context is built here.
---@return fence.Context
local function find_context()
  local context = next(contexts) and core.lookup_inherited(contexts)
  if context then
    return context
  end
  local lead = core.current_lead()
  return lead and { holder = lead, lead = lead, work = lead } or NO_WORK
end

--- Declares that a new child of the current task runs under a lease. Unless that lease has an
--- exclusive holder, the child has no default fence, not even the enclosing work's fence.
function fence.enter_lease(task, lease)
  local outer = find_context()
  local context = { lead = outer.lead, work = outer.work }
  if lease.holder and not lease.is_nonexclusive then
    context.holder = lease.holder
    context.lease = lease
  end
  if lease.holder and lease.holder.singleton then
    context.work = lease.holder
  end
  contexts[task] = context
end

--- Keeps a new child of the current task out of the current context.
function fence.clear_context(task)
  contexts[task] = NO_WORK
end

--- Returns the holder of the enclosing leader-only work or singleton, or nil.
function fence.find_work()
  return find_context().work
end

-- ---- proposals ----------------------------------------------------------------------------------

-- Returns a copy of the options in the form that the node expects. `holder` may be nil or false.
local function resolve(opts, holder)
  local resolved = {}
  for name, option in next, opts do
    resolved[name] = option
  end
  resolved.fence = nil
  if not holder then
    return resolved
  end
  -- A holder that the C code has created is a userdata, for which getmetatable() returns "holder".
  local has_fields = type(holder) == "table" or getmetatable(holder) == "holder"
  if not has_fields or math.type(holder.token) ~= "integer" or type(holder.key) ~= "string" then
    core.usage_error "fence must be a holder, a copy of its token and key, or false"
  end
  resolved.fence = holder.token
  resolved.fence_key = holder.key
  return resolved
end

-- Returns an error if the work is stopping because it has lost its lease. Such work is about to be
-- killed, and its node is probably cut off, so it would never receive the cluster's rejection.
local function find_loss(context)
  if context.lease and context.lease:is_lost() then
    return core.error("fenced", context.lease.description .. " was lost", "not_holder")
  elseif context.lead and core.is_lead_lost(context.lead) then
    return core.error("fenced", "the leadership was lost", "not_leader")
  end
  return nil
end

-- Logs that a default fence or `forward` has rejected a write, and returns nil and the error with a
-- remedy. The script has not asked for that condition, and so may not check the result.
local function report_rejection(err)
  err.message = ("%s. %s"):format(err.message, core.is_in_promotion() and HOOK_REMEDY or REMEDY)
  core.log("warn", "late write was rejected", { line = core.locate(), err = err })
  return nil, err
end

--- Returns false if propose() would send these options unchanged. The check is cheaper than that
--- call.
function fence.may_apply(opts)
  return opts.fence ~= nil or next(contexts) or core.current_lead() or core.is_in_promotion()
end

--- Calls send() with the options of a proposal in the form that the node expects, and returns its
--- results. Does not modify `opts`. Raises an error if the fence is invalid.
---@param send fun(opts: table): any, mk.Error?
function fence.propose(opts, send)
  if opts.fence == false then
    return send(resolve(opts))
  end
  local context = find_context()
  local is_in_promotion, is_superseded = core.is_in_promotion()
  -- The hook is handling a leadership that has ended. The write is rejected here, because the node
  -- would accept it if it had become the leader again.
  if is_superseded and not opts.forward then
    return report_rejection(
      core.error("not_leader", "the leadership of the hook's event has ended")
    )
  end
  local is_under_lease_on_leader = context.lead and context.lease
  local is_for_leader = is_in_promotion or is_under_lease_on_leader
  local adds_fence = opts.fence == nil and context.holder
  local adds_forward = opts.forward == nil and is_for_leader
  if not opts.fence and not adds_fence and not adds_forward then
    return send(opts)
  end
  local resolved = resolve(opts, opts.fence or context.holder)
  if adds_forward then
    resolved.forward = false
  end
  local loss = adds_fence and find_loss(context)
  if loss then
    core.check() -- This raises in canceled work, so that only its deferred functions get the error.
    return report_rejection(loss)
  end
  local result, err = send(resolved)
  if not err then
    return result
  end
  local is_stale = err.code == "fenced" and IS_STALE_FENCE[err.reason]
  if (adds_fence and is_stale) or (adds_forward and err.code == "not_leader") then
    return report_rejection(err)
  end
  return nil, err
end

return fence
