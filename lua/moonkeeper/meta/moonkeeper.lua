---@meta moonkeeper
-- What `require "moonkeeper"` returns, for the Lua language server. Never loaded by a node; a test
-- holds it against what a node registers.
--
-- Times are in ms. Functions marked @async wait: they may be called in tasks only, which every hook,
-- timer and main chunk is. Expected failures return nil and an error; misuse and cancellation raise.

---@class mk
local mk = {}

---@class mk.Error
---@field code "not_leader"|"outcome_unknown"|"timeout"|"conflict"|"fenced"|"not_found"|"rejected"|"busy"|"too_large"|"unreachable"|"shutdown"|"no_space"|"quota_exceeded"|"stuck"|"io"|"canceled"|"invalid"
---@field message string

-- Events ------------------------------------------------------------------------------------------

---@class mk.Event
---@field name string
---@field seq integer strictly ascending on one node; of a commit, its index
---@field time_ms integer since 1970
---@field term integer

---@class mk.CommitEvent: mk.Event
---@field index integer
---@field entry_term integer
---@field kind "command"|"config"|"noop"|"machine"|"session"
---@field sm string? the machine it is for
---@field cmd string?
---@field args any
---@field user string? name of the user who proposed the command, if a token was used
---@field size integer
---@field id string the same on every node and after every restart
---@field result any while it is in the recent ring

---@class mk.HookOptions
---@field name string? a hook of the same event and name takes the place of the former
---@field from_index integer? commit only: begin there instead of with the next one
---@field priority integer? higher is called first; 0
---@field once boolean?
---@field replay boolean? state events: deliver the present state at once
---@field timeout_ms number? a call is canceled after this; 30000

---@class mk.HookStats
---@field event string
---@field name string
---@field state "on"|"tripped"|"off"
---@field calls integer
---@field errors integer
---@field dropped integer events for which there was no room
---@field lag integer what waits: events, or commits
---@field p99_us integer of the last 256 calls

---@class mk.Hook
local Hook = {}
-- Remove the hook: it is not called any more.
function Hook:remove() end
-- Call it again, after it was disabled or has failed too often.
---@return mk.Hook
function Hook:enable() end
-- Do not call it until it is enabled. Its events wait.
---@return mk.Hook
function Hook:disable() end
-- How often it was called, how often it failed, what waits.
---@return mk.HookStats
function Hook:stats() end

---@alias mk.EventName "leader_elected"|"leader_ready"|"leader_lost"|"term_change"|"role_change"|"step_down"|"election_started"|"quorum_lost"|"quorum_regained"|"commit"|"gap"|"member_added"|"member_removed"|"member_promoted"|"node_online"|"node_offline"|"snapshot"|"message"|"config_change"|"reload"|"shutdown"|"error"|string

-- Call fn for every event of this name.
---@param event mk.EventName an event of your own has a "." in its name
---@param fn async fun(ev: table)
---@param opts mk.HookOptions?
---@return mk.Hook
function mk.on(event, fn, opts) end

-- The hooks of this application, all or those of one event, in the order of their calls.
---@param event string?
---@return mk.Hook[] hooks in the order of their calls
function mk.hooks(event) end

-- Call the hooks of all applications of this node for an event of your own. They find payload in ev.payload.
---@param event string with a "." in it
---@param payload any
function mk.emit(event, payload) end

-- Work that only the leader does ------------------------------------------------------------------

---@class mk.Lead
---@field term integer
---@field token integer fencing token, strictly ascending from one leadership to the next
local Lead = {}
-- Does this leadership still hold?
---@return boolean
function Lead:valid() end
-- Was the leadership lost, not handed over? The lease has ended, or another node leads.
---@return boolean lost
function Lead:is_lost() end
-- How long until the work is ended, unless the lease is renewed.
---@return integer ms
function Lead:remaining_ms() end
-- Raises if the leadership is gone.
function Lead:check() end
-- A task that ends with the leadership.
---@param fn async fun(...)
---@return mk.Task task
function Lead:spawn(fn, ...) end
-- A hook that is removed with the leadership.
---@param event mk.EventName
---@param fn async fun(ev: table)
---@param opts mk.HookOptions?
---@return mk.Hook hook
function Lead:on(event, fn, opts) end
-- A timer that ends with the leadership.
---@param ms number
---@param fn async fun()
---@return mk.Timer timer
function Lead:every(ms, fn) end

