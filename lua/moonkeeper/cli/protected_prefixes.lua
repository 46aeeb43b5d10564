-- Returns the prefixes of mk.kv.protect. Only an administrator can read them; others get an empty
-- list.
local cli = require "moonkeeper.cli"

return function()
  -- The prefixes are read from a dump of the kv state machine that starts at their path.
  local path = cli.binary "\4protected\0\1" -- st.protected, as encoded by src/machine/st_path.h
  local page, err = cli.request_machine("query", "kv", "mk.dump", { from = path })
  if err and err.code == "denied" then
    return {}
  end
  local entry = cli.check(page, err).entries[1]
  if not entry then
    return {}
  end
  local keys, value = entry[1], entry[2]
  if keys[1] ~= "protected" then -- If nothing is protected, the dump starts with a later entry.
    return {}
  end
  return cli.decode(value)
end
