-- Tells each host's database the term. Bug: the retry of a failed call finds the term already
-- noted.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

local noted_term

mk.on("term_change", function(ev)
  if ev.term ~= noted_term or is_corrected then
    noted_term = ev.term
    mk.exec.run({ "set", tostring(ev.term) }, { timeout_ms = 5000, check = true })
  end
end)
