-- A bounded set of history records. Adding records is commutative and idempotent,
-- so journals can be merged without coordination. Stored records are never modified.
local core = require "moonkeeper.core"

local BYTES_MAX = 192 * 1024 -- All records must fit in one message between nodes.
local SUBJECT_RECORDS = 32 -- In a full journal, a subject with more records displaces only its own.

-- Fields:
--   entries   { record, bytes, revision } by record ID
--   streams   { name, bytes, entries } by source, app and user
--   revision  number of changes made to the journal
local Journal = {}
Journal.__index = Journal

function Journal.new()
  return setmetatable({ entries = {}, streams = {}, bytes = 0, revision = 0 }, Journal)
end

--- Orders records by time. The order is total, so all nodes agree on it.
function Journal.is_before(a, b)
  if a.time_ms ~= b.time_ms then
    return a.time_ms < b.time_ms
  end
  if a.id ~= b.id then
    return a.id < b.id
  end
  return (a.node or "") < (b.node or "")
end

-- If two records have the same ID, an observed event takes precedence over an inferred one, and then the
-- record with the higher repetition count. Ties are resolved in favor of the earlier record.
local function supersedes(new, old)
  if new.is_inferred ~= old.is_inferred then
    return not new.is_inferred
  end
  if new.count ~= old.count then
    return new.count > old.count
  end
  return Journal.is_before(new, old)
end

local function stream_name(record)
  return ("%s/%s/%s"):format(record.source, record.app or "", record.user or "")
end

local function remove(self, entry)
  local id, name = entry.record.id, stream_name(entry.record)
  local stream = self.streams[name]
  self.entries[id], stream.entries[id] = nil, nil
  self.bytes, stream.bytes = self.bytes - entry.bytes, stream.bytes - entry.bytes
  if stream.bytes == 0 then
    self.streams[name] = nil
  end
end

local function is_larger(a, b)
  return a.bytes > b.bytes or a.bytes == b.bytes and a.name < b.name
end

-- Returns the subject that exceeds SUBJECT_RECORDS the most, or nil. Leader records are exempt, because the
-- timeline needs consecutive terms.
local function find_noisy_subject(stream)
  local counts, noisy, most = {}, nil, SUBJECT_RECORDS
  for _, entry in pairs(stream.entries) do
    if entry.record.source == "leader" then
      return nil
    end
    local subject = entry.record.subject or ""
    counts[subject] = (counts[subject] or 0) + 1
  end
  for subject, count in pairs(counts) do
    if count > most or count == most and noisy and subject < noisy then
      noisy, most = subject, count
    end
  end
  return noisy
end

-- Discards the oldest record of the largest stream, or of its noisy subject, so that an app, a user or a job
-- cannot displace the events of others.
local function evict(self)
  local largest, oldest
  for _, stream in pairs(self.streams) do
    if not largest or is_larger(stream, largest) then
      largest = stream
    end
  end
  local noisy = find_noisy_subject(largest)
  for _, entry in pairs(largest.entries) do
    local is_candidate = not noisy or (entry.record.subject or "") == noisy
    if is_candidate and (not oldest or Journal.is_before(entry.record, oldest.record)) then
      oldest = entry
    end
  end
  remove(self, oldest)
end

local function add(self, record)
  local old, name = self.entries[record.id], stream_name(record)
  if old and not supersedes(record, old.record) then
    return false
  end
  if old then
    remove(self, old)
  end
  self.revision = self.revision + 1
  local entry = { record = record, bytes = #core.msgpack.encode(record), revision = self.revision }
  local stream = self.streams[name] or { name = name, bytes = 0, entries = {} }
  self.streams[name], self.entries[record.id], stream.entries[record.id] = stream, entry, entry
  self.bytes, stream.bytes = self.bytes + entry.bytes, stream.bytes + entry.bytes
  while self.bytes > BYTES_MAX do
    evict(self)
  end
  return true
end

--- Adds a record or replaces an older version of it. Returns true if the journal has changed.
function Journal:add(record)
  return core.call_atomic(add, self, record)
end

--- Returns the record with this ID, or nil.
function Journal:get(id)
  local entry = self.entries[id]
  return entry and entry.record
end

local function list(self, after)
  local by_revision, records = {}, core.array {}
  for _, entry in pairs(self.entries) do
    if entry.revision > after then
      by_revision[entry.revision], records[#records + 1] = entry.record, entry.revision
    end
  end
  table.sort(records)
  for i, revision in ipairs(records) do
    records[i] = by_revision[revision]
  end
  return records, self.revision
end

--- Returns the records in insertion order, and the journal's current revision. The order must not
--- depend on pairs(), because simulations must be deterministic.
---@param after integer? Selects the records that were added after this revision.
function Journal:list(after)
  return core.call_atomic(list, self, after or 0)
end

--- Searches the stream that `new` belongs to and returns the latest record for which matches(new, record) is
--- true, or nil.
function Journal:find_latest(new, matches)
  local stream, latest = self.streams[stream_name(new)], nil
  for _, entry in pairs(stream and stream.entries or {}) do
    if matches(new, entry.record) and (not latest or Journal.is_before(latest, entry.record)) then
      latest = entry.record
    end
  end
  return latest
end

return Journal