---@class mk.LeadOptions
---@field grace_ms number? a planned hand-over waits this long for it to end; 2000
---@field settle_ms number? begin this long after leader_ready; 0
---@field on_error "retry"|"step_down"|"stop"|nil retry, after 1 s, 2 s, ... 60 s

-- Run fn on the leader and nowhere else.
---@param name string
---@param fn async fun(lead: mk.Lead)
---@param opts mk.LeadOptions?
---@return mk.Hook
function mk.while_leader(name, fn, opts) end

-- Tasks and time ----------------------------------------------------------------------------------

---@class mk.Task
local Task = {}
-- Wait for its end. Returns what it has returned, or nil and what it has raised; nil and a timeout if it has not
-- ended after ms.
---@async
---@param ms number?
function Task:join(ms) end
-- Cancel it: it raises an error with the code "canceled" where it waits, and at every later wait.
---@param reason string?
function Task:cancel(reason) end
-- Has it ended?
---@return boolean
function Task:done() end

---@class mk.TaskEvent
local TaskEvent = {}
-- Wake all who wait, and let everybody pass from now on.
function TaskEvent:set() end
-- Have them wait again.
function TaskEvent:clear() end
-- Wait until it is set. False when it was not after ms.
---@async
---@param ms number?
---@return boolean set false: the time is over
function TaskEvent:wait(ms) end

---@class mk.Channel
local Channel = {}
-- Put a value into the channel. Waits while it is full.
---@async
function Channel:send(value) end
-- Take the oldest value. Waits for one; nil and a timeout after ms.
---@async
---@param ms number?
---@return any value, mk.Error? err
function Channel:recv(ms) end

mk.task = {}
-- Run fn in a task of its own, a child of the present one. A task ends when its children have ended; when it fails
-- or is canceled, they are canceled. Children of the main chunk belong to the application.
---@param fn async fun(...)
---@return mk.Task
function mk.task.spawn(fn, ...) end
-- Wait for ms.
---@async
---@param ms number
function mk.task.sleep(ms) end
-- Wait until the clock on the wall shows this time.
---@async
---@param wall_ms number
function mk.task.sleep_until(wall_ms) end
-- Let other tasks run, and begin a new budget of processor time.
---@async
function mk.task.checkpoint() end
-- Call fn when the present task ends. The last one that was deferred is called first.
---@param fn async fun()
function mk.task.defer(fn) end
-- Run fn and wait until all tasks that it has spawned have ended. Returns what fn returns. The first error cancels
-- the rest and is raised.
---@async
---@param fn async fun(...)
function mk.task.scope(fn, ...) end
-- Run fn. Returns what it returns; nil and a timeout if it takes longer than ms: then it is canceled. In both
-- cases it returns when fn, its tasks and their programs have ended.
---@async
---@param ms number
---@param fn async fun(...)
function mk.task.with_timeout(ms, fn, ...) end
-- Call fn(item, index) for each item of a list, so many at a time. Returns the list of results.
---@async
---@generic T, R
---@param list T[]
---@param limit integer at a time
---@param fn async fun(item: T, index: integer): R
---@return R[] results
function mk.task.map(list, limit, fn) end
-- Something that tasks can wait for.
---@return mk.TaskEvent
function mk.task.event() end
-- A queue between tasks.
---@param capacity integer? 1
---@return mk.Channel
function mk.task.channel(capacity) end

---@class mk.Timer
local Timer = {}
-- Call it no more.
function Timer:cancel() end

mk.timer = {}
-- Call fn every ms. Calls never overlap.
---@param ms number
---@param fn async fun()
---@return mk.Timer
function mk.timer.every(ms, fn) end
-- Call fn once, after ms.
---@param ms number
---@param fn async fun()
---@return mk.Timer
function mk.timer.after(ms, fn) end

---@class mk.Schedule
local Schedule = {}
-- The first time after after_ms, or after now, at which it is due.
---@param after_ms integer?
---@return integer? wall_ms, mk.Error? err
function Schedule:next(after_ms) end

---@class mk.CronOptions
---@field tz string? a time zone of the tz database, or "local", the node's; "UTC"

-- Five fields (minute hour day-of-month month day-of-week), or @hourly, @daily, @weekly, @monthly, @yearly.
mk.cron = {}
-- Read a cron expression.
---@param spec string
---@param opts mk.CronOptions?
---@return mk.Schedule? schedule, mk.Error? err which field is wrong
function mk.cron.parse(spec, opts) end
-- The first time after after_ms, or after now, at which spec is due.
---@param spec string
---@param after_ms integer?
---@param opts mk.CronOptions?
---@return integer? wall_ms, mk.Error? err
function mk.cron.next(spec, after_ms, opts) end

