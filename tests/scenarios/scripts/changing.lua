-- Registers the hooks and the exclusive work of a version from changes/versions.lua. A change to
-- the setting `reconciled` is applied in place, and any other change restarts the app.
local mk = require "moonkeeper"

local function constant(text)
  return function()
    return text
  end
end

-- By topic, the events, each with a function that returns the file's content and a suffix for its
-- name.
local TOPICS = {
  leader = {
    {
      "leader_elected",
      function(ev)
        return ev.leader_id
      end,
    },
    { "leader_lost", constant "none" },
  },
  promotion = { { "leader_ready", constant "promoted" }, { "step_down", constant "demoted" } },
  role = { {
    "role_change",
    function(ev)
      return ev.to
    end,
  } },
  term = { {
    "term_change",
    function(ev)
      return ev.term
    end,
  } },
  quorum = { { "quorum_regained", constant "reachable" }, { "quorum_lost", constant "lost" } },
  members = {
    {
      "node_online",
      function(ev)
        return "online", "/" .. ev.id
      end,
    },
    {
      "node_offline",
      function(ev)
        return "offline", "/" .. ev.id
      end,
    },
  },
  commit = {
    {
      "commit",
      function(ev)
        return ev.args.key == "probe" and ev.args.value
      end,
    },
  },
  notices = {},
}
for i, event in ipairs {
  "election_started",
  "snapshot",
  "member_added",
  "member_promoted",
  "member_removed",
  "health_change",
  "config_change",
  "reload",
  "shutdown",
  "error",
} do
  TOPICS.notices[i] = { event, constant(event) }
end

local function register_commit_hook(hook, write)
  local function account(from, to)
    assert(mk.exec.run { "account", hook.account, tostring(from), tostring(to) })
  end
  return mk.on("commit", function(received)
    for _, ev in ipairs(hook.batch and received or { received }) do
      if ev.args.key == "ledger" then
        account(ev.index, ev.index)
      end
      write(ev)
    end
  end, {
    name = hook.name,
    machine = "kv",
    cmd = hook.cmd,
    batch = hook.batch,
    on_gap = function(gap)
      account(gap.from, gap.to)
    end,
  })
end

local function register_hook(hook, event, describe)
  local function write(ev)
    local content, suffix = describe(ev)
    if not content then
      return
    end
    mk.task.sleep(hook.delay_ms)
    assert(not hook.is_broken, "planted defect")
    assert(
      mk.exec.run { "write", hook.file .. (suffix or ""), ("%s %s"):format(content, hook.edition) }
    )
  end
  if event == "commit" then
    return register_commit_hook(hook, write)
  end
  return mk.on(event, write, { name = hook.name })
end

-- Returns a function that removes the hooks.
local function register_topic(hook)
  local registered = {}
  for i, handler in ipairs(TOPICS[hook.topic]) do
    registered[i] = register_hook(hook, table.unpack(handler))
  end
  return function()
    for _, handle in ipairs(registered) do
      handle:remove()
    end
  end
end

-- Returns a function that removes the work.
local function register_work(work)
  local opts = { grace_ms = work.stop_ms }
  local function run()
    if work.cleanup then
      mk.exec.defer(work.cleanup)
    end
    mk.exec.run(work.argv, { stop_ms = work.stop_ms })
    error "the program exited"
  end
  if work.kind == "leader" then
    local hook = mk.while_leader(work.name, run, opts)
    return function()
      hook:remove()
    end
  end
  local singleton = mk.singleton(work.name, run, opts)
  return function(is_removed)
    singleton:stop { will_restart = not is_removed }
  end
end

for _, hook in ipairs(mk.config.get "hooks") do
  register_topic(hook)
end
for _, work in ipairs(mk.config.get "fixed") do
  register_work(work)
end
mk.config.reconcile("reconciled", {
  start = function(entry)
    if entry.hook then
      return register_topic(entry.hook)
    end
    return register_work(entry)
  end,
  stop = function(remove, is_removed)
    remove(is_removed)
  end,
})
assert(not mk.config.get "cannot_load", "planted defect")
