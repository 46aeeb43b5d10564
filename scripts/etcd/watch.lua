-- The etcd Watch API. Multiple watches can share one stream.
--
-- A *session* is the state of one stream, and a *watcher* is the state of one watch. A watcher
-- reads *changes* from its *feed*, an mk.kv.watch, and sends them as etcd *events*, in the order of
-- their revisions and without omitting any. The feed yields a *gap* in place of changes that have
-- left the node's history.
--
-- The stream's main task handles the requests in order, and another task reports progress. The
-- events of a revision take one of three paths. The first handles every case, and the others are
-- only shortcuts:
--
--   Path     Sender                Used when
--   normal   the watcher's task    No shortcut applies.
--   direct   the dispatcher        The watcher is idle, the revision is small, and the stream is
--                                  writable.
--   relay    one task per stream   The same, but the stream is locked or full, and has had many
--                                  watches.
--
-- The *dispatcher* is the task of mk.kv.watch that distributes new changes to all feeds of the app.
-- A watcher is *idle* while its task waits on an empty feed, so a shortcut cannot overtake an
-- earlier event.
--
-- Each path records what it has sent in watcher.next_revision, watcher.is_quiet and
-- session.revision, from which the progress reports are computed. A task holds the stream's lock
-- while it sends. The dispatcher needs no lock, because it writes only to an unlocked stream, and
-- does not yield while it does so.
local capacity = require "etcd.capacity"
local codes = require "etcd.codes"
local core = require "moonkeeper.core"
local messages = require "etcd.messages"
local mk = require "moonkeeper"
local protobuf = require "moonkeeper.protobuf"
local range = require "etcd.range"
local revisions = require "etcd.revisions"
local watch_events = require "etcd.watch_events"

local watch = {}

-- revisions that a watch sends before yielding to other watches on its stream
local REVISIONS_PER_SLICE = 64
local BATCH_BYTES = 32 << 10 -- size at which a batch of historical events is sent
local FRAGMENT_BYTES = 1 << 20
local RELAY_WATCHES_MIN = 16 -- number of watches at which a stream gets a relay task
local PROGRESS_RETRY_MS = 20
local PROGRESS_REQUESTS_MAX = 64 -- maximum number of pending progress requests per stream
local NO_WATCH = -1 -- watch ID of a response that concerns the whole stream
local NO_WAIT <const> = 0 -- timeout
local AS_FRAGMENT <const> = true

---@class etcd.Session
---@field stream etcd.Stream
---@field watchers table<integer, etcd.Watcher> Open watches by ID.
---@field next_id integer First candidate for the ID of a watch whose client does not choose one.
---@field revision integer Highest revision sent. Clients resume from a progress report, so a report must not
---  contain a lower revision.
---@field is_half_closed? boolean Whether the client has sent its last request.
---@field created_count integer Number of watches that have been created.
---@field relay? { watchers: etcd.Watcher[], ready: mk.TaskEvent } Watches that wait for the relay task.
---@field progress_interval_ms integer
---@field progress_requests? table Channel of the revisions at which progress was requested.

---@class etcd.Watcher
---@field session etcd.Session
---@field id integer
---@field request table The WatchCreateRequest.
---@field first_key string Inclusive.
---@field end_key string? Exclusive.
---@field variant string Format of the responses, with "+" if they contain previous values.
---@field excluded table<integer, true>|false Filtered event types.
---@field feed mk.Watch? nil until the watcher's task has opened it.
---@field created_revision integer Revision at which the watch was created.
---@field compact_revision integer Compaction revision at that time, or 0 if it does not apply.
---@field next_revision integer All events of earlier revisions have been sent.
---@field has_gap? boolean Whether the history has lost changes that the watch has not sent.
---@field is_quiet boolean Whether no event was sent in this progress interval.
---@field id_field? string Encoded watch_id, to append to a shared response; nil if that is impossible.

local function is_open(session, watcher)
  return session.watchers[watcher.id] == watcher
end

-- Records that there are no unsent events before a revision. Otherwise, an idle watch could try to
-- resume from a revision that is no longer in the history.
local function skip_to(watcher, revision)
  watcher.next_revision = math.max(watcher.next_revision, revision or 0)
end

-- ---- the normal path ----------------------------------------------------------------------------
-- `events` is a buffer of encoded events outside the Lua heap. #events is its size in bytes, and
-- writing it to the stream empties it. If the client allows it, a large revision is split into
-- several responses, of which all but the last are marked as *fragments*.

