-- Maintains this node's event journal, saves the journal to a file, and exchanges records with the
-- other members.
--
-- A node sends its own records to all members at once, and relays other nodes' records after a
-- delay. A member that has joined or restarted receives the whole journal. journal.lua describes
-- the fields.
--
-- A recurring event is *merged*: of ten occurrences, the first three get records with the `ordinal`
-- 1 to 3, and the others share a fourth record whose `count` is 7.
--
-- The history does not use the Raft log, because it is needed most when the cluster has no
-- quorum. A query reads only the local journal, but includes events from nodes that are down. An
-- idle cluster causes no network traffic or disk writes here.
local core = require "moonkeeper.core"
local find_member = require "moonkeeper.util.find_member"
local host = require "moonkeeper.apps.host"
local Journal = require "moonkeeper.apps.history.journal"
local summarize = require "moonkeeper.util.summarize"
local task = require "moonkeeper.api.task"

local FILE = ".mk-history"
local FORMAT = 1
local TOPIC = host.INSPECT_PREFIX .. "history_records"
-- An event that recurs within this interval counts as a repetition.
local REPEAT_MS = 15 * 60 * 1000
-- The first occurrences of an event, up to this number, are recorded separately. All later
-- occurrences are merged into a single additional record.
local SEPARATE_OCCURRENCES = 3
-- These delays allow changes to be batched and prevent sending and saving from slowing down an
-- election.
local SEND_DELAY_MS = 50
local SAVE_DELAY_MS = 1000
-- A record normally reaches all members from its author. If each member relayed it at once, an
-- outage that all n members report would take n^3 calls. After this delay, one call per link relays
-- all those reports.
local RELAY_DELAY_MS = 5000
local CALL_MS = 2000
local RETRY_MS = 5000
local SHUTDOWN_MS = 500 -- limit for flush()

local NODE = core.info().id
local INCARNATION = ("%08x"):format(math.random(0) & 0xffffffff) -- identifies this process

local store = { journal = Journal.new(), INCARNATION = INCARNATION }

---@class history.Peer
---@field incarnation string? Identifies the member's process.
---@field sent integer The last revision of the journal that this process of the member has acknowledged.
---@field unsent table Event that wakes the task that sends records to the member.

local journal = store.journal
local serial = 0 -- makes the record IDs of this process unique
local peers = {} ---@type table<string, history.Peer> By member ID.
local loaded = task.event() -- set once the file has been read
local unsaved = task.event() -- wakes save_loop()
local unshared = task.event() -- wakes share_loop()
local unrelayed = task.event() -- wakes relay_loop()

-- ---- file ---------------------------------------------------------------------------------------

local function load()
  local data, err = core.fs.read(FILE)
  if not data then
    if err.code ~= "not_found" then
      error(err, 0)
    end
    return
  end
  local file = assert(core.msgpack.decode(data))
  assert(file.format == FORMAT, "unknown format")
  for _, record in ipairs(file.records) do
    journal:add(record)
  end
end

-- Writes the journal, and returns true on success. A failure is reported, and wakes save_loop()
-- again.
local function save()
  unsaved:clear()
  local saved, err = core.fs.write(
    FILE,
    core.msgpack.encode { format = FORMAT, records = journal:list() },
    { mode = "0600" }
  )
  host.set_problem(
    "history_not_saved",
    "",
    err and "cannot save the event history: " .. tostring(err)
  )
  if not saved then
    unsaved:set()
  end
  return saved
end

local function save_loop()
  local ok, err = pcall(load)
  if not ok then
    core.log("warn", "cannot read the event history; replacing it", { err = tostring(err) })
  end
  loaded:set()
  while unsaved:wait() do
    core.sleep(SAVE_DELAY_MS)
    if not save() then
      core.sleep(RETRY_MS)
    end
  end
end

-- ---- exchange -----------------------------------------------------------------------------------

-- Sends the new records to a member, or all records if the member's process has received none.
-- Records created by other nodes are included, because those nodes may be unable to reach the
-- member. So are the member's own records, which it may have lost in a crash. Returns true on
-- success.
local function send(id)
  local peer = peers[id]
  local incarnation = peer.incarnation
  local sent = peer.sent
  local records, revision = journal:list(sent)
  -- Even an empty first message is sent, because it tells the member that this process is new.
  if sent > 0 and #records == 0 then
    return true
  end
  local message = { incarnation = INCARNATION, records = records }
  if not core.cluster_call(id, TOPIC, message, CALL_MS) then
    return false
  end
  -- If the member has restarted during the call, its new process still needs all records.
  if peer.incarnation == incarnation then
    peer.sent = revision
  end
  return true
end

-- Runs as one task per member. A failed call is repeated after RETRY_MS, or sooner if the task is
-- woken, for as long as the node is a member.
local function send_loop(id)
  local peer = peers[id]
  loaded:wait()
  while peer.unsent:wait() do
    core.sleep(SEND_DELAY_MS)
    peer.unsent:clear()
    while find_member(id) and not send(id) do
      peer.unsent:wait(RETRY_MS)
      core.sleep(SEND_DELAY_MS)
      peer.unsent:clear()
    end
  end