mk.time = {}
-- A clock that never jumps, for measuring.
---@return integer ms
function mk.time.now_ms() end
-- The clock on the wall: milliseconds since 1970.
---@return integer ms
function mk.time.wall_ms() end
-- The cluster's own clock, the same on all nodes: for how long there has been a leader.
---@return integer ms
function mk.time.cluster_time_ms() end

-- Raft --------------------------------------------------------------------------------------------

---@class mk.Peer
---@field id string
---@field addr string?
---@field voter boolean
---@field online boolean
---@field match integer? on the leader: what of its log this member has for sure
---@field rtt_us integer? on the leader

---@class mk.Status
---@field role "follower"|"pre_candidate"|"candidate"|"leader"|"learner"
---@field term integer
---@field leader_id string?
---@field leader_addr string?
---@field leader_ready boolean
---@field commit_index integer
---@field last_applied integer
---@field last_index integer
---@field quorum integer
---@field peers mk.Peer[] the members, this node too

---@class mk.ProposeOptions
---@field timeout_ms number?
---@field forward boolean? a follower forwards it; true
---@field fence integer? refused unless this token is the newest
---@field id string? a key of yours: the same one takes effect once within an hour, and among the newest 100,000

---@class mk.QueryOptions
---@field read "linearizable"|"lease"|"local"|nil linearizable
---@field timeout_ms number?

mk.raft = {}
-- What this node knows now.
---@return mk.Status
function mk.raft.status() end
-- Does this node lead, may it act, and does its lease hold?
---@return boolean
function mk.raft.is_leader() end
-- Wait until there is a leader.
---@async
---@param ms number?
---@return string? id, mk.Error? err
function mk.raft.wait_leader(ms) end
-- The index that a linearizable read must see.
---@async
---@param ms number?
---@return integer? index, mk.Error? err
function mk.raft.read_index(ms) end
-- Wait until everything that was committed before is applied on this node.
---@async
---@param ms number?
---@return integer? index, mk.Error? err
function mk.raft.barrier(ms) end
-- Have a state machine carry out a command. Returns what the command returns.
---@async
---@param sm string
---@param cmd string
---@param args any
---@param opts mk.ProposeOptions?
---@return any result, mk.Error? err
function mk.raft.propose(sm, cmd, args, opts) end
-- Ask a state machine.
---@async
---@param sm string
---@param name string
---@param args any
---@param opts mk.QueryOptions?
---@return any result, mk.Error? err
function mk.raft.query(sm, name, args, opts) end
-- Hand leadership over, to a node or to the best one. Returns who leads then.
---@async
---@param id string? the best one
---@param ms number?
---@return string? id of the new leader, mk.Error? err
function mk.raft.transfer_leadership(id, ms) end
-- Lead no more. Only the leader can (not_leader).
---@async
---@return true?, mk.Error? err
function mk.raft.step_down() end
-- Have this node save a snapshot of all that it has applied.
---@async
---@param ms number?
---@return {index: integer, term: integer, bytes: integer}? snapshot, mk.Error? err
function mk.raft.snapshot(ms) end

-- Keys and values ---------------------------------------------------------------------------------

---@class mk.KvRecord
---@field value any
---@field version integer the index of the entry that changed it last
---@field created integer that of the one that made it
---@field changes integer how many there were since, the first included
---@field lease integer? the id of the lease that it ends with

---@class mk.KvItem: mk.KvRecord
---@field key string

---@class mk.KvListOptions: mk.QueryOptions
---@field keys_only boolean? without the values

---@class mk.KvDeleteOptions: mk.ProposeOptions
---@field if_version integer? the version that it must have; 0: it must not exist
---@field fence (integer|{name: string, token: integer})? of a leadership; or of mk.kv.fence and of locks
---@field previous boolean? the answer has what there was before, as previous; of a range a list

---@class mk.KvSetOptions: mk.KvDeleteOptions
---@field lease (mk.Lease|integer)? the key goes when this lease ends
---@field keep_lease boolean? the key keeps the lease that it has
---@field reserve boolean? allow the write to use the quota reserve; for small bookkeeping records

---@class mk.KvCreateOptions: mk.ProposeOptions
---@field lease (mk.Lease|integer)? the key goes when this lease ends
---@field fence (integer|{name: string, token: integer})? of a leadership; or of mk.kv.fence and of locks