-- Takes the next change from the feed, and appends it to `events` if it matches the watch.
---@return integer? revision nil after an error or a gap. A gap sets watcher.has_gap.
---@return table? err Has the code "timeout" if the feed is merely empty.
---@return boolean? is_last Whether the change is the last of its revision.
local function add_next_event(watcher, events)
  local _ <close> = capacity.claim_heap()
  local change, err = watcher.feed:next(NO_WAIT)
  watcher.has_gap = change and change.type == "gap"
  if not change or watcher.has_gap then
    return nil, err
  end
  -- With no events left to send, everything before this change has been sent.
  if #events == 0 then
    skip_to(watcher, change.index)
  end
  if watch_events.matches(watcher, change) then
    messages.check_buffered(events:add { watch_events.event_of(change, watcher.request.prev_kv) })
  end
  return change.index, nil, change.last
end

-- Sends `events` as one response. The caller holds the stream's lock.
local function write_events(session, watcher, events, revision, is_fragment)
  session.revision = math.max(session.revision, revision)
  watcher.is_quiet = false
  session.stream:write {
    header = messages.header(revision),
    watch_id = watcher.id,
    events = events,
    fragment = is_fragment,
  }
end

-- Adds the events of the next revision, all of which become available at the same time. If the
-- revision must be fragmented, sends all of its fragments, including the last, and leaves `events`
-- empty.
---@return integer? revision nil after an error or a gap.
---@return table? err
local function add_revision(session, watcher, events)
  local is_fragmented = false
  while true do
    local revision, err, is_last = add_next_event(watcher, events)
    if not revision and is_fragmented then
      messages.fail(codes.UNAVAILABLE, "cannot finish a fragmented response")
    end
    if not revision then
      return nil, err
    end
    if is_last then
      if is_fragmented then
        write_events(session, watcher, events, revision)
      end
      return revision
    elseif watcher.request.fragment and #events >= FRAGMENT_BYTES then
      write_events(session, watcher, events, revision, AS_FRAGMENT)
      is_fragmented = true
    end
  end
end

-- Sends the remaining events up to the end of a revision.
local function flush(session, watcher, events, revision)
  if #events > 0 then
    write_events(session, watcher, events, revision)
  end
  skip_to(watcher, revision + 1)
end

-- As in etcd, revisions that precede the creation of the watch can share a message. JSON messages
-- are kept small instead, because some clients parse each HTTP chunk separately.
local function can_batch(session, watcher, events, revision)
  return session.stream.req.format ~= "json"
    and revision < watcher.created_revision
    and #events < BATCH_BYTES
end

-- Sends a slice of the available events, and returns the outcome:
--
--   "more"          The slice is full, and the feed may have further changes.
--   "drained"       The feed is empty, and all of its events have been sent.
--   "interrupted"   The feed has a gap, or has run empty within a revision. It cannot be used
--                   anymore.
--   "failed"        The feed has failed. The second result is the error.
--
-- Changes are decoded only under the lock, so the watches of a blocked stream hold no copies of
-- them.
--
-- A feed that is catching up fetches old changes in batches, and has_batch() is true until one is
-- consumed. The lock is not released within such a batch. Otherwise, the batches of the waiting
-- watches could use up the user's memory, and the holder of the lock would wait for memory that
-- only they can release.
local function send_available(session, watcher)
  local _ <close> = session.stream:lock()
  local events <close> = protobuf.list(session.stream.req.format, "WatchResponse", "events")
  local latest -- the last revision that was added completely
  local count = 0
  while count < REVISIONS_PER_SLICE or watcher.feed:has_batch() do
    local complete_bytes = #events
    local revision, err = add_revision(session, watcher, events)
    if not revision then
      -- If a revision was interrupted after some of its events, the list must not be sent.
      local is_complete = #events == complete_bytes
      if is_complete and latest then
        flush(session, watcher, events, latest)
      end
      if not err then
        return "interrupted" -- by a gap
      elseif err.code ~= "timeout" then
        return "failed", err
      end
      return is_complete and "drained" or "interrupted"
    end
    if not can_batch(session, watcher, events, revision) then
      flush(session, watcher, events, revision)
    end
    latest = revision
    count = count + 1
  end
  flush(session, watcher, events, latest)
  return "more"
end

-- ---- the direct path ----------------------------------------------------------------------------
-- When a key has thousands of watchers, waking each task and encoding each response would dominate
-- the delay. If a watch has exactly one small revision to send, the dispatcher therefore writes a
-- *shared response* to its stream. That response is encoded once for all watches, and each appends
-- only its own ID.

