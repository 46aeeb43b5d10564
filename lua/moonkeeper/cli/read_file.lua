-- Reads a user's file that has a size limit.
local CHUNK_BYTES = 1 << 16

---@param file file*
---@param bytes_max integer
---@return string? text
---@return string? problem
---@return boolean? is_too_large
local function read_chunks(file, bytes_max)
  local chunks = {}
  local bytes = 0
  while bytes <= bytes_max do
    local chunk, read_error = file:read(CHUNK_BYTES)
    if not chunk then
      return not read_error and table.concat(chunks) or nil, read_error
    end
    chunks[#chunks + 1] = chunk
    bytes = bytes + #chunk
  end
  return nil, ("it exceeds the limit of %d bytes"):format(bytes_max), true
end

--- Returns the contents of a file, or nil and a message. A regular file that exceeds the limit is
--- not read.
---@param path string
---@param bytes_max integer
---@return string? text
---@return string? message
---@return boolean? is_too_large
return function(path, bytes_max)
  local file <close>, open_error = io.open(path, "rb")
  if not file then
    return nil, "cannot read " .. open_error
  end
  -- A pipe has no size, and that of a directory means nothing.
  local size = file:seek "end" or 0
  file:seek "set"
  if size > bytes_max and file:read(0) then
    local message = "cannot read %s: it has %d bytes, and the limit is %d"
    return nil, message:format(path, size, bytes_max), true
  end
  local text, problem, is_too_large = read_chunks(file, bytes_max)
  return text, problem and ("cannot read %s: %s"):format(path, problem), is_too_large
end