---@class mk.KvDeleteRangeOptions: mk.ProposeOptions
---@field fence (integer|{name: string, token: integer})? of a leadership; or of mk.kv.fence and of locks
---@field limit integer? at most so many; the answer's more tells whether some are left
---@field previous boolean? the answer has what there was before, as previous

-- One of value, version, created, changes and lease is compared. Of a key that is not there, no comparison of
-- the value holds, and the others are 0.
---@class mk.KvComparison
---@field op "="|"!="|"<"|">"|nil "=" unless it says otherwise
---@field key string? or prefix, or from and to: it must hold for each of these keys; if there is none, for a key that is not there
---@field prefix string?
---@field from string? the first key
---@field to string? the first key that does not belong to them
---@field value any
---@field version integer?
---@field created integer?
---@field changes integer?
---@field lease integer?

---@class mk.KvTxnOptions: mk.ProposeOptions
---@field reserve boolean? allow the write to use the quota reserve; for small bookkeeping records
---@field compare mk.KvComparison[]? all of them must hold, looked at before anything changes
---@field otherwise table[]? what is done if one does not; without it, that is a conflict

-- A prefix; or the keys with from <= key < to, either of which may be missing.
---@alias mk.KvRange string|{from: string?, to: string?}

---@class mk.KvEvent
---@field type "set"|"delete"|"synced"|"gap"
---@field key string? of set and delete
---@field value any of set
---@field version integer? of set
---@field created integer? of set: the version that the key began with
---@field changes integer? of set: how many there were since
---@field lease integer? of set
---@field previous mk.KvRecord? what there was before
---@field index integer of the entry that changed it; all up to here is known ("synced"); unknown from here ("gap")

-- An iterator of events; also an object to be closed (local w <close> = ...).
---@class mk.Watch
---@operator call: mk.KvEvent?
local Watch = {}
-- Wait for the next change. Returns nil if the watch is closed, and nil and an error after ms (timeout) or if the
-- watch has failed, for example on a change that needs more than a quarter of the script's memory (too_large).
-- A failed watch is closed. A for loop over the watch raises the failure.
---@async
---@param ms number?
---@return mk.KvEvent? event, mk.Error? err
function Watch:next(ms) end
-- End the watch.
function Watch:close() end

---@class mk.WatchOptions
---@field initial boolean? begin with a "set" for each key that there is, then "synced"
---@field from integer? begin with what the entry of this index changed: that of the last event seen, or of a read, plus 1. What is forgotten is told as a "gap"

mk.kv = {}
-- The value of a key, its version, and its whole record. nil if there is no such key.
---@async
---@param key string
---@param opts mk.QueryOptions?
---@return any value nil if there is no such key
---@return integer|mk.Error|nil version
---@return mk.KvRecord? record
function mk.kv.get(key, opts) end
-- Set a key.
---@async
---@param key string
---@param value any
---@param opts mk.KvSetOptions?
---@return {version: integer, index: integer, previous: mk.KvRecord?}? set, mk.Error? err
function mk.kv.set(key, value, opts) end
-- Delete a key. It is no error if there is none.
---@async
---@param key string
---@param opts mk.KvDeleteOptions?
---@return {deleted: boolean, index: integer, previous: mk.KvRecord?}? deleted, mk.Error? err
function mk.kv.delete(key, opts) end
-- Delete all keys of a range, up to 1,000 at once. If there are more, and opts has no limit, nothing is deleted
-- (too_large).
---@async
---@param keys mk.KvRange
---@param opts mk.KvDeleteRangeOptions?
---@return {deleted: string[], more: boolean, index: integer, previous: mk.KvItem[]?}? deleted, mk.Error? err
function mk.kv.delete_range(keys, opts) end
-- The keys of a range in order, with their values. Up to 1,000 keys and 1 MiB are one linearizable read; of more,
-- each page of so much is one.
---@async
---@param keys mk.KvRange
---@param opts mk.KvListOptions?
---@return mk.KvItem[]? items, mk.Error? err
function mk.kv.list(keys, opts) end
-- How many keys a range has. Up to 10,000 are one linearizable read.
---@async
---@param keys mk.KvRange
---@param opts mk.QueryOptions?
---@return integer? count, mk.Error? err
function mk.kv.count(keys, opts) end
-- Set a new key: the prefix, and the index of its log entry as 16 hexadecimal digits. So the keys are in the order
-- in which they were created.
---@async
---@param prefix string
---@param value any
---@param opts mk.KvCreateOptions?
---@return {key: string, version: integer, index: integer}? created, mk.Error? err
function mk.kv.create(prefix, value, opts) end
-- From now on, refuse whoever shows an older token under this name (fenced).
---@async
---@param name string
---@param token integer
---@param opts mk.ProposeOptions?
---@return boolean? done, mk.Error? err
function mk.kv.fence(name, token, opts) end