end

-- Wakes the task that sends to a member, and returns the member's history.Peer. Creates both if
-- necessary.
local function wake_sender(id)
  if not peers[id] then
    peers[id] = { sent = 0, unsent = task.event() }
    core.spawn_shared(send_loop, id)
  end
  peers[id].unsent:set()
  return peers[id]
end

-- The member list is read after a delay, because it can still be outdated while a hook handles the
-- event that changed it.
local function share_loop()
  while unshared:wait() do
    core.sleep(SEND_DELAY_MS)
    unshared:clear()
    for _, member in ipairs(core.members()) do
      if not member.is_self then
        core.call_atomic(wake_sender, member.id)
      end
    end
  end
end

--- Starts or retries the transfer of records to all members.
function store.share()
  unshared:set()
end

local function relay_loop()
  while unrelayed:wait() do
    core.sleep(RELAY_DELAY_MS)
    unrelayed:clear()
    store.share()
  end
end

-- Handles a message of send() from another member. A member that has restarted may have lost
-- unsaved records, so all records are sent to that member again.
local function receive(message, from)
  if not peers[from] or peers[from].incarnation ~= message.incarnation then
    local peer = core.call_atomic(wake_sender, from)
    peer.incarnation = message.incarnation
    peer.sent = 0
  end
  local has_changed = false
  for _, record in ipairs(message.records) do
    if journal:add(record) then
      has_changed = true
    end
  end
  if has_changed then
    unsaved:set()
    unrelayed:set()
  end
  return true
end

-- ---- recording ----------------------------------------------------------------------------------

-- Returns true if `new` is a further occurrence of the event in `old`. Only the records that may be
-- merged have an `ordinal`.
local function is_repetition(new, old)
  return old.subject == new.subject
    and old.kind == new.kind
    and old.node == new.node
    and old.code == new.code
    and old.severity == new.severity
    and old.backtrace == new.backtrace
    and old.ordinal ~= nil
    and math.abs(new.time_ms - old.time_ms) <= REPEAT_MS
end

-- A node can *infer* an event of a singleton's holder on another node, such as the release after a
-- crash.
-- If the holder has reported that event too, both records normally have the same ID, and the
-- journal prefers the holder's. A merged record, however, keeps the ID of its first occurrence.
--
-- Returns true if `old` is such a merged record, and its fencing token shows that it includes the
-- event.
local function covers_inference(inferred, old)
  return old.subject == inferred.subject
    and old.kind == inferred.kind
    and old.node == inferred.holder
    and old.count > 1
    and old.token >= inferred.token
end

-- Numbers a record among the recent occurrences of the same event. After SEPARATE_OCCURRENCES, one
-- more record is created, and each further occurrence replaces it with a higher count.
local function count_occurrence(record)
  local old = journal:find_latest(record, is_repetition)
  local ordinal = old and old.ordinal or 0
  if ordinal > SEPARATE_OCCURRENCES then
    record.id = old.id
    record.ordinal = ordinal
    record.count = old.count + 1
    record.first_ms = old.first_ms or old.time_ms
  else
    serial = serial + 1
    record.id = record.id or ("%s/%06d"):format(INCARNATION, serial)
    record.ordinal = ordinal + 1
  end
end

-- Adds a record of this node, after merging it with its repetitions. Returns true if the journal
-- has changed.
local function complete_and_add(record)
  if record.is_inferred and journal:find_latest(record, covers_inference) then
    return false
  end
  local can_merge = record.can_merge or not record.id
  record.can_merge = nil
  if can_merge then
    count_occurrence(record)
  end
  return journal:add(record)
end

--- Records an event that this node has observed, and sends it to all members. Repetitions of a
--- record are merged if it has `can_merge` or no ID.
---@param record table A partial record, which this function completes and retains.
function store.record(record)
  record.node = NODE
  record.count = record.count or 1
  record.message = summarize(record.message)
  record.time_ms = record.time_ms or core.wall_ms()
  record.severity = record.severity or "info"
  if not core.call_atomic(complete_and_add, record) then
    return
  end
  unsaved:set()
  store.share()
end

--- Like record(), but supersedes an existing record with the same ID.
function store.replace(record)
  local old = journal:get(record.id)
  record.count = old and old.count + 1 or 1 -- The journal keeps the record with the higher count.
  store.record(record)
end

--- Waits until the records saved before the node restarted have been loaded.
function store.wait_loaded()
  loaded:wait()
end

--- Saves and sends all records, giving up after SHUTDOWN_MS.
function store.flush()
  task.with_timeout(SHUTDOWN_MS, task.scope, function()
    for _, member in ipairs(core.members()) do
      if peers[member.id] then
        task.spawn(send, member.id)
      end
    end
    loaded:wait()
    save()
  end)
end

function store.start()
  core.handle(TOPIC, receive)
  core.spawn_work(save_loop)
  core.spawn_work(share_loop)
  core.spawn_work(relay_loop)
end

return store
