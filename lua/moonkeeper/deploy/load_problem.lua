-- The health problems of a node that does not run the accepted version of an app.
--
-- The details of such a problem are { version }. Release 0.11 has no details, and its CLI
-- recognizes the heading of the cause, so the headings must stay while an upgrade can start there.
local load_problem = { FAILED = "app_not_deployed", OUTDATED = "app_outdated" }

local HEADINGS = {
  [load_problem.FAILED] = 'cannot load version %d of application "%s": ',
  [load_problem.OUTDATED] = 'version %d of application "%s" waits for a new deployment: ',
}

--- Returns the cause of the problem with this code, given the error and traceback of the failed
--- attempt.
function load_problem.format_cause(code, name, version, failure)
  return HEADINGS[code]:format(version, name) .. failure:gsub("\nstack traceback:.*", "")
end

--- Returns true if a problem from a node's status concerns this version of the app.
function load_problem.matches(problem, name, version)
  if not HEADINGS[problem.code] then
    return false
  end
  if problem.details then
    return problem.subject == name and problem.details.version == version
  end
  local heading = HEADINGS[problem.code]:format(version, name)
  return problem.cause:sub(1, #heading) == heading
end

return load_problem