-- Require the permission `programs` for writes under a prefix that ends in "/". Existing keys are kept.
---@async
---@param prefix string
---@param opts mk.ProposeOptions?
---@return boolean? done, mk.Error? err
function mk.kv.protect(prefix, opts) end
-- Follow the changes of all keys with a prefix.
---@async
---@param prefix string
---@param opts mk.WatchOptions?
---@return mk.Watch watch, mk.Error? err denied: only to routes that ask as_user
function mk.kv.watch(prefix, opts) end
-- Do all of a list of operations or none. Each has op = "set", "create", "delete", "delete_range", "get", "list"
-- or "txn", and the arguments of that call. A transaction changes a key once at most. Returns the results in the
-- same order, and whether the comparisons did hold.
---@async
---@param ops table[]
---@param opts mk.KvTxnOptions?
---@return any[]? results, boolean|mk.Error succeeded
function mk.kv.txn(ops, opts) end

-- Leases and locks --------------------------------------------------------------------------------

-- Kept by the task that was granted it, while it runs. local l <close> = ... ends it with its block.
---@class mk.Lease
---@field id integer
---@field ttl_ms integer
local Lease = {}
-- Does it hold for sure? Once this is false it stays false.
---@return boolean
function Lease:valid() end
-- For how long it holds, unless it is renewed.
---@return integer
function Lease:remaining_ms() end
-- Wait until it does not hold any more. False when it still does after ms.
---@async
---@param ms number?
---@return boolean
function Lease:wait_end(ms) end
-- End it now. Its keys are deleted.
---@async
---@return boolean? done, mk.Error? err
function Lease:revoke() end

mk.lease = {}
-- A lease that the present task keeps alive as long as it runs.
---@async
---@param ttl_ms integer 100 at least
---@param opts mk.ProposeOptions?
---@return mk.Lease? lease, mk.Error? err
function mk.lease.grant(ttl_ms, opts) end
-- What the cluster knows of a lease. nil if it has ended.
---@async
---@param id integer
---@param opts mk.QueryOptions?
---@return {id: integer, ttl_ms: integer, remaining_ms: integer, keys: string[]}? lease, mk.Error? err
function mk.lease.get(id, opts) end

---@class mk.Lock
---@field name string
---@field token integer fencing token: greater than that of all holders before
local Lock = {}
-- Is it held for sure? Once this is false it stays false.
---@return boolean
function Lock:valid() end
-- For how long it is held for sure, unless its lease is renewed.
---@return integer
function Lock:remaining_ms() end
-- Give it back.
---@async
---@return boolean? done, mk.Error? err
function Lock:release() end

---@class mk.LockOptions
---@field ttl_ms integer? how long a holder that is out of touch keeps the others waiting; 10000
---@field timeout_ms number? how long to wait for it; for ever

mk.lock = {}
-- Wait for a lock and hold it.
---@async
---@param name string
---@param opts mk.LockOptions?
---@return mk.Lock? lock, mk.Error? err
function mk.lock.acquire(name, opts) end
-- Run fn while holding a lock. Returns what fn returns. If the lock is lost, fn is canceled, and the result is
-- nil and an error (fenced).
---@async
---@param name string
---@param opts mk.LockOptions?
---@param fn async fun(lock: mk.Lock): ...
---@return any ...
function mk.lock.with(name, opts, fn) end

-- Programs ----------------------------------------------------------------------------------------

---@class mk.ExecOptions
---@field env table<string, string>? added to the node's environment
---@field cwd string?
---@field stdout "capture"|"log"|"drop"|nil run: capture; spawn: log
---@field stderr "capture"|"log"|"drop"|nil run: capture; spawn: log, and not capture
---@field stop_signal string? how it is asked to stop: "TERM"
---@field stop_ms number? it is killed so long after it was asked; 5000

---@class mk.RunOptions: mk.ExecOptions
---@field stdin string? what it is given to read
---@field timeout_ms number? it is stopped after this
---@field max_output integer? bytes that are kept of each stream; 1 MiB

---@class mk.SpawnOptions: mk.ExecOptions
---@field stdin boolean? it can be written to

