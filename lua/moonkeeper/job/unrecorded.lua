-- The last nodes to shut down have no quorum, so they cannot record how their attempts ended. They save that
-- in a file, and record it after the next start. Otherwise, a graceful shutdown would look like a crash.
local core = require "moonkeeper.core"

local unrecorded = {}

-- Replaces the saved table. The file is private, because it can contain the output of programs.
function unrecorded.save(path, attempts)
  local _, err = core.fs.write(path, core.msgpack.encode(attempts), { mode = "0600" })
  if err then core.log("warn", "cannot save the unrecorded attempts", { err = tostring(err) }) end
end

-- Returns the saved table, which is empty if the file is missing or invalid.
function unrecorded.load(path)
  local data = core.fs.read(path)
  local attempts = data and core.msgpack.decode(data)
  return type(attempts) == "table" and attempts or {}
end

return unrecorded
