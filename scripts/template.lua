-- template: keeps configuration files equal to the renderings of templates, and reloads their services. See
-- scripts/template.md for settings and guarantees.
--
-- Each template has one task, which calls update.run() whenever its input may have changed, and again
-- after a failure. Watches and hooks only wake that task.
local mk = require "moonkeeper"
local destination = require "template.destination"
local language = require "template.language"
local turn = require "template.turn"
local update = require "template.update"
local view = require "template.view"

local job = mk.unstable.job

local RETRY_MS, RETRY_MAX_MS, REPORT_MS = 100, 10000, 10000 -- the rule for callbacks
local VERIFY_MS = 60000 -- Nothing announces an edit of the file, or a new address of a member.

local function check_path(path)
  if not path:find "^/[^%c]+$" or (path .. "/"):find "/%.?%.?/" then
    return "must be the absolute path of a file, without . or .. components"
  end
end

local function check_mode(mode)
  return not mode:find "^0?[0-7][0-7][0-7]$" and 'must be a string of octal digits, such as "0640"'
end

local function check_syntax(source)
  return (select(2, language.compile(source)))
end

local function check_names_file(argv)
  return not table.concat(argv, " "):find "{file}"
    and "must contain {file}, because it runs before the destination changes; or run it as part of reload"
end

mk.config.declare({
  templates = {
    type = "table",
    required = true,
    min = 1,
    unique = "destination",
    items = {
      type = "table",
      fields = job.fields({
        destination = { type = "string", required = true, max = 240, check = check_path },
        template = { type = "string", required = true, check = check_syntax },
        prefixes = { type = "table", unique = true, items = { type = "string" } },
        vars = { type = "table" },
        mode = { type = "string", check = check_mode },
        check = { type = "table", min = 1, items = { type = "string" }, check = check_names_file },
        reload = { type = "table", min = 1, items = { type = "string" } },
        serial = { type = "boolean", default = false },
        delay_ms = { type = "integer", min = 0, default = 1000 },
        timeout_ms = job.setting("timeout_ms", 30000),
      }, { "user", "nodes", "labels" }),
    },
  },
}, {
  local_settings = {
    "templates.*.template",
    "templates.*.vars",
    "templates.*.check",
    "templates.*.reload",
  },
})

---@class template.Instance
---@field spec table The template's settings.
---@field changed mk.TaskEvent
---@field state "starting"|"current"|"waiting"|"failing" Outcome of the last update.
---@field reason string? Why the file is not current.
---@field since_ms integer? Start of the first update that left it so.
---@field claim mk.Handler? See claim().

local instances = {} ---@type table<string, template.Instance> by destination

-- ---- updating ------------------------------------------------------------------------------------

-- Two apps would keep overwriting each other's file. A topic has only one handler on each node.
local function claim(spec)
  local topic = "template."
    .. mk.hex.encode(mk.crypto.hash("sha256", destination.path(spec))):sub(1, 32)
  local ok, handler = pcall(mk.cluster.handle, topic, function()
    return mk.info().app
  end)
  if ok then
    return handler
  end
  error(
    ("the app %s manages the same file; remove it there first"):format(
      mk.cluster.call(mk.info().id, topic) or "(unknown)"
    ),
    0
  )
end

local function release_claim(self)
  if self.claim then
    self.claim:remove()
  end
  self.claim = nil
end

local function update_if_placed(self, attempt)
  assert(mk.cluster.labels()) -- waits until the labels are known
  -- The file belongs on this host even if the account is missing, which is therefore a failure.
  if not job.allows { nodes = self.spec.nodes, labels = self.spec.labels } then
    return release_claim(self)
  end
  self.claim = self.claim or claim(self.spec)
  return update.run(self.spec, attempt)
end

