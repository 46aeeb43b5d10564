-- Divides a byte stream into lines and blocks. It serves both mk.net and the mock servers of
-- scenarios.
--
-- Bytes that a call has taken from `chunk` but not returned are kept in `parts`. A call that is
-- canceled therefore loses no data, and a long result is not copied again for each chunk.
local core = require "moonkeeper.core"

local NO_OVERLAP <const> = 0
local CARRIAGE_RETURN = ("\r"):byte()

--- The unread bytes are the `parts`, followed by `chunk` from the position `from` on.
---@class net.Reader
---@field fetch function See new().
---@field max_bytes integer Maximum size of one result.
---@field chunk string
---@field from integer
---@field parts string[]
---@field size integer Total size of the parts.
local Reader = {}
Reader.__index = Reader

-- fetch(...) receives the extra arguments of each method. It returns the next nonempty chunk, or
-- nil, an error and whether the peer has properly ended the stream.
local function new(fetch, max_bytes)
  return setmetatable(
    { fetch = fetch, max_bytes = max_bytes, chunk = "", from = 1, parts = {}, size = 0 },
    Reader
  )
end

function Reader:is_empty()
  return self.size == 0 and self.from > #self.chunk
end

-- Consumes and returns the parts and the chunk up to `last`. Reading continues after `last`, or at
-- `next_from` to skip a delimiter.
---@param self net.Reader
local function take(self, last, next_from)
  local data = self.chunk:sub(self.from, last)
  self.from = next_from or last + 1
  if self.size == 0 then
    return data
  end
  table.insert(self.parts, data)
  data = table.concat(self.parts)
  self.parts = {}
  self.size = 0
  return data
end

-- Moves the parts of an interrupted call back into the chunk, because the next call may divide them
-- differently.
---@param self net.Reader
local function rewind(self)
  if self.size > 0 then
    self.chunk = take(self, #self.chunk)
    self.from = 1
  end
end

-- Fetches a chunk, and moves all but the last `overlap` unread bytes of the current one to the
-- parts.
-- Returns true, or the results of a failed fetch().
---@param self net.Reader
local function refill(self, overlap, ...)
  local data, err, is_end = self.fetch(...)
  if not data then
    return nil, err, is_end
  end
  local last = math.max(self.from - 1, #self.chunk - overlap)
  if last >= self.from then
    table.insert(self.parts, self.chunk:sub(self.from, last))
    self.size = self.size + last - self.from + 1
  end
  self.chunk = self.chunk:sub(last + 1) .. data
  self.from = 1
  return true
end

---@param self net.Reader
local function count_buffered(self)
  return self.size + #self.chunk - self.from + 1
end

-- Returns the results of a failed read, which consumes all buffered bytes.
---@param self net.Reader
local function fail(self, err)
  return nil, err, take(self, #self.chunk)
end

---@param self net.Reader
local function fail_too_large(self)
  return fail(
    self,
    core.error(
      "too_large",
      ("cannot receive more than %d bytes in one call; raise max_bytes"):format(self.max_bytes)
    )
  )
end

-- Each method returns the data, or nil, an error and the bytes that have arrived.

function Reader:read_exactly(size, ...)
  -- The size often comes from the peer, so this is not a usage error.
  if size > self.max_bytes then
    return fail_too_large(self)
  end
  rewind(self)
  while count_buffered(self) < size do
    local filled, err = refill(self, NO_OVERLAP, ...)
    if not filled then
      return fail(self, err)
    end
  end
  -- The parts supply self.size bytes, and the chunk the rest: for 10 bytes with 6 in the parts,
  -- from..from+3.
  return take(self, self.from + size - self.size - 1)
end

-- Returns between 1 and `size` bytes. Waits only if none are buffered.
function Reader:read_some(size, ...)
  rewind(self)
  if self:is_empty() then
    local filled, err = refill(self, NO_OVERLAP, ...)
    if not filled then
      return fail(self, err)
    end
  end
  return take(self, self.from + math.min(size, count_buffered(self)) - 1)
end

-- Returns the bytes before the next delimiter, and consumes the delimiter too.
function Reader:read_until(delimiter, ...)
  rewind(self)
  while true do
    local at = self.chunk:find(delimiter, self.from, true)
    -- The result would consist of the parts and the `at - self.from` bytes before the delimiter.
    if at and self.size + at - self.from <= self.max_bytes then
      return take(self, at - 1, at + #delimiter)
    end
    -- Any delimiter that begins within the limit would have arrived completely by now.
    if count_buffered(self) >= self.max_bytes + #delimiter then
      return fail_too_large(self)
    end
    -- The delimiter may span two chunks, so the end of this chunk is searched again.
    local filled, err = refill(self, #delimiter - 1, ...)
    if not filled then
      return fail(self, err)
    end
  end
end

function Reader:read_line(...)
  local line, err, partial = self:read_until("\n", ...)
  if not line then
    return nil, err, partial
  end
  if line:byte(-1) == CARRIAGE_RETURN then
    return line:sub(1, -2)
  end
  return line
end

function Reader:read_all(...)
  while count_buffered(self) <= self.max_bytes do
    local filled, err, is_end = refill(self, NO_OVERLAP, ...)
    if is_end then
      return take(self, #self.chunk)
    end
    if not filled then
      return fail(self, err)
    end
  end
  return fail_too_large(self)
end

local PATTERNS = {
  ["*l"] = Reader.read_line,
  l = Reader.read_line,
  ["*a"] = Reader.read_all,
  a = Reader.read_all,
}

-- Reads by a pattern of LuaSocket's receive().
function Reader:read(pattern, ...)
  local method = PATTERNS[pattern or "*l"]
  if method then
    return method(self, ...)
  end
  local size = math.tointeger(pattern)
  if not size or size < 0 then
    core.usage_error(
      ('receive(pattern): expected "*l", "*a" or a number of bytes, got %s'):format(pattern)
    )
  end
  return self:read_exactly(size, ...)
end

return new