-- Tries to send one revision as a shared response. Never yields. Returns the outcome:
--
--   "sent"      The revision is done: its response was written, or the watch wants none of its
--               changes.
--   "blocked"   The stream is full until the client reads.
--   nil         The revision must take the normal path.
local function send_shared(session, watcher, source)
  local changes = source and watch_events.decode_shared(source)
  if not changes then
    return nil
  end
  -- The response contains all changes of the revision, so the watch must want either all or none of
  -- them.
  local revision = changes[1].index
  local is_wanted = watch_events.matches(watcher, changes[1])
  for i = 2, #changes do
    if watch_events.matches(watcher, changes[i]) ~= is_wanted then
      return nil
    end
  end
  if is_wanted then
    local response = watch_events.encode_shared(session, watcher)
    if not response then
      return nil
    end
    if not session.stream:offer(response, watcher.id_field) then
      return "blocked"
    end
    session.revision = math.max(session.revision, revision)
    watcher.is_quiet = false
  end
  watcher.next_revision = revision + 1
  return "sent"
end

-- The dispatcher offers a revision to an idle watch by calling this function. The result selects
-- the path:
--
--   "sent"   Direct. The dispatcher does not add the changes to the feed.
--   "held"   Relay. It adds them to the feed, but does not wake the watcher's task.
--   nil      Normal. It adds them to the feed, and wakes that task.
local function deliver(feed, source)
  local watcher = feed.watcher
  local session = watcher.session
  -- The holder of the lock may be in the middle of a message.
  if not session.stream.is_locked then
    local outcome = send_shared(session, watcher, source)
    if outcome ~= "blocked" then
      return outcome
    end
  end
  if not session.relay then
    return nil
  end
  table.insert(session.relay.watchers, watcher)
  session.relay.ready:set()
  return "held"
end

-- ---- the relay path -----------------------------------------------------------------------------

-- Sends the revisions for which deliver() has returned "held". peek_held() returns the source of
-- such a revision, or nil if something has happened to the feed since. skip_held() removes it from
-- the feed, whereas wake() leaves it to the normal path.
local function relay_waiting(session)
  local _ <close> = session.stream:lock()
  local watchers = session.relay.watchers
  session.relay.watchers = {}
  for _, watcher in ipairs(watchers) do
    core.reset_budget()
    local outcome = send_shared(session, watcher, watcher.feed:peek_held())
    if outcome == "blocked" then
      session.stream:await_window()
      outcome = send_shared(session, watcher, watcher.feed:peek_held())
    end
    if outcome == "sent" then
      watcher.feed:skip_held()
    else
      watcher.feed:wake()
    end
  end
end

-- One change can fill the flow-control window of a stream with many watches. This task sends the
-- rest.
local function run_relay(session)
  local relay = session.relay
  local function is_finished()
    return session.is_half_closed and not next(session.watchers)
  end
  while not is_finished() do
    relay.ready:wait_until(function()
      return relay.watchers[1] or is_finished()
    end)
    relay_waiting(session)
  end
end

-- ---- watch tasks --------------------------------------------------------------------------------

-- Ends a watch unless it has already ended, and tells the client. `response` has the fields that
-- give the reason.
local function close_watcher(session, watcher, response)
  local _ <close> = session.stream:lock()
  if not is_open(session, watcher) then
    return
  end
  session.watchers[watcher.id] = nil
  if watcher.feed then
    watcher.feed:close()
  end
  if session.relay then
    session.relay.ready:set() -- The relay task may have to end with the last watch.
  end
  response.header = messages.header()
  response.watch_id = watcher.id
  response.canceled = true
  session.stream:write(response)
end

-- Sends events until the watch is closed, fails or is interrupted. Returns the error if the watch
-- failed.
local function send_events(session, watcher)
  local feed <close>, open_err =
    mk.kv.watch(watch_events.prefix_of(watcher.request), { from_index = watcher.next_revision })
  if not feed or not is_open(session, watcher) then
    return open_err
  end
  watcher.feed = feed
  mk.unstable.watch.set_options(feed, {
    keeps_values_encoded = true,
    first_key = watcher.first_key,
    end_key = watcher.end_key,
    watcher = watcher,
    deliver = watcher.id_field and deliver, -- enables the direct path and the relay path
  })
  while true do
    mk.unstable.watch.wait(feed)
    local outcome, err = send_available(session, watcher)
    if outcome == "failed" then
      return err
    elseif outcome == "interrupted" then
      return nil
    elseif outcome == "more" then
      mk.task.sleep(0) -- Other tasks may need the lock.
    end
  end
