-- The health problems of a node that does not run the accepted version of an app.
--
-- A problem has no field for the version, so its cause starts with a heading that clients can
-- recognize. The headings must stay the same across releases.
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
  local heading = HEADINGS[problem.code]:format(version, name)
  return problem.cause:sub(1, #heading) == heading
end

return load_problem