---@class mk.RunResult
---@field code integer? its exit code
---@field signal string? "KILL": what killed it
---@field stdout string?
---@field stderr string?
---@field timed_out boolean
---@field truncated boolean it wrote more than max_output

---@class mk.Process
---@field pid integer
local Process = {}
-- Wait until it, and all that it has started, has ended. nil and a timeout after ms.
---@async
---@param ms number?
---@return {code: integer?, signal: string?}? ended, mk.Error? err
function Process:wait(ms) end
-- Send a signal to it and its process group. "KILL", the default, goes to all that it has started.
---@param signal string?
function Process:kill(signal) end
-- Ask it to stop, and kill it if it does not.
---@async
---@return {code: integer?, signal: string?}? ended, mk.Error? err
function Process:stop() end
-- Write to its stdin. Waits until all is written.
---@async
---@param data string
---@return true? written, mk.Error? err
function Process:write(data) end
-- Close its stdin.
function Process:close_stdin() end
-- The next line of its stdout, which must be captured. nil at the end; nil and a timeout after ms.
---@async
---@param ms number?
---@return string? line, mk.Error? err
function Process:read_line(ms) end

mk.exec = {}
-- Run a program to its end. nil and the reason if it cannot be started.
---@async
---@param argv string[]
---@param opts mk.RunOptions?
---@return mk.RunResult? result, mk.Error? err
function mk.exec.run(argv, opts) end
-- Start a program. It ends with the task that has started it.
---@async
---@param argv string[]
---@param opts mk.SpawnOptions?
---@return mk.Process? process, mk.Error? err
function mk.exec.spawn(argv, opts) end

-- HTTP --------------------------------------------------------------------------------------------

---@class mk.HttpOptions
---@field headers table<string, string|number|(string|number)[]>? names in any case; a list: the header comes several times
---@field body string?
---@field timeout_ms number? from the call to the end of the answer; 10000
---@field max_body integer? of the answer, in bytes; beyond it: too_large; 1 MiB

---@class mk.HttpRequestOptions: mk.HttpOptions
---@field url string http or https, ASCII
---@field method "GET"|"HEAD"|"POST"|"PUT"|"DELETE"|"OPTIONS"|"PATCH"|nil "GET"

---@class mk.HttpResponse
---@field status integer
---@field headers table<string, string> names in lower case
---@field body string
---@field retry_after_ms integer? how long the server asks to be left alone (Retry-After)

mk.http = {}
-- Make a request. nil and the reason if there is no answer: unreachable, timeout, too_large, invalid (the URL), io
-- or busy.
---@async
---@param o mk.HttpRequestOptions
---@return mk.HttpResponse? response, mk.Error? err
function mk.http.request(o) end
-- The same, by GET.
---@async
---@param url string
---@param o mk.HttpOptions?
---@return mk.HttpResponse? response, mk.Error? err
function mk.http.get(url, o) end
-- The same, by POST.
---@async
---@param url string
---@param o mk.HttpOptions?
---@return mk.HttpResponse? response, mk.Error? err
function mk.http.post(url, o) end

---@class mk.HttpRequest
---@field method string
---@field path string percent-decoded
---@field params table<string, string> what ":name" and "*name" of the route stand for
---@field query table<string, string> of what comes several times, the first
---@field headers table<string, string> names in lower case
---@field body string
---@field remote string who asks: "192.0.2.1:43210"
---@field user string? whose token was shown
---@field authenticated boolean false if the node requires tokens and the request has no valid one
---@field scheme "http"|"https" by which it came

---@class mk.RouteAnswer
---@field status integer? 200
---@field headers table<string, string|number|(string|number)[]>?
---@field body string|(async fun(send: async fun(piece: string): true?, mk.Error?))|nil a function sends the body piece by piece, each at once, and its return ends it. send waits while the reader is slow. When the reader has gone, the task is canceled

---@class mk.RouteOptions
---@field timeout_ms number? then whoever asks gets 504; 30000. It counts until a body that is a function begins
---@field cross_origin boolean? requests that a browser makes for other web pages. true: let all in; false: none; nil: GET and HEAD
---@field right string? what who asks needs where the node asks for tokens: "observe", "write a/", ... (moonkeeper help permissions); "public": nothing; nil: "route PATH"
---@field as_user boolean? check requests to the node against the caller's permissions. Tasks, timers and hooks created by the function inherit them; it cannot register routes or message handlers

