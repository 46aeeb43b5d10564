-- The test API rejects options that it cannot carry out.
local t = require "moonkeeper.test"

t.requires "sim"

local URL = "http://a.example/"

local function make_headers(count)
  local headers = {}
  for i = 1, count do
    headers["x-" .. i] = "value"
  end
  return headers
end

t.it("a spare node cannot have an initial log", function()
  t.error_matches(function()
    t.cluster { n = 1, spares = 1, logs = { { 1 }, { 1 } } }
  end, "node 2 is a spare")
end)

t.it("the headers of a mock are a table of at most 64 names", function()
  local c <close> = t.cluster { n = 1 }
  c:http_server(URL, { headers = {} })
  c:http_server(URL, { headers = make_headers(64) })
  t.error_matches(function()
    c:http_server(URL, { headers = make_headers(65) })
  end, "at most 64")
end)

t.it("the latency of a slow disk is a duration", function()
  local c <close> = t.cluster { n = 1 }
  for _, ms in ipairs { -1, 0 / 0, math.huge } do
    t.error_matches(function()
      c:disk(1, "slow", { ms = ms })
    end, "valid options: ms")
  end
end)
