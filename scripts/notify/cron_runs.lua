-- Finds the failed run behind a problem of bundled:cron, and the output of that run.
local mk = require "moonkeeper"

local LOCAL = { read = "local" }

local cron_runs = {}

-- bundled:cron publishes the name of its queue in the status of its app.
local function find_queue(status, app_name)
  for _, app in ipairs(status.apps) do
    if app.app == app_name and app.cron then
      return app.cron.prefix
    end
  end
  return nil
end

--- Returns { queue, id } if the problem concerns a cron job whose latest run has failed
--- permanently.
---@param status table The status that lists the problem.
function cron_runs.find_failure(problem, status)
  local app_name, job = problem.subject:match "^([^/]+)/([^/]+)$" -- APP/JOB
  local queue = find_queue(status, app_name)
  if problem.code ~= "app_report" or not queue then
    return nil
  end
  local reply = mk.raft.query("mk.jobs", "kind", { queue = queue, kind = job }, LOCAL)
  if not reply or not reply.kind then
    return nil
  end
  local failure = reply.kind.failure
  if not failure or failure.is_retrying then
    return nil
  end
  return { queue = queue, id = failure.id }
end

--- Returns the end of a run's output as valid text, or nil if it has none or has left the history.
function cron_runs.read_output(queue, id)
  local run = mk.raft.query("mk.jobs", "run", { queue = queue, id = id }, LOCAL)
  local output = run and run.output
  if type(output) ~= "string" then
    return nil
  end
  -- JSON requires UTF-8, and an environment variable cannot contain a null byte.
  if not utf8.len(output) then
    output = output:gsub("[\x80-\xFF]", "?")
  end
  return (output:gsub("\0", "?"))
end

return cron_runs