---@class mk.Route
local Route = {}
-- Answer no more.
function Route:remove() end
-- Answer requests to the HTTP port of this node. In the path ":name" stands for one segment and "*name" at the end
-- for all that follows. The same method and path again replaces the function.
---@param method "GET"|"HEAD"|"POST"|"PUT"|"DELETE"|"OPTIONS"|"PATCH"|"*"
---@param path string
---@param fn async fun(request: mk.HttpRequest): mk.RouteAnswer
---@param o mk.RouteOptions?
---@return mk.Route
function mk.http.route(method, path, fn, o) end
-- Whose token is it? For routes that take tokens in a way of their own.
---@async
---@param token string
---@return string? name, mk.Error? err
function mk.http.user_of(token) end

-- Other nodes -------------------------------------------------------------------------------------

mk.cluster = {}
---@class mk.Member
---@field id string
---@field addr string of its peer listener
---@field http string? of its HTTP listener, where this node has heard of it
---@field voter boolean
---@field online boolean as the leader told all nodes
---@field is_leader boolean
---@field is_self boolean

-- The members, as the leader has told this node.
---@return mk.Member[]
function mk.cluster.members() end
-- Add a member. It does not vote until it is promoted.
---@async
---@param id string
---@param addr string
---@return true? ok, mk.Error? err
function mk.cluster.add(id, addr) end
-- Let a member vote, once it has caught up.
---@async
---@param id string
---@return true? ok, mk.Error? err
function mk.cluster.promote(id) end
-- Remove a member.
---@async
---@param id string
---@return true? ok, mk.Error? err
function mk.cluster.remove(id) end
-- Ask the handler of a topic on a node, which may be this one. Returns what it returns. Errors: unreachable,
-- timeout (it may have run all the same), not_found (no such member, no handler), rejected (the handler raised, or
-- returned nil and a reason), busy, too_large (256 KiB).
---@async
---@param id string
---@param topic string
---@param payload any?
---@param ms integer? 5000
---@return any value, mk.Error? err
function mk.cluster.call(id, topic, payload, ms) end
-- Tell the message hooks of a node. It may get lost.
---@async
---@param id string
---@param topic string
---@param payload any?
---@return true? ok, mk.Error? err
function mk.cluster.send(id, topic, payload) end
---@class mk.Handler
local Handler = {}
-- Answer no more.
function Handler:remove() end
-- Answer the calls of a topic. One application of a node can have a topic.
---@param topic string
---@param fn async fun(payload: any, from: string): any
---@return mk.Handler
function mk.cluster.handle(topic, fn) end

-- State machines ----------------------------------------------------------------------------------

-- A replicated state machine, by its name.
---@class mk.Machine
---@field name string
---@field version integer
local Machine = {}
-- Have it carry out a command. opts as for mk.raft.propose.
---@async
---@param cmd string
---@param args any
---@param opts mk.ProposeOptions?
---@return any result, mk.Error? err
function Machine:propose(cmd, args, opts) end
-- Ask it. opts as for mk.raft.query.
---@async
---@param name string
---@param args any
---@param opts mk.QueryOptions?
---@return any result, mk.Error? err
function Machine:query(name, args, opts) end

mk.sm = {}
-- Have all nodes run the state machine in this file. A relative path is beside the script. If all nodes run it
-- already, nothing happens.
---@async
---@param file string
---@param opts {timeout_ms: number?}?
---@return mk.Machine? machine, mk.Error? err not_found, rejected (the file, or its version), not_leader, timeout
function mk.sm.load(file, opts) end

-- Configuration -----------------------------------------------------------------------------------

---@class mk.ConfigRule
---@field type "string"|"number"|"integer"|"boolean"|"table"
---@field required boolean?
---@field default any
---@field min number? of a list: how many elements; of a string: how many bytes
---@field max number?
---@field one_of any[]?
---@field fields table<string, mk.ConfigRule>? of a table
---@field items mk.ConfigRule? of each element: it is a list
---@field values mk.ConfigRule? of each value: it is a map with names of any kind
---@field unique (string|true)? of a list: no two elements have the same under this key; true: are the same
---@field format ("name"|"environment")? letters, digits, _, - and . in a string; a map whose names are variables
---@field check (fun(value: any, path: string): string?)? what is wrong with it otherwise

mk.config = {}
-- A value of the application's configuration.
---@param path string like "webhook.url"
---@param default any
---@return any
function mk.config.get(path, default) end
-- Check the application's configuration against rules, and fill in defaults. Raises what is wrong.
---@param schema table<string, mk.ConfigRule>
---@return table
function mk.config.declare(schema) end

