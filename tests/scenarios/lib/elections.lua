-- The warning frequent_elections outlasts its cause by ten minutes, so a check for a clear status
-- must accept it where the test has caused it, and only there.
local elections = {}

-- The warning needs three ended leaderships besides the first.
local ELECTIONS_MIN = 4

--- Returns true if the problem is the warning, and the test has caused enough elections for it.
function elections.explain(problem, caused)
  return problem.code == "frequent_elections" and caused >= ELECTIONS_MIN
end

return elections
