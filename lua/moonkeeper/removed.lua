-- The names that release 0.5 has removed from the Lua API, and what to do instead. This module is loaded only
-- to explain an unknown name. tests/lint/released.sh checks that it covers the functions of release 0.4.
local removed = {}

-- Functions by path, methods as CLASS:NAME, and events as "event NAME".
local REMEDIES = {
  ["event gap"] = "use the option on_gap of the commit hook",
  ["mk.job.fail_drain"] = "delete the call",
  ["mk.job.suggest_undrain"] = "delete the call",
  ["mk.Queue:import"] = "use queue:submit",
  ["mk.shutdown"] = "stop the node's service",
}

-- The present names of options, by their former name. A function has at most one of them.
local OPTIONS = {}

local function describe(name, remedy) return ("%s was removed in release 0.5; %s"):format(name, remedy) end

--- Returns the error message for a removed name, or nil for any other name.
function removed.explain(name) return REMEDIES[name] and describe(name, REMEDIES[name]) end

--- Returns the error message for a former option of a function that accepts the options `known`, or nil.
function removed.explain_option(name, known)
  for _, successor in ipairs(OPTIONS[name] or {}) do
    if known[successor] then return describe("the option " .. name, "use " .. successor) end
  end
end

return removed
