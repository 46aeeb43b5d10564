-- Returns the prefixes of mk.kv.protect. Only an administrator can read them; others get an empty list.
local cli = require "moonkeeper.cli"

return function()
  local path = cli.binary "\4protected\0\1" -- st.protected, as encoded by src/machine/st_path.h
  local page, err = cli.request_machine("query", "kv", "mk.dump", { from = path })
  if err and err.code == "denied" then
    return {}
  end
  -- An entry is { keys, value }. If nothing is protected, the dump starts with a later entry.
  local entry = cli.check(page, err).entries[1]
  if not entry or entry[1][1] ~= "protected" then
    return {}
  end
  return cli.decode(entry[2])
end
