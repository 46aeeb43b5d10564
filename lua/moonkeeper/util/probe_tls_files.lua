-- The threads for HTTP and for sockets serve all apps, and open the files for TLS themselves. An app
-- therefore reads those files on its own file thread first, so that a hung mount delays no other app.
local core = require "moonkeeper.core"

local OPTIONS = { "ca_file", "cert_file", "key_file" }

--- Returns the part of timeout_ms that is left, or nil and an error if a file does not respond.
return function(opts, timeout_ms)
  for _, name in ipairs(OPTIONS) do
    if opts[name] then
      local started_ms = core.now_ms()
      local _, err = core.probe_file(opts[name], timeout_ms)
      if err then
        return nil, core.error(err.code, ("cannot read %s: %s"):format(opts[name], err.message))
      end
      timeout_ms = math.max(1, timeout_ms - (core.now_ms() - started_ms))
    end
  end
  return timeout_ms
end