end

-- Returns a revision at which a client can both read and watch. This is the latest one, because
-- further writes would evict the oldest one before the client could use it.
local function find_resumable_revision(watcher)
  local revision = mk.raft.status().last_applied
  local prefix = watch_events.prefix_of(watcher.request)
  -- Requests the changes of that one revision, only to learn whether the history has them.
  local _ <close>, _, is_lost =
    core.changes(prefix, revision, NO_WAIT, watcher.first_key, watcher.end_key, revision)
  -- After a snapshot or a very large entry, the history lacks even that revision.
  if is_lost then
    return revisions.create_empty() or revision
  end
  return revision
end

-- The task of a watcher, which runs until the watch is closed. After a gap, it closes the watch as
-- compacted. A watch that is interrupted within a revision starts again at that revision, with a
-- new feed.
local function run_watcher(session, watcher)
  local _ <close> = capacity.claim(session.stream.req.user, capacity.watch_units(watcher.request))
  if watcher.compact_revision > 0 and watcher.next_revision < watcher.compact_revision then
    return close_watcher(session, watcher, { compact_revision = watcher.compact_revision })
  end
  while is_open(session, watcher) do
    local err = send_events(session, watcher)
    if err then
      close_watcher(session, watcher, { cancel_reason = tostring(err) })
    elseif is_open(session, watcher) and watcher.has_gap then
      close_watcher(session, watcher, { compact_revision = find_resumable_revision(watcher) })
    end
  end
end

-- ---- progress -----------------------------------------------------------------------------------
-- A progress report is a response without events. It tells the client that it has all events up to
-- a revision. The client can request one for the whole stream, or periodic ones for a watch that is
-- quiet.

-- Returns a revision up to which the watch has sent all events. The caller holds the stream's lock.
local function progress_of(watcher)
  local revision = watcher.feed and mk.unstable.watch.progress(watcher.feed)
  if revision then
    skip_to(watcher, revision + 1)
  end
  return watcher.next_revision - 1
end

-- Reports the progress of the whole stream. Returns false if a watch has not reached the target
-- revision.
local function try_report_stream(session, target)
  local _ <close> = session.stream:lock()
  local revision = math.max(target, session.revision)
  for _, watcher in pairs(session.watchers) do
    if watcher.next_revision <= revision and progress_of(watcher) < revision then
      return false
    end
  end
  session.revision = revision
  session.stream:write { header = messages.header(revision), watch_id = NO_WATCH }
  return true
end

-- Sends the periodic reports, and begins the next progress interval.
local function report_quiet_watchers(session)
  local _ <close> = session.stream:lock()
  for id, watcher in pairs(session.watchers) do
    if watcher.request.progress_notify and watcher.is_quiet then
      local revision = progress_of(watcher)
      -- A watch that is still catching up, or that starts at a future revision, has no progress to
      -- report.
      if revision >= watcher.created_revision and revision <= mk.raft.status().last_applied then
        session.revision = math.max(session.revision, revision)
        session.stream:write { header = messages.header(revision), watch_id = id }
      end
    end
    watcher.is_quiet = true
  end
end

-- Sends the requested and the periodic reports, until the client has closed its side of the stream
-- and neither requests nor watches are left.
local function report_progress(session)
  local due_ms = mk.time.now_ms() + session.progress_interval_ms
  repeat
    local target = session.progress_requests:recv(math.max(0, due_ms - mk.time.now_ms()))
    while target and not try_report_stream(session, target) do
      mk.task.sleep(PROGRESS_RETRY_MS)
    end
    if mk.time.now_ms() >= due_ms then
      report_quiet_watchers(session)
      due_ms = mk.time.now_ms() + session.progress_interval_ms
    end
  until session.is_half_closed and not target and not next(session.watchers)
end

local function start_reporting(session)
  if session.progress_requests then
    return
  end
  session.progress_requests = mk.task.channel(PROGRESS_REQUESTS_MAX)
  mk.task.spawn(report_progress, session)
end

-- ---- requests -----------------------------------------------------------------------------------

local function replace_empty_key(request)
  if (request.key or "") == "" then
    request.key = "\0" -- the lowest possible key, as in etcd
  end
end

