-- Implements the RPC method job_output by asking the app that runs the queue. The node that received the
-- request has authorized its queue and kind.
local cluster = require "moonkeeper.cluster"
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"

local CALL_MS = 2000
local FIELDS = { queue = "string", kind = "string", id = "string", token = "integer", offset = "integer" }

local function is_valid(request)
  if type(request) ~= "table" then return false end
  for name, value in pairs(request) do
    if FIELDS[name] ~= (math.type(value) or type(value)) then return false end
  end
  for name in pairs(FIELDS) do
    if not request[name] then return false end
  end
  return request.offset >= 0 and request.offset < math.maxinteger
end

core.handle(host.INSPECT_PREFIX .. "job_output", function(params)
  local request = params[2]
  if not is_valid(request) then
    return nil, core.error("invalid", "job_output takes member id, {queue, kind, id, token, offset}")
  end
  local topic = require("moonkeeper.queue.output").topic(request.queue)
  local reply, err = cluster.call(core.info().id, topic, request, CALL_MS)
  if err and err.code == "not_found" then return nil, "no app runs the queue on that node" end
  return reply, err
end)