-- Files -------------------------------------------------------------------------------------------

mk.fs = {}
-- Read a whole file.
---@async
---@param path string without "." and ".."
---@return string? data, mk.Error? err not_found, too_large, io
function mk.fs.read(path) end
-- Replace a file, or make it. Folders of a relative path are made too.
---@async
---@param path string
---@param data string
---@return true? done, mk.Error? err not_found (the folder), no_space, too_large, io
function mk.fs.write(path, data) end

-- Log and metrics ---------------------------------------------------------------------------------

-- Lines in the node's log, under the application's name.
mk.log = {}
-- Write a line to the log of the node.
---@param message any
---@param fields table<string, any>? 16 at most
function mk.log.debug(message, fields) end
-- The same, with another level.
---@param message any
---@param fields table<string, any>?
function mk.log.info(message, fields) end
-- The same, with another level.
---@param message any
---@param fields table<string, any>?
function mk.log.warn(message, fields) end
-- The same, with another level.
---@param message any
---@param fields table<string, any>?
function mk.log.error(message, fields) end

-- Figures for the page of /metrics: moonkeeper_script_NAME{app="...", ...}. The same name and labels are the same
-- series, also after a reload.
---@class mk.Counter
local Counter = {}
-- Add n, or 1.
---@param n number?
function Counter:add(n) end

---@class mk.Gauge
local Gauge = {}
-- Set it.
---@param n number
function Gauge:set(n) end
-- Add n, which may be negative.
---@param n number
function Gauge:add(n) end

---@class mk.Histogram
local Histogram = {}
-- Count a value.
---@param n number
function Histogram:observe(n) end

mk.metrics = {}
-- A number that only grows. The same name and labels are the same counter.
---@param name string letters, digits and _; a counter's ends in _total
---@param labels table<string, string|number|boolean>? 8 at most
---@param opts {help: string?}?
---@return mk.Counter
function mk.metrics.counter(name, labels, opts) end
-- A number that goes up and down.
---@param name string
---@param labels table<string, string|number|boolean>?
---@param opts {help: string?}?
---@return mk.Gauge
function mk.metrics.gauge(name, labels, opts) end
-- How values are spread, durations for example.
---@param name string of durations, it ends in _seconds
---@param labels table<string, string|number|boolean>?
---@param opts {help: string?, buckets: number[]?}? buckets: upper bounds, ascending; 0.005 to 10
---@return mk.Histogram
function mk.metrics.histogram(name, labels, opts) end

-- Show a sentence in the status of this node, until another one of this name, or nil, takes its place.
---@param name string
---@param text string?
function mk.alert(name, text) end

-- Loading scripts anew ----------------------------------------------------------------------------

-- Call fn when the script is loaded anew. What it returns, plain data, is mk.saved in the new generation.
---@param fn (async fun(): any)?
function mk.on_reload(fn) end
-- What the generation before has left; nil in the first one, and when that had no mk.on_reload.
---@type any
mk.saved = nil

-- The node itself ---------------------------------------------------------------------------------

---@class mk.Info
---@field id string
---@field addr string
---@field version string
---@field cluster string
---@field uptime_ms integer
---@field app string
---@field generation integer
---@field simulated boolean

-- What this node is.
---@return mk.Info
function mk.info() end

-- Stop this node, as SIGTERM would.
function mk.shutdown() end

-- Data --------------------------------------------------------------------------------------------

mk.json = {}
-- A value as JSON. indent: spaces for each level, for people.
---@param value any
---@param opts {indent: integer}?
---@return string
function mk.json.encode(value, opts) end
-- JSON as a value.
---@param text string
---@return any value, mk.Error? err
function mk.json.decode(text) end

mk.msgpack = {}
-- A value as MessagePack.
---@param value any
---@return string
function mk.msgpack.encode(value) end
-- MessagePack as a value.
---@param bytes string
---@return any value, mk.Error? err
function mk.msgpack.decode(bytes) end

mk.base64 = {}
-- Bytes as base64.
---@param bytes string
---@return string
function mk.base64.encode(bytes) end
-- Base64 as bytes.
---@param text string
---@return string? bytes, mk.Error? err
function mk.base64.decode(text) end

-- What JSON's null and MessagePack's nil are inside tables.
mk.null = {}

-- Mark a table as a list, so that it is one even when it is empty.
---@param t table?
---@return table
function mk.array(t) end

return mk
