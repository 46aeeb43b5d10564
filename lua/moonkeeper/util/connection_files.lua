-- Reads the TLS files that a connection needs. The threads for HTTP and for sockets serve all apps,
-- so they must not wait for a hung mount. An app therefore reads the files beforehand, on a
-- separate thread.
local core = require "moonkeeper.core"

local TLS_OPTIONS = { "ca_file", "cert_file", "key_file" }

local connection_files = {}

local latest = {} -- by option, the last contents, which concurrent requests share to save memory

local function is_blocked(err)
  return err ~= nil and (err.code == "timeout" or err.code == "busy")
end

--- Returns the contents of the TLS files by option, or nil and an error. A simulation reads no
--- files.
function connection_files.read_tls(opts, until_ms)
  local pems = {}
  for _, name in ipairs(TLS_OPTIONS) do
    local path = opts[name]
    if path then
      local pem, err = core.read_for_connection(path, math.max(1, until_ms - core.now_ms()))
      if is_blocked(err) then
        return nil, core.error(err.code, ("cannot read %s %s: %s"):format(name, path, err.message))
      elseif err then
        return nil, core.error("invalid", ("cannot read %s %s"):format(name, err.message))
      elseif pem == "" then
        return nil,
          core.error("invalid", ("cannot read %s %s: the file is empty"):format(name, path))
      end
      -- Equal long strings are separate objects in Lua, so the earlier one is kept and reused.
      if pem ~= latest[name] then
        latest[name] = pem
      end
      pems[name] = latest[name]
    end
  end
  return pems
end

--- Adds the paths of the TLS files to an error about their contents. Returns other errors
--- unchanged.
function connection_files.add_paths(err, opts)
  local paths = {}
  for _, name in ipairs(TLS_OPTIONS) do
    if opts[name] then
      paths[#paths + 1] = ("%s %s"):format(name, opts[name])
    end
  end
  -- Once its URL has been accepted, only the TLS files can make a connection invalid.
  local is_about_contents = err.code == "invalid" and err.reason ~= "invalid_url"
  if #paths == 0 or not is_about_contents then
    return err
  end
  return core.error(err.code, ("%s (%s)"):format(err.message, table.concat(paths, ", ")))
end

return connection_files