-- Checks that the user may read the range, and returns the node's current revision.
local function authorize(request)
  local probe = { prefix = watch_events.prefix_of(request), keys_only = true, limit = 1 }
  return messages.query("list", probe, { read = "local" }).index
end

local function choose_id(session, requested)
  if requested ~= 0 then
    if session.watchers[requested] then
      messages.fail(codes.INVALID_ARGUMENT, "mvcc: duplicate watch ID provided on the WatchStream")
    end
    return requested
  end
  while session.watchers[session.next_id] do
    session.next_id = session.next_id + 1
  end
  local id = session.next_id
  session.next_id = id + 1
  return id
end

-- Validates a WatchCreateRequest, and returns a watcher for start_watcher(). Raises a gRPC error
-- if the request is refused.
local function new_watcher(session, request)
  -- The list of filters must not stay in memory while authorize() waits.
  local excluded = watch_events.take_filters(request)
  replace_empty_key(request)
  local current_revision = authorize(request)
  local start = request.start_revision or 0 -- 0 stands for the next revision.
  local has_end = not range.is_single(request) and request.range_end ~= "\0"
  if has_end and request.key >= request.range_end then
    messages.fail(codes.INVALID_ARGUMENT, "mvcc: watcher range is empty")
  end
  local compact_revision = 0
  if start ~= 0 then
    compact_revision = range.compact_revision()
  end
  capacity.check(session.stream.req.user)
  return {
    session = session,
    id = choose_id(session, request.watch_id or 0),
    request = request,
    excluded = excluded,
    created_revision = current_revision,
    compact_revision = compact_revision,
    next_revision = start > 0 and start or current_revision + 1,
    is_quiet = true,
  }
end

-- Completes a new watcher, announces it to the client, and starts its task and the tasks that it
-- needs.
local function start_watcher(session, watcher)
  local stream = session.stream
  local request = watcher.request
  -- The lock keeps events and progress reports from preceding the response that announces the
  -- watch.
  local _ <close> = stream:lock()
  session.watchers[watcher.id] = watcher
  stream:write {
    header = messages.header(watcher.created_revision),
    watch_id = watcher.id,
    created = true,
  }
  watcher.first_key, watcher.end_key = watch_events.bounds_of(request)
  watcher.variant = stream.req.format .. (request.prev_kv and "+" or "")
  watcher.id_field = watch_events.encode_id(stream.req.format, watcher.id)
  mk.task.spawn(run_watcher, session, watcher)
  session.created_count = session.created_count + 1
  if session.created_count == RELAY_WATCHES_MIN then
    session.relay = { watchers = {}, ready = mk.task.event() }
    mk.task.spawn(run_relay, session)
  end
  if request.progress_notify then
    start_reporting(session)
  end
end

-- Handles a WatchCreateRequest. An invalid one is answered with a canceled watch, and the stream
-- continues.
local function create(session, request)
  local watcher, err = messages.try(new_watcher, session, request)
  if err and err.grpc_code == codes.UNAVAILABLE then
    error(err, 0) -- The client retries on a new stream.
  end
  if err then
    return session.stream:send {
      header = messages.header(),
      watch_id = NO_WATCH,
      created = true,
      canceled = true,
      cancel_reason = err.message,
    }
  end
  start_watcher(session, watcher)
end

local function handle_request(session, request)
  if request.create_request then
    create(session, request.create_request)
  elseif request.cancel_request then
    local watcher = session.watchers[request.cancel_request.watch_id or 0]
    if watcher then
      close_watcher(session, watcher, {})
    end
  elseif request.progress_request then
    start_reporting(session)
    session.progress_requests:send(mk.raft.status().last_applied)
  end
end

--- Validates the first request of a stream, so that the JSON gateway can report an error as an HTTP
--- status.
function watch.check(request)
  local create_request = request.create_request
  if not create_request then
    messages.fail(codes.INVALID_ARGUMENT, "expected a create_request")
  end
  watch_events.take_filters(create_request)
  replace_empty_key(create_request)
  authorize(create_request)
end

--- Handles the requests of a stream. The stream's watches stay active after the last request.
---@param stream etcd.Stream
function watch.serve(stream, progress_interval_ms)
  local session = {
    stream = stream,
    watchers = {},
    next_id = 0,
    revision = 0,
    created_count = 0,
    progress_interval_ms = progress_interval_ms,
  }
  for request in stream.receive do
    handle_request(session, request)
  end
  session.is_half_closed = true
  if session.relay then
    session.relay.ready:set() -- The relay task must end if no watch is left.
  end
end

return watch
