--- Writes the state hash to the trace, which otherwise shows only the sizes of entries.
local t = require "moonkeeper.test"

t.it("logs the state that results from CPU-dependent operations", function()
  local c <close> = t.cluster { n = 1 }
  c:start()
  t.ok(c:wait_leader():eval [[
    local machine = assert(mk.machine.load "tests/arm64/portable.sm.lua")
    assert(select(2, machine:propose "numbers") == nil)
    assert(select(2, machine:propose "bytes") == nil)
    local fits, exceeds = 1, 1 << 16
    while exceeds - fits > 1 do
      local count = (fits + exceeds) // 2
      if select(2, machine:propose("allocate", count)) then exceeds = count else fits = count end
    end
    assert(fits > 1 and exceeds < 1 << 16, "the search missed the limit")
    return true
  ]])
  local hash = c:wait_leader():status().state.hash
  t.ok(c:wait_leader():eval("mk.log.info('state hash ' .. ...) return true", hash))
end, { modes = { "sim" } })
