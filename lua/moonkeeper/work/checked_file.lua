-- Private files that survive damage. Each file NAME has a copy with a checksum, .mk-new-copy-NAME,
-- which is written first and takes precedence.
--
-- NAME itself has no checksum. If it has no copy, as when release 0.5 has written it, it is
-- assumed to be intact.
--
-- A copy consists of a header and the data. The header has the digest of the data, the digest of
-- the data that it replaces, and a digest of these two. The caller must not change one file from
-- two tasks at once.
local core = require "moonkeeper.core"
local crypto = require "moonkeeper.api.crypto"

local DIGEST_BYTES = 8
local HEADER = ("c" .. DIGEST_BYTES):rep(3)
local PRIVATE = { mode = "0600" }

local checked_file = {}

local function path_of_copy(path)
  return (path:gsub("[^/]+$", ".mk-new-copy-%0"))
end

-- Returns a short checksum. A file that is missing or unreadable has nil as its data, and a fixed
-- checksum.
local function digest(data)
  if not data then
    return ("-"):rep(DIGEST_BYTES)
  end
  return crypto.hash("sha256", data):sub(1, DIGEST_BYTES)
end

-- Returns the two digests and the unverified data, or nothing if `copy` is nil or its header is
-- damaged.
local function parse_copy(copy)
  local ok, current_digest, previous_digest, check, start = pcall(string.unpack, HEADER, copy)
  if ok and check == digest(current_digest .. previous_digest) then
    return current_digest, previous_digest, copy:sub(start)
  end
end

--- Reads a file, and changes nothing. Fails with `not_found`, with `corrupt` if the file and its
--- copy are both damaged, and with the other errors of fs.read.
---@return string? data
---@return table? err
---@return string? stale Path of the file or of its copy, if that one needs to be written again.
---@return boolean? is_damage False if a crash or an upgrade can explain the stale file.
function checked_file.read(path)
  local copy_path = path_of_copy(path)
  -- `busy` says nothing about the state of a file, so it must not be taken for damage below.
  local copy, copy_err = core.fs.read(copy_path)
  if copy_err and copy_err.code == "busy" then
    return nil, copy_err
  end
  local plain, err = core.fs.read(path)
  if err and err.code == "busy" then
    return nil, err
  end
  if copy_err and copy_err.code == "not_found" then
    if not plain then
      return nil, err, nil, false
    end
    return plain, nil, copy_path, false
  end

  local current_digest, previous_digest, data = parse_copy(copy)
  if data and digest(data) == current_digest then
    if plain == data then
      return data
    end
    local is_interrupted_write = digest(plain) == previous_digest
    return data, nil, path, not is_interrupted_write
  end

  -- The copy is damaged or unreadable. If its header is lost too, the file cannot be verified, and
  -- is assumed to be intact unless it is empty.
  local is_verified = digest(plain) == current_digest
  local is_assumed_intact = not current_digest and plain ~= nil and plain ~= ""
  if is_verified or is_assumed_intact then
    return plain, nil, copy_path, true
  end
  return nil,
    copy_err or core.error("corrupt", ("both %s and %s are damaged"):format(path, copy_path))
end

--- Replaces a file durably. After a failure, a read returns the old or the new data.
---@param data string Must not be empty.
---@param previous string? The old data, by which read() tells an interrupted write from damage.
function checked_file.write(path, data, previous)
  local digests = digest(data) .. digest(previous)
  local _, err = core.fs.write(path_of_copy(path), digests .. digest(digests) .. data, PRIVATE)
  if err then
    return nil, err
  end
  return core.fs.write(path, data, PRIVATE)
end

--- Removes a file durably. Succeeds if it does not exist.
function checked_file.remove(path)
  for _, name in ipairs { path_of_copy(path), path } do
    local _, err = core.fs.remove(name)
    if err and err.code ~= "not_found" then
      -- A read-only file system refuses to remove even a file that does not exist.
      local info, stat_err = core.fs.stat(name)
      if info or stat_err.code ~= "not_found" then
        return nil, err
      end
    end
  end
  return true
end

return checked_file
