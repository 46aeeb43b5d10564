-- The format of durations in tables and reports.
local format_duration = require "moonkeeper.util.format_duration"
local t = require "moonkeeper.test"

t.requires "sim"

t.it("changes the unit at each boundary, and never rounds up to it", function()
  for ms, text in pairs {
    [-1500] = "-1.5 s",
    [0] = "0 ms",
    [1.59] = "1.5 ms",
    [999.9] = "999 ms",
    [1000] = "1 s",
    [59999] = "59.9 s",
    [60000] = "1 m 00 s",
    [3599999.5] = "59 m 59 s",
    [3600000] = "1 h 00 m",
    [86400000] = "1 d 00 h",
  } do
    t.eq(format_duration(ms), text)
  end
end)
