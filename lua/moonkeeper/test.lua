-- The API for cluster and script tests, which `moonkeeper test FILE` runs. It is documented in
-- lua/guide/testing.md and declared in lua/moonkeeper/meta/test.lua.
--
-- In the modules of test/, the *driver* is the C code that runs the test and its nodes
-- (src/scenario).
local Cluster = require "moonkeeper.test.cluster"
local cases = require "moonkeeper.test.cases"
local expect = require "moonkeeper.test.expect"
local settings = require "moonkeeper.test.settings"

local t = {
  describe = cases.describe,
  it = cases.it,
  pending = cases.pending,
  before_each = cases.before_each,
  after_each = cases.after_each,
  requires = cases.requires,
  settings = settings.load,
}

for _, name in ipairs {
  "eq",
  "ne",
  "gt",
  "ge",
  "lt",
  "le",
  "ok",
  "err",
  "match",
  "fail",
  "has_error",
  "error_matches",
} do
  t[name] = expect[name]
end

-- Creates a cluster without starting it. If the variable is declared with <close>, the cluster is
-- stopped and its invariants are checked at the end of the block.
function t.cluster(options)
  local mode = cases.mode()
  if not mode then
    error("t.cluster must be called inside t.it(name, function(mode) ... end)", 2)
  end
  return Cluster.new(options, mode)
end

return t
