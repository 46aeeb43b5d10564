-- Runs one program for each configured entry, to test mk.config.reconcile.
local mk = require "moonkeeper"

mk.config.declare {
  label = { type = "string", default = "" },
  entries = {
    type = "table",
    required = true,
    items = {
      type = "table",
      fields = {
        name = { type = "string", required = true },
        version = { type = "integer", default = 1 },
      },
    },
  },
}

mk.config.reconcile("entries", {
  start = function(entry)
    assert(entry.version > 0, "unsupported version")
    return assert(mk.exec.spawn { "entry", entry.name .. entry.version })
  end,
  stop = function(process)
    process:stop()
  end,
})
