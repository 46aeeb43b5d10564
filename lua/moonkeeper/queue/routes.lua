-- The HTTP interface of a queue; see scripts/tasks.md. Its requests have the caller's permissions.
local core = require "moonkeeper.core"
local http = require "moonkeeper.http"
local output_stream = require "moonkeeper.job.output_stream"

local WAIT_MS_MAX = 60000
local OPTIONS =
  { permission = "public", as_user = true, cross_origin = false, timeout_ms = 2 * WAIT_MS_MAX }
local TEXT = { ["content-type"] = "text/plain", ["x-content-type-options"] = "nosniff" }
local STATUSES = {
  invalid = 400,
  rejected = 400,
  denied = 403,
  not_found = 404,
  conflict = 409,
  too_large = 413,
  quota_exceeded = 507,
}

-- Unlike json.encode, this accepts binary output and any result, in the format of `tasks show`.
local function respond(status, value)
  local text = core.json.encode(value, 0, true)
  return {
    status = status,
    headers = { ["content-type"] = "application/json" },
    body = text .. "\n",
  }
end

local function fail(err, status)
  return respond(
    status or STATUSES[err.code] or 503,
    { error = { code = err.code, message = err.message } }
  )
end

local function reject(format, ...)
  return fail(core.error("invalid", format:format(...)))
end

-- Calls handle(request, wait_ms) for a valid request.
local function route(method, path, handle)
  http.route(method, path, function(request)
    if not request.authenticated then
      return fail(core.error("denied", "authentication required"), 401)
    end
    for name in pairs(request.query) do
      if name ~= "wait_ms" then
        return reject "the only query parameter is wait_ms"
      end
    end
    local wait_ms = tonumber((request.query.wait_ms or "0"):match "^%d+$" or "")
    if not wait_ms or wait_ms > WAIT_MS_MAX then
      return reject("wait_ms must be 0 to %d", WAIT_MS_MAX)
    end
    return handle(request, wait_ms)
  end, OPTIONS)
end

local function fetch(queue, id, wait_ms)
  local run = wait_ms > 0 and queue:wait(id, wait_ms)
  if run then
    return run
  end
  local found, err = queue:get(id)
  if found then
    return found
  end
  return nil, err or core.error("not_found", "no such task: " .. id)
end

local function submit(queue, options, request, wait_ms)
  local task, err = core.json.decode_request(request.body)
  if type(task) ~= "table" then
    return reject("the body must be a JSON object%s", err and ": " .. err or "")
  end
  for name in pairs(task) do
    if name ~= "kind" and name ~= "args" and type(options[name]) ~= "string" then
      return reject('cannot submit the task: unknown field "%s"', tostring(name):sub(1, 255))
    end
  end
  task.key, task.idempotency_key = task.idempotency_key, nil
  if wait_ms > 0 then
    task.keep = true
  end
  local ok, created, failure = pcall(queue.store.propose, queue.store, "submit", task)
  core.check()
  if not ok then
    return reject "the body is too large or is nested too deeply"
  end
  if not created then
    return fail(failure)
  end
  -- The task exists even if it cannot be read now.
  local reply = wait_ms > 0 and fetch(queue, created.id, wait_ms)
  return respond(
    created.is_duplicate and 200 or 201,
    reply or { id = created.id, state = created.state }
  )
end

--- `options` has the Lua type of each option that a submission may contain.
return function(queue, options)
  if not queue.name:find "^%w[%w_.-]*$" then
    return
  end
  local path = ("/queues/%s"):format(queue.name)
  route("POST", path, function(request, wait_ms)
    return submit(queue, options, request, wait_ms)
  end)
  route("GET", path .. "/*id", function(request, wait_ms)
    local output_id = request.params.id:match "^(.+)/output$"
    local run, err = fetch(queue, output_id or request.params.id, wait_ms)
    if not run or not output_id then
      return run and respond(200, run) or fail(err)
    end
    local body, failure = output_stream(queue.name, run)
    return body and { headers = TEXT, body = body }
      or fail(failure, failure.code ~= "not_found" and 503)
  end)
  route("DELETE", path .. "/*id", function(request, wait_ms)
    local run, err = queue:cancel(request.params.id)
    if run then
      run, err = fetch(queue, request.params.id, wait_ms)
    end
    return run and respond(200, run) or fail(err)
  end)
end
