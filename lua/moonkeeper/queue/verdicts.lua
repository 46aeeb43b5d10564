-- The second argument of a task's function, with the methods by which it ends its own attempt.
local core = require "moonkeeper.core"
local names = require "moonkeeper.util.names"

local POSTPONE_OPTIONS = { hold_kind = "boolean" }

local verdicts = {}
local methods = {}

---@return queue.Attempt
local function get_attempt(run, name)
  local metatable = getmetatable(run)
  if type(metatable) ~= "table" or metatable.__index ~= methods then
    core.usage_error(("call run:%s(...) with a colon"):format(name))
  end
  if metatable.attempt.result then
    core.usage_error(("cannot call run:%s: the attempt has ended"):format(name))
  end
  return metatable.attempt
end

---@param ms number
---@param opts { hold_kind: boolean? }?
function methods.postpone(run, ms, opts)
  local attempt = get_attempt(run, "postpone")
  local delay_ms = type(ms) == "number" and ms >= 0 and math.tointeger(math.ceil(ms))
  if not delay_ms then
    core.usage_error "postpone(ms): ms must be a finite number of at least 0"
  end
  names.check_options(opts, POSTPONE_OPTIONS, 2)
  attempt:end_with { outcome = "postponed", delay_ms = delay_ms, hold_kind = opts and opts.hold_kind }
end

---@param reason string|mk.Error
function methods.fail(run, reason)
  local attempt = get_attempt(run, "fail")
  local is_error = type(reason) == "table" and (reason.message or getmetatable(reason))
  if type(reason) ~= "string" and not is_error then
    core.usage_error "fail(reason): reason must be a string or an error"
  end
  attempt:end_with { outcome = "failed", is_final = true, error = attempt:describe_error(reason) }
end

--- Gives the methods to the table that describes an attempt. The attempt is stored in the
--- metatable, so that the table can still be logged and encoded.
---@param run table
---@param attempt queue.Attempt
function verdicts.offer(run, attempt)
  setmetatable(run, { __index = methods, attempt = attempt })
end

return verdicts
