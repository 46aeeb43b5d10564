-- A bounded set of history records. Adding records is commutative and idempotent,
-- so journals can be merged without coordination. Stored records are never modified.
--
-- A stream consists of the records with the same source, app and user. A full journal discards
-- records of its largest stream.
--
-- A record has these fields:
--
--   id            Nodes that observe the same event derive the same ID, such as leader/TERM. A
--                 record without one gets a unique ID, unless it is merged into an earlier record.
--   source        leader, node, member, health, deployment, singleton, operator, audit or script
--   kind, severity, message
--                 Type, importance and one-line description of the event
--   node          Node that created the record
--   app, subject  App that the event concerns, and a node, job or singleton; both optional
--   time_ms, count, first_ms
--                 Unix time of the latest occurrence, number of occurrences and, for a repeated
--                 event, time of the first one
--   ordinal       Position among the records of a recurring event; only if the record was
--                 created without an ID or with can_merge
--   cause, stall_ms
--                 Cause of a leader change, or cause and length of the stall that ended a lease
--   term, reason  Leader records (see timeline.lua); peer_unreachable also has a term
--   work          Leader records: the work (APP/NAME) or app whose failure caused a transfer
--   is_inferred   True if another node than the one concerned has created the record
--   token, holder Singleton records: the latest fencing token and, if inferred, its node
--   user          Operator and audit records: the authenticated user
--   code          Health records: the problem code
--   backtrace, build_id
--                 node_crashed, if the process left a backtrace
local core = require "moonkeeper.core"

local BYTES_MAX = 192 * 1024 -- All records must fit in one message between nodes.
local SUBJECT_RECORDS = 32 -- In a full journal, a subject with more records displaces only its own.

---@class history.Entry
---@field record table
---@field bytes integer Encoded size of the record.
---@field revision integer Revision of the journal at which the record was added.

---@class history.Stream
---@field name string
---@field bytes integer
---@field entries history.Entry[] Oldest first, like the lists in `subjects`.
---@field subjects table<string, history.Entry[]> The same entries by subject.
---@field noisy table<string, true> Subjects with more than SUBJECT_RECORDS entries.

---@class history.Journal
---@field entries table<string, history.Entry> By record ID.
---@field streams table<string, history.Stream> By name.
---@field bytes integer
---@field revision integer Number of changes made to the journal.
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

-- If two records have the same ID, an observed event takes precedence over an inferred one, and
-- then the record with the higher repetition count. Ties are resolved in favor of the earlier
-- record.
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

local function subject_of(record)
  return record.subject or ""
end

-- The search begins at the end, because most records arrive in order.
local function insert_entry(list, entry)
  local position = #list + 1
  while position > 1 and Journal.is_before(entry.record, list[position - 1].record) do
    position = position - 1
  end
  table.insert(list, position, entry)
end

local function remove_entry(list, entry)
  for position, other in ipairs(list) do
    if other == entry then
      return table.remove(list, position)
    end
  end
end

-- Applies insert_entry or remove_entry to both lists of the stream that concern the entry.
---@param stream history.Stream
local function update_lists(stream, entry, change)
  local subject = subject_of(entry.record)
  local list = stream.subjects[subject] or {}
  change(stream.entries, entry)
  change(list, entry)
  stream.subjects[subject] = #list > 0 and list or nil
  stream.noisy[subject] = #list > SUBJECT_RECORDS or nil
end

---@param self history.Journal
local function remove(self, entry)
  local name = stream_name(entry.record)
  local stream = self.streams[name]
  self.entries[entry.record.id] = nil
  self.bytes = self.bytes - entry.bytes
  update_lists(stream, entry, remove_entry)
  stream.bytes = stream.bytes - entry.bytes
  if stream.bytes == 0 then
    self.streams[name] = nil
  end
end

local function is_larger(a, b)
  if a.bytes ~= b.bytes then
    return a.bytes > b.bytes
  end
  return a.name < b.name
end

-- Returns the subject that exceeds SUBJECT_RECORDS the most, or nil. Leader records are exempt,
-- because the timeline needs consecutive terms.
local function find_noisy_subject(stream)
  local source = stream.entries[1].record.source -- All records of a stream have the same one.
  if source == "leader" then
    return nil
  end
  local noisy
  local most = 0
  for subject in pairs(stream.noisy) do
    local count = #stream.subjects[subject]
    -- The name breaks a tie, so that the result does not depend on the order of pairs().
    if count > most or (count == most and subject < noisy) then
      noisy = subject
      most = count
    end
  end
  return noisy
end

-- Discards the oldest record of the largest stream, or of its noisy subject, so that an app, a user
-- or a job cannot displace the events of others.
---@param self history.Journal
local function evict(self)
  local largest
  for _, stream in pairs(self.streams) do
    if not largest or is_larger(stream, largest) then
      largest = stream
    end
  end
  local noisy = find_noisy_subject(largest)
  local candidates = noisy and largest.subjects[noisy] or largest.entries
  remove(self, candidates[1])
end

---@param self history.Journal
local function add(self, record)
  local old = self.entries[record.id]
  local name = stream_name(record)
  if old and not supersedes(record, old.record) then
    return false
  end
  if old then
    remove(self, old)
  end
  self.revision = self.revision + 1
  local entry = { record = record, bytes = #core.msgpack.encode(record), revision = self.revision }
  local stream = self.streams[name]
    or { name = name, bytes = 0, entries = {}, subjects = {}, noisy = {} }
  self.streams[name] = stream
  self.entries[record.id] = entry
  self.bytes = self.bytes + entry.bytes
  update_lists(stream, entry, insert_entry)
  stream.bytes = stream.bytes + entry.bytes
  while self.bytes > BYTES_MAX do
    evict(self)
  end
  return true
end

--- Adds a record or replaces an older version of it, and then discards records until the journal
--- fits in BYTES_MAX. Returns true if the journal has changed.
function Journal:add(record)
  return core.call_atomic(add, self, record)
end

--- Returns the record with this ID, or nil.
function Journal:get(id)
  local entry = self.entries[id]
  return entry and entry.record
end

---@param self history.Journal
local function list(self, after)
  local by_revision = {}
  local revisions = {}
  for _, entry in pairs(self.entries) do
    if entry.revision > after then
      by_revision[entry.revision] = entry.record
      revisions[#revisions + 1] = entry.revision
    end
  end
  table.sort(revisions)
  local records = core.array {}
  for i, revision in ipairs(revisions) do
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

--- Searches the records that have the stream and the subject of `new`, and returns the latest one
--- for which matches(new, record) is true, or nil.
function Journal:find_latest(new, matches)
  local stream = self.streams[stream_name(new)]
  local entries = stream and stream.subjects[subject_of(new)] or {}
  for position = #entries, 1, -1 do
    if matches(new, entries[position].record) then
      return entries[position].record
    end
  end
end

return Journal
