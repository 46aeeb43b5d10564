-- The names that release 0.5 has removed from the Lua API, and what to do instead. This module is loaded only
-- to explain an unknown name. tests/lint/released.sh checks that it covers the functions of release 0.4.
local removed = {}

local UNSTABLE =
  "only the bundled scripts need it; a new copy of such a script finds it in mk.unstable"

-- Functions by path, methods as CLASS:NAME, fields as CLASS.NAME, events as "event NAME", and options that
-- have no successor as "FUNCTION option NAME".
local REMEDIES = {
  ["a token or a name as a fence"] = "pass the holder itself, as in fence = lead",
  ["event gap"] = "use the option on_gap of the commit hook",
  ["event message"] = "use mk.cluster.handle",
  ["mk.cluster.add"] = "run moonkeeper members add",
  ["mk.cluster.hooks"] = "run moonkeeper apps hooks",
  ["mk.cluster.promote"] = "run moonkeeper members promote",
  ["mk.cluster.quota"] = UNSTABLE,
  ["mk.cluster.remove"] = "run moonkeeper members remove",
  ["mk.cluster.send"] = "use mk.cluster.call",
  ["mk.cluster.status"] = UNSTABLE,
  ["mk.CommitEvent.result"] = "query the state machine",
  ["mk.CommitEvent.sm"] = "use the field machine",
  ["mk.config.conceal"] = UNSTABLE,
  ["mk.config.has_secrets"] = UNSTABLE,
  ["mk.config.redact"] = UNSTABLE,
  ["mk.config.validate"] = "use mk.config.declare",
  ["mk.cron.next"] = "use mk.cron.parse and schedule:next",
  ["mk.health.is_rejected"] = UNSTABLE,
  ["mk.health.publish"] = UNSTABLE,
  ["mk.Holder:check"] = "use holder:is_valid",
  ["mk.Holder:every"] = "use mk.timer.every inside the work",
  ["mk.Holder:fail"] = "use singleton:fail; the work receives (holder, singleton)",
  ["mk.Holder:has_fallback"] = UNSTABLE,
  ["mk.Holder:is_lost"] = "use holder:is_valid",
  ["mk.Holder:on"] = "use mk.on inside the work",
  ["mk.Holder:resign"] = "use holder:release or singleton:resign",
  ["mk.Holder:set_starting"] = "use singleton:set_starting; the work receives (holder, singleton)",
  ["mk.Holder:spawn"] = "use mk.task.spawn inside the work",
  ["mk.Holder:valid"] = "use holder:is_valid",
  ["mk.Hook:disable"] = "use hook:remove, or a condition in the hook",
  ["mk.Hook:enable"] = "register the hook again",
  ["mk.Hook:stats"] = "run moonkeeper apps hooks",
  ["mk.hooks"] = "run moonkeeper apps hooks",
  ["mk.http.user_of"] = UNSTABLE,
  ["mk.job.allows"] = "use mk.cluster.is_eligible",
  ["mk.job.backoff_ms"] = UNSTABLE,
  ["mk.job.control_key"] = UNSTABLE,
  ["mk.job.describe_exit"] = UNSTABLE,
  ["mk.job.fail_drain"] = "delete the call",
  ["mk.job.fields"] = UNSTABLE,
  ["mk.job.fingerprint"] = "use mk.crypto.hash",
  ["mk.job.is_draining"] = "use mk.cluster.is_eligible",
  ["mk.job.is_eligible"] = "use mk.cluster.is_eligible",
  ["mk.job.labels"] = "use mk.cluster.labels",
  ["mk.job.lease_timing"] = UNSTABLE,
  ["mk.job.load_handler"] = UNSTABLE,
  ["mk.job.node_state"] = "use mk.cluster.is_eligible",
  ["mk.job.on_drain"] = "use mk.on_drain",
  ["mk.job.process_id"] = UNSTABLE,
  ["mk.job.queue"] = "use mk.queue",
  ["mk.job.quorum_guard"] = UNSTABLE,
  ["mk.job.run"] = "use mk.exec.run",
  ["mk.job.setting"] = UNSTABLE,
  ["mk.job.spawn"] = "use mk.exec.spawn",
  ["mk.job.suggest_undrain"] = "delete the call",
  ["mk.job.use_account"] = "use the option user of mk.singleton or queue:define",
  ["mk.job.watch_controls"] = "use mk.command for orders from operators",
  ["mk.job.watch_nodes"] = "mk.cluster.is_eligible and mk.cluster.labels no longer need it",
  ["mk.kv.fence"] = "use a lock or singleton, and pass its holder as the fence",
  ["mk.lease.grant option expiry_grace_ms"] = "use mk.lock.with or mk.singleton",
  ["mk.lease.grant option grace_ms"] = "use mk.lock.with or mk.singleton",
  ["mk.lease.grant option stop_on_shutdown"] = "use mk.lock.with or mk.singleton",
  ["mk.lease.ttl_for"] = "use mk.lease.scale",
  ["mk.Lease:clear_problems"] = UNSTABLE,
  ["mk.Lease:is_lost"] = "use lease:is_valid",
  ["mk.Lease:phase"] = UNSTABLE,
  ["mk.Lease:run"] = "use mk.lock.with or mk.singleton",
  ["mk.Lease:valid"] = "use lease:is_valid",
  ["mk.Lease:wait_renewal"] = UNSTABLE,
  ["mk.Queue:advance"] = UNSTABLE,
  ["mk.Queue:configure option describe"] = UNSTABLE,
  ["mk.Queue:configure option examine"] = UNSTABLE,
  ["mk.Queue:configure option labels"] = "run moonkeeper labels add",
  ["mk.Queue:configure option log_output"] = "run moonkeeper tasks logs",
  ["mk.Queue:configure option on_result"] = UNSTABLE,
  ["mk.Queue:configure option patience_ms"] = UNSTABLE,
  ["mk.Queue:configure option prepare"] = UNSTABLE,
  ["mk.Queue:configure option rebalance_ms"] = "a running task stays on its node",
  ["mk.Queue:import"] = "use queue:submit",
  ["mk.Queue:is_ready"] = "delete the call",
  ["mk.Queue:kind"] = UNSTABLE,
  ["mk.Queue:submit option label"] = "use labels",
  ["mk.Queue:watch"] = UNSTABLE,
  ["mk.QuorumGuard:allow"] = UNSTABLE,
  ["mk.QuorumGuard:is_suspended"] = UNSTABLE,
  ["mk.raft.read_index"] = "use mk.raft.barrier",
  ["mk.raft.step_down"] = "use holder:release or mk.raft.transfer_leadership",
  ["mk.shutdown"] = "stop the node's service",
  ["mk.Singleton:place"] = UNSTABLE,
  ["mk.Singleton:set_idle"] = UNSTABLE,
  ["mk.Singleton:state"] = UNSTABLE,
  ["mk.sm.load"] = "use mk.machine.load",
  ["mk.sorted_keys"] = UNSTABLE,
  ["mk.task.cancel_children"] = UNSTABLE,
  ["mk.task.set_urgent"] = UNSTABLE,
  ["mk.Task:done"] = "use task:is_done",
  ["mk.Udp:setpeername"] = "use udp:connect",
  ["mk.Watch:progress"] = "use the index of the last event",
  ["mk.Watch:wait"] = "use watch:next",
}

-- The present names of options, by their former name. A function has at most one of them.
local OPTIONS = {
  from = { "from_index" },
  max_body = { "max_bytes" },
  max_output = { "max_bytes" },
  id = { "idempotency_key" },
  key = { "idempotency_key" },
  sm = { "machine" },
}

local function describe(name, remedy)
  return ("%s was removed in release 0.5; %s"):format(name, remedy)
end

--- Returns the error message for a removed name, or nil for any other name.
function removed.explain(name)
  return REMEDIES[name] and describe(name, REMEDIES[name])
end

--- Returns true if mk[name] was a table of functions.
function removed.is_module(name)
  return name == "job" or name == "sm"
end

--- Returns the error message for a former option of a function that accepts the options `known`, or nil.
function removed.explain_option(name, known)
  for _, successor in ipairs(OPTIONS[name] or {}) do
    if known[successor] then
      return describe("the option " .. name, "use " .. successor)
    end
  end
end

return removed
