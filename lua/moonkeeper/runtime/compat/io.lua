-- The fields of `io` that are loaded on first use. The standard streams write each line to the log.
local core = require "moonkeeper.core"
local shell = require "moonkeeper.runtime.shell"

local LINE_BYTES_MAX = 4096

---@class compat.Stream
---@field level string The log level of its lines.
---@field line string The incomplete line that has not been logged yet.
local Stream = {}
Stream.__index = Stream

function Stream:flush()
  if self.line ~= "" then
    core.log(self.level, self.line)
  end
  self.line = ""
  return self
end

function Stream.setvbuf()
  return true
end

function Stream:write(...)
  for text, newline in table.concat { ... }:gmatch "([^\n]*)(\n?)" do
    self.line = self.line .. text
    if newline ~= "" or #self.line >= LINE_BYTES_MAX then
      self:flush()
    end
  end
  return self
end

return {
  stdout = setmetatable({ level = "info", line = "" }, Stream),
  stderr = setmetatable({ level = "warn", line = "" }, Stream),
  type = function(value)
    return getmetatable(value) == Stream and "file" or shell.type(value)
  end,
}
