-- The public scripting API, returned by require "moonkeeper". It is documented in lua/REFERENCE.md
-- and declared in lua/moonkeeper/meta/moonkeeper.lua.
local core = require "moonkeeper.core"
local cluster = require "moonkeeper.cluster"
local config = require "moonkeeper.config"
local cron = require "moonkeeper.cron"
local crypto = require "moonkeeper.crypto"
local exec = require "moonkeeper.exec"
local health = require "moonkeeper.health"
local history = require "moonkeeper.history"
local http = require "moonkeeper.http"
local job = require "moonkeeper.job"
local json = require "moonkeeper.json"
local kv = require "moonkeeper.kv"
local lease = require "moonkeeper.lease"
local lock = require "moonkeeper.lock"
local names = require "moonkeeper.names"
local net = require "moonkeeper.net"
local raft = require "moonkeeper.raft"
local sm = require "moonkeeper.sm"
local task = require "moonkeeper.task"
local timer = require "moonkeeper.timer"
local url = require "moonkeeper.url"
require "moonkeeper.lead"

local mk = {
  on = core.on,
  hooks = core.hooks,
  emit = core.emit,
  while_leader = core.while_leader,
  info = core.info,
  health = health,
  history = history,
  on_reload = core.on_reload,
  on_remove = exec.on_remove,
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
  sorted_keys = names.sorted_keys,
  cluster = cluster,
  config = config,
  cron = cron,
  exec = { spawn = exec.spawn, run = exec.run, defer = exec.defer },
  fs = core.fs,
  http = http,
  job = job,
  kv = kv,
  lease = lease,
  lock = lock,
  net = net,
  raft = raft,
  sm = sm,
  task = task,
  timer = timer,
  time = { now_ms = core.now_ms, wall_ms = core.wall_ms, cluster_time_ms = core.cluster_time_ms },
  log = {},
}

for _, level in ipairs { "debug", "info", "warn", "error" } do
  mk.log[level] = function(message, fields) core.log(level, message, fields) end
end

-- These two modules are loaded on first use, because most applications do not need them.
function mk.singleton(name, fn, opts) return require "moonkeeper.singleton"(name, fn, opts) end

function mk.command(name, fn, opts) return require "moonkeeper.command"(name, fn, opts) end

for name, part in pairs(mk) do
  if type(part) == "table" and name ~= "saved" and not getmetatable(part) then
    names.strict(part, "mk." .. name)
  end
end

return setmetatable(mk, {
  __index = function(_, name)
    -- mk.saved is nil until the first reload.
    if name ~= "saved" then names.raise_unknown(mk, "mk", name, 2) end
  end,
})
