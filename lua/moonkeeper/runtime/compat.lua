-- Substitutes for the modules that third-party libraries expect from C or from OpenResty. `require`
-- consults this index (src/script/sandbox/modules.c), and so does `apps deploy`, which cannot load
-- the substitutes.
local compat = {}

-- Each of these files in compat/ returns a map from module names to modules. LuaSocket's own Lua
-- files can run on socket.core and mime.core.
local FILES = {
  luasocket = "socket socket.core socket.unix socket.url mime mime.core ssl",
  openresty = "ngx bit table.new table.clear table.nkeys",
  cjson = "cjson cjson.safe",
  lfs = "lfs",
  lpeg = "lpeg",
  digests = [[md5 openssl.digest openssl.hmac openssl.kdf openssl.rand openssl.x509 resty.md5 resty.sha1
    resty.sha224 resty.sha256 resty.sha384 resty.sha512 resty.random resty.string resty.openssl.ssl]],
}
-- Patterns for the names of C modules. A Lua file that requires one of them cannot work in
-- moonkeeper. Each pattern matches the beginning of a name, unless it includes the closing quote.
local C_MODULES = { "ffi[\"']", "_openssl", "ssl%.core", "md5%.core" }

local file_by_module = {}
for file, modules in pairs(FILES) do
  for module in modules:gmatch "%S+" do
    file_by_module[module] = "moonkeeper.runtime.compat." .. file
  end
end

local function is_c_wrapper(source)
  for _, pattern in ipairs(C_MODULES) do
    if source:find("require[%s(]*[\"']" .. pattern) then
      return true
    end
  end
  return false
end

--- Returns the loader of a substitute, or nil. `source` is the app's own version of the module, if
--- any. That version takes precedence unless it wraps a C library, as LuaRocks may have installed
--- it as a dependency.
function compat.find(module, source)
  local file = file_by_module[module]
  if not file then
    return nil
  end
  if source and not is_c_wrapper(source) then
    return nil
  end
  return function()
    return require(file)[module]
  end
end

--- Adds functions that raise an error to `module` or a new table, and returns it. `functions` has
--- their names, separated by spaces, and `prefix` precedes the name in the error. Other missing
--- fields stay nil, because libraries test for optional features.
function compat.unsupported(prefix, functions, module)
  module = module or {}
  for name in functions:gmatch "%S+" do
    local message = prefix .. name .. " is not supported by moonkeeper"
    module[name] = function()
      require("moonkeeper.core").usage_error(message)
    end
  end
  return module
end

return compat
