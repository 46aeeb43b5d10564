-- Returns the prefixes of mk.kv.protect, which only an administrator can read.
local cli = require "moonkeeper.cli"

return function()
  local path = cli.binary "\4protected\0\1" -- st.protected, as encoded by src/machine/st_path.h
  local page, err = cli.request_machine("query", "kv", "mk.dump", { from = path })
  if err and err.code == "denied" then
    return {}
  end
  local entry = cli.check(page, err).entries[1]
  if not entry or entry[1][1] ~= "protected" then
    return {}
  end
  return cli.decode(entry[2])
end
