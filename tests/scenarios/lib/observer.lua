-- Runs a script on a single node and records everything that an operator can see of it.
local core = require "moonkeeper.core"
local mk = require "moonkeeper"
local t = require "moonkeeper.test"
local transcript = require "lib.transcript"

local START_MS = 1700000040000 -- 2023-11-14T22:14:00Z
-- Log fields that repeat the context or depend on the seed.
local HIDDEN_FIELDS = { "app", "pid", "token", "term", "task", "hook", "generation", "traceback" }

-- Hides the log index in the ID of an undelivered change, a manual run or a task, because it
-- depends on unrelated entries.
local function hide_index(text)
  text = text:gsub("(did not accept %a+)%-%d+%-", "%1-INDEX-"):gsub("Z%+%x+$", "Z+INDEX")
  return (text:gsub("^task %x+ ", "task ID "))
end

local Observer = {}
Observer.__index = Observer

function Observer:call(method, ...)
  return t.ok(core.request("node_call", self.c.number, 1, method, mk.array { ... }))
end

-- Returns the elements of a growing list that an earlier call has not returned.
function Observer:take_new(name, list)
  local first = (self.counts[name] or 0) + 1
  self.counts[name] = #list
  return table.move(list, first, #list, 1, {})
end

function Observer:add_actions(out, start_ms)
  local function seconds(ms)
    return ("%ds"):format((ms - start_ms + 250) // 1000)
  end
  for _, run in ipairs(self:take_new("programs", self.c:programs())) do
    if not self.is_quiet[run.name] then
      out:add(seconds(run.started_ms), "run:", run.name, run.arguments)
    end
  end
  for _, request in ipairs(self:take_new("requests", self.c:http_requests())) do
    out:add(seconds(request.at_ms), request.method, request.url, request.headers["idempotency-key"])
  end
  local logs = self:call("app_logs", "n1", "app", 10000)
  for _, line in ipairs(self:take_new("logs " .. logs.epoch, logs.lines)) do
    for _, name in ipairs(HIDDEN_FIELDS) do
      line.fields[name] = nil
    end
    for name, value in pairs(line.fields) do
      if type(value) == "string" then
        line.fields[name] = hide_index(value)
      end
    end
    if line.message == "tasks: task failed" then
      line.fields.id = "ID"
    end
    out:add(line.level .. ":", line.message, line.fields)
  end
  for _, event in ipairs(self:take_new("events", self.c:events { name = "moonkeeper.history" })) do
    out:add(
      "history:",
      event.payload.kind,
      event.payload.severity or "info",
      hide_index(event.payload.message)
    )
  end
end

-- Adds the problems and metrics that have appeared, changed or disappeared.
function Observer:add_changes(out)
  local node, state = self.c:node(1), {}
  for _, problem in ipairs(t.ok(node:status()).problems) do
    state["problem " .. problem.subject] = ("%s: %s. %s"):format(
      problem.severity,
      hide_index(problem.cause),
      problem.remedy
    )
  end
  for series, value in pairs(t.ok(node:metrics())) do
    local name = series:gsub("^moonkeeper_script_", ""):gsub('app="%w+",?', ""):gsub("{}", "")
    if name:find "timestamp" and value > 0 then
      value = value - START_MS // 1000
    end
    local is_own = series:find "^moonkeeper_script_"
      and not series:find "^moonkeeper_script_singleton_"
    if is_own then
      state["metric " .. name] = math.floor(value + 0.25)
    end
  end
  for name, value in pairs(state) do
    if value ~= (self.state[name] or 0) then
      out:add(name, value)
    end
  end
  for name in pairs(self.state) do
    if not state[name] then
      out:add(name, "is gone")
    end
  end
  self.state = state
end

local function new_environment(observer, out)
  local c = observer.c
  local environment = setmetatable(
    { c = c, mk = mk, t = t, is_quiet = observer.is_quiet },
    { __index = _G }
  )
  function environment.start(config)
    local script = { script = observer.script, name = "app", config = config }
    local reply = t.ok(c:reload(1, { scripts = { script } }))[1]
    c:run_for(100)
    observer.failure = reply.outcome == "failed" and reply.error
  end
  function environment.wait(seconds)
    c:run_for(1000 * seconds)
  end
  function environment.set(key, value)
    t.ok(c:propose("kv", "set", { key = key, value = value }))
  end
  function environment.delete(key)
    t.ok(c:propose("kv", "delete", { key = key }))
  end
  function environment.get(key)
    return t.ok(c:query("kv", "get", { key = key })).value
  end
  function environment.show(...)
    out:add(...)
  end
  function environment.fields(value, names)
    local selected = {}
    for name in names:gmatch "%S+" do
      selected[name] = value[name]
    end
    out:add(selected)
  end
  return environment
end

-- Defines a test from a transcript whose commands are Lua statements; see new_environment() for
-- their functions. start(config) loads or reloads the script. Times are seconds since the start of
-- the command.
return function(script, name, text)
  t.it(name, function()
    local c <close> = t.cluster { n = 1, event_history = true }
    c:allow_errors "^config: "
    c:start()
    c:run_until(function()
      return c:leader() and not c:node(1):status().problems[1]
    end, 5000)
    c:set_wall(nil, START_MS)
    local observer =
      setmetatable({ c = c, script = script, counts = {}, state = {}, is_quiet = {} }, Observer)
    local environment
    transcript.check(text, function(out, command)
      local start_ms = c:now_ms()
      environment = environment or new_environment(observer, out)
      assert(load(command, "=test", "t", environment))()
      if observer.failure then -- The log and the problems only repeat the error.
        observer:add_actions(transcript.new(), start_ms)
        return out:add("failed:", observer.failure)
      end
      observer:add_actions(out, start_ms)
      observer:add_changes(out)
    end)
  end, { modes = { "sim" }, timeout_ms = 3600000 })
end
