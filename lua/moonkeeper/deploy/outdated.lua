-- Apps from release 0.4, under whose Lua API the same source has another meaning. Bundles and the
-- saved copies of local apps record their API in the field `api`, which that release did not write.
-- Without it, only a bundled script with valid settings runs. Any other version waits for a new
-- deployment.
local load_problem = require "moonkeeper.deploy.load_problem"

local REMEDY = "Adapt its %s (moonkeeper apps show %s) to the release notes, "
  .. "and run moonkeeper apps deploy %s %s"

local outdated = { API = 1, REASON = "it was deployed under release 0.4" }

--- Returns true if a bundle or saved copy has a user's source code from release 0.4.
function outdated.has_source(stored)
  return not stored.api and not stored.path:find "^bundled:"
end

--- Returns true if a bundle's settings were written for release 0.4, and so may no longer be valid.
function outdated.has_settings(stored)
  return not stored.api
end

--- Returns the cause and the remedy of the health problem, given a version record and why it cannot
--- run.
function outdated.describe(name, version, failure)
  local cause = load_problem.format_cause(load_problem.OUTDATED, name, version.version, failure)
  if failure == outdated.REASON then
    return cause, REMEDY:format("source", name, name, "SOURCE")
  end
  -- A bundled script has rejected its settings.
  return cause, REMEDY:format("settings", name, name, version.origin .. " --config FILE")
end

return outdated
