-- Reads and writes the control records of moonkeeper.job.controls for operator commands.
local cli = require "moonkeeper.cli"

local PREFIX = "mk.control/"

local control = {}

local function key_of(kind, name) return ("%s%s/%s"):format(PREFIX, kind, name) end

-- A client on the node's own host needs no token, so it is identified by its login name.
local function identify_user()
  local name = cli.request "whoami"
  if name and name ~= "" then return name end
  local login = os.getenv "SUDO_USER" or os.getenv "USER"
  return login and login .. " (local)" or "a local administrator"
end

--- Commits a record and returns its version. Adds the fields `user` and `at_ms`. Exits on failure.
---@param record { state: string?, action: string } `action` completes the sentence "USER ...".
function control.set(kind, name, record)
  record.user, record.at_ms = identify_user(), cli.now_ms()
  -- An operator must be able to stop work even if that work has exhausted the quota.
  return cli.propose("kv", "set", { key = key_of(kind, name), value = record, reserve = true }).version
end

--- Returns a record and its version, or nil. Exits on failure.
function control.get(kind, name)
  local item = cli.query("kv", "get", { key = key_of(kind, name) })
  if type(item.value) == "table" then return item.value, item.version end
end

--- Returns the records of a kind by name. `level` is the value of --read. Exits on failure.
function control.list(kind, level)
  local records, prefix = {}, key_of(kind, "")
  for _, item in ipairs(cli.list(prefix, level)) do
    if type(item.value) == "table" then records[item.key:sub(#prefix + 1)] = item.value end
  end
  return records
end

return control
