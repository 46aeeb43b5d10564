-- Classifies the error of a script by its message and traceback. An `event` is a
-- script_errors.Event.
local error_texts = {}

-- The messages of Lua and of moonkeeper's argument checks for a mistake in the program.
local PROGRAMMING_ERRORS = {
  "attempt to [%a ]+ a [%w_.]+ value",
  "attempt to compare ",
  "attempt to perform 'n",
  "attempt to divide by zero",
  "attempt to %a+ a '%a+' with",
  "attempt to yield ",
  "bad argument #",
  "on bad self",
  "has no integer representation",
  "index is nil",
  "index is NaN",
  "'for' %a+",
  "stack overflow",
  "non%-closable value",
  "malformed pattern",
  "invalid capture",
  "invalid pattern",
  "invalid replacement",
  "invalid conversion '",
  "invalid order function",
  "in table for 'concat'",
  "module '.-' not found",
  "not enough memory",
  "exceeded the CPU",
  "unknown option '",
  ":%d+: [%w_.]+%b(): .* must be ",
  ":%d+: [%w_]+ must be an? .*, got ",
  "rejected: operation %d+ must have op = ",
}

-- The modules of the library that call a script's functions, and raise their errors again.
local FORWARDING_MODULES = { "^api/task", "^api/lease", "^singleton" }

function error_texts.matches_any(text, patterns)
  for _, pattern in ipairs(patterns) do
    if text:find(pattern) then
      return true
    end
  end
  return false
end

function error_texts.is_programming_error(event)
  if error_texts.matches_any(event.message, PROGRAMMING_ERRORS) then
    return true
  end
  -- When a module of the library rejects an argument, it raises an error that begins with its
  -- caller's line. The raiser is the module that has called error(), which is the second frame of
  -- the traceback.
  local raiser = event.traceback:match "stack traceback:%s+%[C%]: in %a+ 'error'%s+moonkeeper/(%S+)"
  if not raiser or error_texts.matches_any(raiser, FORWARDING_MODULES) then
    return false
  end
  -- The second pattern allows for a path with spaces.
  return error_texts.matches_any(event.message, { "^%S+:%d+: ", "^[^:]+%.lua:%d+: " })
end

-- Any long pause can make a hook, a route or a reload callback exceed its time limit.
function error_texts.is_time_limit(event)
  local first_clause = event.message:match "^[^:]*"
  if first_clause:find "^[%w ']+ exceeded [%w ']*timeout_ms$" then
    return true
  end
  return error_texts.matches_any(event.where, { "on_reload", "on_change" })
    and event.message:find "^timed out" ~= nil
end

return error_texts