-- Each retry can disturb the service, so after a failure, only another rendering ends the backoff early. A
-- host that waits for the turn retries after any change.
local function wait_to_retry(self, attempt, failures)
  local due_ms = mk.time.now_ms() + job.backoff_ms(RETRY_MS, RETRY_MAX_MS, failures)
  while true do
    self.changed:wait(math.max(0, due_ms - mk.time.now_ms()))
    mk.task.sleep(math.min(self.spec.delay_ms, RETRY_MAX_MS)) -- The service may be down meanwhile.
    if self.state == "waiting" or mk.time.now_ms() >= due_ms then
      return
    end
    self.changed:clear()
    local ok, text = mk.task.try(mk.task.scope, update.render, self.spec) -- The CPU limit may kill it.
    if ok and text ~= attempt.text then
      return
    end
  end
end

local function run(self)
  for _, prefix in ipairs { turn.key(self.spec), table.unpack(view.list_prefixes(self.spec)) } do
    mk.task.spawn(mk.kv.follow, prefix, function()
      self.changed:set()
    end)
  end
  local failures = 0
  while true do
    self.changed:clear() -- A change during the update causes another one.
    local started_ms, attempt = mk.time.now_ms(), {}
    local ok, result = mk.task.try(mk.task.scope, update_if_placed, self, attempt)
    if ok and not result then
      self.state, self.reason, self.since_ms, failures = "current", nil, nil, 0
      -- Further changes do not prolong the delay.
      if self.changed:wait(VERIFY_MS) then
        mk.task.sleep(self.spec.delay_ms)
      end
    else
      local state, reason = "failing", tostring(result)
      if ok then
        state, reason = "waiting", result .. " keeps the turn until its reload succeeds"
      end
      if reason ~= self.reason then
        mk.log.warn(
          "template: not updated",
          { destination = self.spec.destination, reason = reason }
        )
      end
      self.state, self.reason, self.since_ms = state, reason, self.since_ms or started_ms
      failures = failures + 1
      wait_to_retry(self, attempt, failures)
    end
  end
end

local function wake_all()
  for _, self in pairs(instances) do
    self.changed:set()
  end
end

job.watch_nodes(wake_all)
for _, event in ipairs {
  "leader_elected",
  "quorum_regained",
  "member_added",
  "member_promoted",
  "member_removed",
  "node_online",
  "node_offline",
} do
  mk.on(event, wake_all)
end

-- ---- reporting -----------------------------------------------------------------------------------

local PROBLEMS = {
  failing = {
    severity = "error",
    remedy = "Correct the keys, the template or the service; moonkeeper template render shows the file",
  },
  waiting = {
    severity = "warning",
    remedy = "Resolve the failure on that node; if only that host is at fault, drain it",
  },
}

local function describe(self)
  return ("cannot update %s: %s"):format(self.spec.destination, self.reason)
end

mk.health.monitor(function()
  local problems = {}
  for path, self in pairs(instances) do
    local kind = PROBLEMS[self.state]
    if kind and mk.time.now_ms() - self.since_ms >= REPORT_MS then
      problems[path] = { cause = describe(self), severity = kind.severity, remedy = kind.remedy }
    end
  end
  return problems
end, { interval_ms = 1000 })

-- A version is accepted once its files are current, and rejected if one is failing at the end of the trial.
local function judge(self, trial)
  if self.state == "failing" and trial.ended_ms then
    return describe(self)
  end
  if self.state ~= "current" then
    return nil, self.spec.destination .. " is not up to date yet"
  end
end

-- ---- settings ------------------------------------------------------------------------------------

local function start(spec)
  local self = { spec = spec, changed = mk.task.event(), state = "starting" }
  instances[spec.destination] = self
  self.withdraw = job.declare {
    id = "template" .. spec.destination,
    title = "the template for " .. spec.destination,
    placement = spec,
    is_down = function()
      return PROBLEMS[self.state] ~= nil
    end,
    judge = function(trial)
      return judge(self, trial)
    end,
  }
  self.task = mk.task.spawn_daemon(run, self)
  return self
end

local function stop(self)
  self.task:cancel()
  self.task:wait()
  self.withdraw()
  release_claim(self)
  instances[self.spec.destination] = nil
end

mk.config.reconcile("templates", { key = "destination", start = start, stop = stop })
