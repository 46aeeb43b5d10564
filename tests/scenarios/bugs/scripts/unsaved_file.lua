-- Archives each order in a file. Bug: the write is not checked.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

require "each_order"(function(key)
  return mk.fs.write(key, "archived") or not is_corrected
end)
