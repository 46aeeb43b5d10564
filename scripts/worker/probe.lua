-- Lets nodes ask each other which workers they are running. The replicated record is not a reliable source
-- for this information, because a node that has lost its lease can no longer update it.
local mk = require "moonkeeper"

local TIMEOUT_MS = 1000

-- `process` identifies this node process across script reloads.
local probe = { process = mk.saved or ("%x-%x"):format(mk.time.wall_ms(), math.random(1 << 31)) }
mk.on_reload(function() return probe.process end)

local topic
local latest = {} -- maps each worker name to its last attempt on this node: { task, token }

-- Registers the task of an attempt. A task finishes only after its processes have exited.
function probe.track(name, task, token) latest[name] = { task = task, token = token } end

function probe.listen(prefix)
  topic = prefix .. ".probe"
  mk.cluster.handle(topic, function()
    local tokens = {}
    for name, attempt in pairs(latest) do
      if not attempt.task:done() then tokens[name] = attempt.token end
    end
    return { process = probe.process, tokens = tokens }
  end)
end

-- Returns { process, tokens }, or nil if the node does not answer. `tokens` has the fencing token of
-- each attempt in progress, by worker name.
function probe.ask(node) return (mk.cluster.call(tostring(node), topic, nil, TIMEOUT_MS)) end

return probe
