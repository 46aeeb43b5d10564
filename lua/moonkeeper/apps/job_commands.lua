-- Implements the RPC method job_commands. The arguments of a job can contain secrets, so they are not stored
-- in its keys. The script with that key prefix supplies them on request, through the topic PREFIX.commands.
local cluster = require "moonkeeper.cluster"
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"
local references = require "moonkeeper.apps.references"

local CALL_MS = 2000

core.handle(host.INSPECT_PREFIX .. "job_commands", function(params)
  local prefix, jobs = params[2], params[3]
  if type(prefix) ~= "string" or type(jobs) ~= "table" then
    return nil, core.error("invalid", "job_commands takes member id, key prefix, [job name, ...]")
  end
  local commands, err = cluster.call(core.info().id, prefix .. ".commands", jobs, CALL_MS)
  if type(commands) ~= "table" then return nil, err end
  for _, argv in ipairs(commands) do
    for i, word in ipairs(type(argv) == "table" and argv or {}) do argv[i] = references.conceal(word) end
  end
  return commands
end)
