-- The health problem of a node that cannot load the accepted version of an app.
--
-- A problem has no field for the version, so its cause starts with a heading that clients can recognize. The
-- heading must stay the same across releases.
local load_problem = { CODE = "app_not_deployed" }

local function format_heading(name, version)
  return ('cannot load version %d of application "%s": '):format(version, name)
end

--- Returns the cause of the problem, given the error and traceback of the failed attempt.
function load_problem.format_cause(name, version, failure)
  return format_heading(name, version) .. failure:gsub("\nstack traceback:.*", "")
end

--- Returns true if a problem from a node's status concerns this version of the app.
function load_problem.matches(problem, name, version)
  local heading = format_heading(name, version)
  return problem.code == load_problem.CODE and problem.cause:sub(1, #heading) == heading
end

return load_problem
