-- The public scripting API, returned by require "moonkeeper". It is documented in lua/reference/
-- and declared in lua/moonkeeper/meta/moonkeeper.lua.
local core = require "moonkeeper.core"
local cluster = require "moonkeeper.api.cluster"
local config = require "moonkeeper.api.config"
local cron = require "moonkeeper.api.cron"
local crypto = require "moonkeeper.api.crypto"
local exec = require "moonkeeper.api.exec"
local health = require "moonkeeper.api.health"
local history = require "moonkeeper.api.history"
local http = require "moonkeeper.api.http"
local json = require "moonkeeper.api.json"
local kv = require "moonkeeper.api.kv"
local leader_start = require "moonkeeper.api.lease.leader_start"
local lease = require "moonkeeper.api.lease"
local lifecycle = require "moonkeeper.api.lifecycle"
local lock = require "moonkeeper.api.lock"
local names = require "moonkeeper.util.names"
local net = require "moonkeeper.api.net"
local nodes = require "moonkeeper.api.cluster.nodes"
local raft = require "moonkeeper.api.raft"
local machine = require "moonkeeper.api.machine"
local task = require "moonkeeper.api.task"
local timer = require "moonkeeper.api.timer"
local unstable = require "moonkeeper.unstable"
local url = require "moonkeeper.api.url"

local mk = {
  on = core.on,
  emit = core.emit,
  while_leader = core.while_leader,
  info = core.info,
  health = {
    report = health.report,
    clear = health.clear,
    monitor = health.monitor,
    status = health.status,
    trial = health.trial,
    on_trial_end = health.on_trial_end,
  },
  history = history,
  on_drain = nodes.on_drain,
  on_reload = core.on_reload,
  on_remove = lifecycle.on_remove,
  saved = core.saved(),
  json = json,
  metrics = core.metrics,
  msgpack = core.msgpack,
  base64 = core.base64,
  hex = core.hex,
  url = url,
  crypto = crypto,
  null = core.null,
  array = core.array,
  cluster = cluster,
  config = {
    get = config.get,
    declare = config.declare,
    on_change = config.on_change,
    reconcile = config.reconcile,
  },
  cron = cron,
  exec = { spawn = exec.spawn, run = exec.run, defer = exec.defer },
  fs = core.fs,
  http = http,
  kv = kv,
  lease = lease,
  lock = lock,
  net = net,
  raft = raft,
  machine = machine,
  task = task,
  timer = timer,
  time = { now_ms = core.now_ms, wall_ms = core.wall_ms, cluster_time_ms = core.cluster_time_ms },
  log = {},
  unstable = unstable,
}

for _, level in ipairs { "debug", "info", "warn", "error" } do
  mk.log[level] = function(message, fields)
    core.log(level, message, fields)
  end
end

-- These modules are loaded on first use, because most apps do not need them.
function mk.singleton(name, fn, opts)
  return require "moonkeeper.singleton"(name, fn, opts)
end

function mk.queue(name, opts)
  names.refuse_options(opts, "mk.queue(name)", "pass them to queue:configure", 2)
  return require "moonkeeper.queue"(name)
end

function mk.command(name, fn, opts)
  return require "moonkeeper.api.command"(name, fn, opts)
end

-- Each tenure of leader-only work runs through this function. Work in a deployed app's declaration
-- first waits for the work that its version removes.
core.wrap_leader_work(function(fn, start)
  if start.is_declared then
    require("moonkeeper.singleton.succession").wait_for_leader_work(start.name)
  end
  return leader_start(fn, start)
end)

-- Reading a misspelled name of the API raises an error that suggests the correct one. mk.saved is
-- exempt, because it is the script's own data, and a table that already has a metatable must keep
-- it.
for name, part in pairs(mk) do
  if type(part) == "table" and name ~= "saved" and not getmetatable(part) then
    names.strict(part, "mk." .. name)
  end
end

return setmetatable(mk, {
  __index = function(_, name)
    -- mk.saved is nil until the first reload.
    if name == "saved" then
      return nil
    end
    names.raise_unknown(mk, "mk", name, 2)
  end,
})
