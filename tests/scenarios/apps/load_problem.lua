-- How a client recognizes the problem of a node that cannot load a version of an app.
local load_problem = require "moonkeeper.deploy.load_problem"
local t = require "moonkeeper.test"

t.requires "sim"

local function list_matches(problem)
  problem.code, problem.subject = "app_not_deployed", "app"
  return {
    load_problem.matches(problem, "app", 2),
    load_problem.matches(problem, "app", 1),
    load_problem.matches(problem, "other", 2),
  }
end

t.it("uses the details, whatever the cause says", function()
  local cause = 'cannot load version 1 of application "app": broken'
  t.eq(list_matches { cause = cause, details = { version = 2 } }, { true, false, false })
end)

t.it("uses the cause from a node of release 0.11", function()
  local cause = 'cannot load version 2 of application "app": broken'
  t.eq(list_matches { cause = cause }, { true, false, false })
end)
