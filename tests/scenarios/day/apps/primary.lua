local mk = require "moonkeeper"

mk.config.declare { edition = { type = "integer" } }

mk.singleton("primary", function()
  mk.exec.defer { "demote" }
  mk.exec.run({ "promote" }, { check = true })
end)
