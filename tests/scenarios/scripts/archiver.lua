-- Sends the values of key-value commands to http://archive.example/LABEL. The setting `hooks` is a list of
-- { label, name?, cmd?, handles_gaps?, rejects? }. A hook fails on the value `rejects`.
local mk = require "moonkeeper"

mk.config.get("revision", 0) -- A change restarts the app.

local function send(label, body)
  local response = assert(mk.http.post("http://archive.example/" .. label, { body = body }))
  assert(response.status == 200, "the archive is down")
end

local function register(hook)
  local function on_gap(gap) send(hook.label, ("%d-%d"):format(gap.from, gap.to)) end
  return mk.on("commit", function(ev)
    assert(ev.args.value ~= (hook.rejects or false), "the value is invalid")
    if ev.args.key == "k" then send(hook.label, tostring(ev.args.value)) end
  end, { name = hook.name, machine = "kv", cmd = hook.cmd ~= false and (hook.cmd or "set") or nil,
    on_gap = hook.handles_gaps and on_gap or nil })
end

-- The setting `reconciled` is like `hooks`, but changes without a restart of the app.
if mk.config.get("reconciled", false) then
  mk.config.reconcile("reconciled",
    { key = "label", start = register, stop = function(hook) hook:remove() end })
else
  for _, hook in ipairs(mk.config.get("hooks", { { label = "a" } })) do register(hook) end
end

if mk.config.get("fails_trial", false) then
  mk.timer.after(1500, function() error "the version is broken" end)
end
