-- The two kinds of effects that invariants.lua examines: runs of mock programs, and HTTP requests.
local diff = require "moonkeeper.test.diff"
local expect = require "moonkeeper.test.expect"
local mocks = require "moonkeeper.test.mocks"
local starts_with = require "moonkeeper.util.starts_with"

local HTTP_ERROR_MIN = 400

-- Formats a time like the timeline of a failed test.
local function format_time(ms)
  return ("%.6f s"):format(ms / 1000)
end

-- Each kind has these functions:
--   list(c, method, opts)  Returns the effects that the options select, and a name for them.
--   list_seen(c)           Returns a set of texts that summarize all effects.
--   identify(effect)       Returns a text that is the same for repetitions of the effect.
--   describe(effect)       Returns a line for the failure report.
local runs = { noun = "run", verb = "started" }
local requests = { noun = "request", verb = "received" }

function runs.list(c, method, opts)
  local wanted = {}
  local programs = opts.program
  if type(programs) ~= "table" then
    programs = { programs }
  end
  if #programs == 0 then
    expect.usage_error(method .. ": the list of programs is empty")
  end
  for _, name in ipairs(programs) do
    if not mocks.is_program(c, name) then
      expect.usage_error(
        ("%s: unknown program %s; define it with c:program"):format(method, diff.show(name))
      )
    end
    wanted[name] = true
  end
  local found = {}
  for _, run in ipairs(c:programs()) do
    if wanted[run.name] then
      found[#found + 1] = run
    end
  end
  return found, table.concat(programs, " or ")
end

function runs.identify(run)
  if run.arguments == "" then
    return run.name
  end
  return run.name .. " " .. run.arguments
end

function runs.list_seen(c)
  local seen = {}
  for _, run in ipairs(c:programs()) do
    seen[runs.identify(run)] = true
  end
  return seen
end

function runs.describe(run)
  local outcome = "is still running"
  if run.signal then
    outcome = ("was killed by SIG%s at %s"):format(run.signal, format_time(run.ended_ms))
  elseif run.ended_ms then
    outcome = ("exited with code %d at %s"):format(run.code, format_time(run.ended_ms))
  end
  return ("n%d started %s at %s, which %s"):format(
    run.node,
    diff.show(runs.identify(run)),
    format_time(run.started_ms),
    outcome
  )
end

-- Returns true if a server could receive a request whose URL begins with `url`. Servers are defined
-- by a prefix too, so either text may be the longer one.
local function has_server(c, url)
  for prefix, mock in pairs(c.mocks) do
    if mock.kind == "http" then
      if starts_with(url, prefix) or starts_with(prefix, url) then
        return true
      end
    end
  end
  return false
end

-- Omits the requests that the server rejected or never processed, because they had no effect.
function requests.list(c, method, opts)
  if not has_server(c, opts.url) then
    expect.usage_error(
      ("%s: no server receives %s; define one with c:http_server"):format(method, opts.url)
    )
  end
  local found = {}
  for _, request in ipairs(c:http_requests()) do
    local is_rejected = request.status and request.status >= HTTP_ERROR_MIN
    if starts_with(request.url, opts.url) and request.served and not is_rejected then
      found[#found + 1] = request
    end
  end
  return found, opts.url
end

function requests.identify(request)
  if request.body == "" then
    return request.method .. " " .. request.url
  end
  return request.method .. " " .. request.url .. " " .. request.body
end

function requests.list_seen(c)
  local seen = {}
  for _, request in ipairs(c:http_requests()) do
    local outcome = request.served and request.status or "not served"
    seen[("%s %s (%s)"):format(request.method, request.url, outcome)] = true
  end
  return seen
end

function requests.describe(request)
  local outcome = "did not receive a response"
  if request.delivered then
    outcome = "received status " .. request.status
  end
  return ("n%d sent %s %s at %s and %s"):format(
    request.node,
    request.method,
    request.url,
    format_time(request.at_ms),
    outcome
  )
end

return { runs = runs, requests = requests, format_time = format_time }
