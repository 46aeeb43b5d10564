-- Checks with a monitor that faults do not interrupt the work for long. Run `moonkeeper test .` in
-- this directory.
local t = require "moonkeeper.test"

t.it("the feed continues while one host is broken", function()
  local c <close> = t.cluster { scripts = { "feed.lua" } }
  local posts = 0
  c:http_server("http://feed.example/", function()
    posts = posts + 1
  end)
  c:start()
  c:monitor {
    name = "the feed",
    working = function()
      return posts
    end,
    max_outage_ms = 30000,
  }
  c:explore { for_ms = 5000, max_faults = 1, runs = 32 }
end)
