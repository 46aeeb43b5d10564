-- Delivers an event to the receiver, which is a webhook or a program. A status of 2xx or an exit
-- code of 0 accepts the event. Most 4xx statuses reject it permanently, and every other failure is
-- temporary.
local mk = require "moonkeeper"
local cron_runs = require "notify.cron_runs"
local summary = require "notify.summary"

local OUTPUT_BYTES = 1024
-- Slack and Mattermost read <...> in the text of a webhook as a mention or a link.
local ENTITIES = { ["&"] = "&amp;", ["<"] = "&lt;", [">"] = "&gt;" }

local receiver = {}

-- Validators for mk.config.declare. Each returns an error message for an invalid value.
function receiver.check_url(url)
  if not url:find "^[Hh][Tt][Tt][Pp][Ss]?://[%w%[]" then
    return "must begin with http:// or https:// followed by a host"
  end
  return mk.unstable.http.lint_url(url)
end

function receiver.check_headers(headers)
  for name, value in pairs(headers) do
    if not name:find "^[%w!#$%%&'*+.^_`|~-]+$" then
      -- The name is not quoted, because it may include a secret value.
      return "invalid header name; write each header as [NAME] = VALUE"
    end
    if value:find "[%c\127]" then
      return ("the value of %s contains a control character"):format(name)
    end
  end
end

-- Encodes a value as JSON. A forwarded value can be large, so the encoder yields to let other
-- events proceed.
function receiver.encode(value)
  return mk.json.encode(value, { yield = true })
end

-- Client errors that say nothing about the event: a wrong credential or URL (401 to 405, 407 and
-- 410), Request Timeout, Too Early and Too Many Requests. Treating them as rejections would discard
-- every event.
local TEMPORARY = {}
for _, status in ipairs { 401, 402, 403, 404, 405, 407, 408, 410, 425, 429 } do
  TEMPORARY[status] = true
end

-- Returns the text of a message. The output of a failed job is added here instead of being stored
-- in the outbox, because the outbox can be read without the permission for logs.
local function compose_text(settings, event)
  local text = ("[%s] %s"):format(mk.info().cluster, event.text)
  if not settings.job_output or not event.details.run then
    return text
  end
  local output = cron_runs.read_output(event.details.queue, event.details.run)
  if not output then
    return text
  end
  return text .. "\n\n" .. output
end

-- Returns the configured headers, and the default ones that they do not replace.
local function build_headers(settings, event)
  local defaults = { ["content-type"] = "application/json", ["idempotency-key"] = event.id }
  local headers = {}
  for name, value in pairs(settings.headers or {}) do
    headers[name] = value
    defaults[name:lower()] = nil
  end
  for name, value in pairs(defaults) do
    headers[name] = value
  end
  return headers
end

-- Returns the results of receiver.send().
local function post_to_webhook(settings, event, body)
  local headers = build_headers(settings, event)
  local resp, err =
    mk.http.post(settings.url, { body = body, headers = headers, timeout_ms = settings.timeout_ms })
  -- The reason is stored in the outbox, and the error can quote a URL that is secret.
  if not resp then
    return false, mk.unstable.config.redact("webhook", err)
  end
  local is_accepted = resp.status // 100 == 2
  local is_client_error = resp.status // 100 == 4
  local is_permanent = is_client_error and not TEMPORARY[resp.status] and not resp.retry_after_ms
  return is_accepted, "status " .. resp.status, resp.retry_after_ms, is_permanent
end

-- Returns the first two results of receiver.send(). A program cannot reject an event permanently.
local function run_program(settings, event, body, text)
  local result, err = mk.exec.run(settings.argv, {
    user = settings.user,
    stdin = body,
    timeout_ms = settings.timeout_ms,
    tail_bytes = OUTPUT_BYTES,
    net_admin = false,
    env = { NOTIFY_ID = event.id, NOTIFY_EVENT = event.event, NOTIFY_TEXT = text },
  })
  if not result then
    return false, mk.unstable.config.redact("receiver", err)
  end
  if result.code == 0 then
    return true
  end
  local output = result.tail or ""
  mk.unstable.private_output.log(settings.argv[1], output)
  local failure = ("exit code %s"):format(result.code or result.signal)
  return false, mk.unstable.private_output.describe(failure, output)
end

-- Returns a copy of a value in which all strings are valid UTF-8. JSON requires that, but the cause
-- of a problem can quote any bytes.
local function make_printable(value)
  if type(value) == "string" and not utf8.len(value) then
    return (value:gsub("[\x80-\xFF]", "?"))
  elseif type(value) ~= "table" then
    return value
  end
  local copy = setmetatable({}, getmetatable(value))
  for key, field in pairs(value) do
    copy[make_printable(key)] = make_printable(field)
  end
  return copy
end

-- Attempts one delivery. Returns whether it was accepted, the failure reason, any Retry-After
-- delay, and whether the failure is permanent. `token` is the fencing token that the receiver gets.
function receiver.send(settings, event, token)
  local text = make_printable(compose_text(settings, event))
  if settings.url then
    text = text:gsub("[&<>]", ENTITIES)
  end
  local body = receiver.encode {
    id = event.id,
    event = event.event,
    text = text,
    cluster = mk.info().cluster,
    node = event.observed_by or mk.info().id,
    term = event.term,
    time_ms = event.observed_ms,
    details = make_printable(event.details),
    events = event.events and make_printable(summary.export(event.events)),
    count = event.count,
    changes = event.changes,
    token = token,
  }
  if settings.url then
    return post_to_webhook(settings, event, body)
  end
  return run_program(settings, event, body, text)
end

return receiver
