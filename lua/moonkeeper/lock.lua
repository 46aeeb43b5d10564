-- mk.lock: one holder in the whole cluster, in the order of asking.
--
-- Who wants lock NAME creates the key lock/NAME/<index> under a lease of its own; the lowest key holds
-- it, and its index is the fencing token. A waiter watches the one before it.
local core = require "moonkeeper.core"
local lock_leases = require "moonkeeper.lock_leases"
local lease = require "moonkeeper.lease"
local names = require "moonkeeper.names"
local raft = require "moonkeeper.raft"
local task = require "moonkeeper.task"

local TTL_MS = 10000
-- Each time that a lease is kept is an entry of the log. So only those near the front keep it as often as a
-- holder does; one further behind that dies is out of the queue after a minute.
local NEAR, QUEUE_TTL_MS = 20, 60000
local NEWS_MS = 30000 -- then it is asked anew who is before us

local lock = {}

local Lock = {}
Lock.__index = Lock
Lock.__name = "lock"

-- Whether it is held for sure: never true again once it was false.
function Lock:valid() return self.lease:valid() end

function Lock:remaining_ms() return self.lease:remaining_ms() end

-- Give it back: the next one has it.
function Lock:release() return self.lease:revoke() end

function Lock:__close() self.lease:__close() end

local known = { ttl_ms = "number", timeout_ms = "number" }

local function check(name, opts, level)
  if type(name) ~= "string" or name == "" then error("a lock's name is a string", level + 1) end
  names.check_options(opts, known, level + 1)
  if opts.ttl_ms and math.type(opts.ttl_ms) ~= "integer" then
    error("ttl_ms is a time in ms, an integer", level + 1)
  end
end

-- The keys of those that ask for this lock; of a lock "a/b" those of "a" look alike up to their length.
local function is_ticket(key, prefix) return #key == #prefix + 16 end

-- One page of what is under the prefix: the last ticket before ours, and where the next page begins; nil:
-- ours was reached. nil and why not, if it cannot be seen now.
local function list(held, prefix, limit, after)
  local page, err = raft.query("kv", "list", { prefix = prefix, after = after, limit = limit },
    { read = "local", index = held.token })
  if not page then return nil, err end
  local last = false
  for _, item in ipairs(page.items) do
    if item.key >= held.key then return last end
    if is_ticket(item.key, prefix) then last = item end
  end
  return last, page.next ~= core.null and page.next or nil
end

-- The ticket before ours; false: it is our turn, for the list was read from its front to our own ticket. And
-- whether NEAR are before ours, or more: tickets are in the order of their indexes, so that one right before
-- ours can be found without reading all of them. Where there is none, any before ours will do.
-- old: one that was found earlier, and is still there.
local function look(held, prefix, old)
  local before, after
  repeat
    before, after = list(held, prefix, NEAR, after)
    if before == nil then return nil, after end
  until before or not after
  if not after then return before, false end
  if old then return old, true end
  for _, step in ipairs { 64, 512 } do
    local closer = list(held, prefix, step, ("%s%016x"):format(prefix, math.max(0, held.token - step)))
    if closer then return closer, true end
  end
  return before, true
end

-- Wait until no ticket before ours is left. True, or nil and why not. Only the one before ours is watched:
-- however many wait, one of them is woken.
local function wait_turn(held, prefix, ttl_ms, until_ms)
  local old
  while held:valid() do
    local before, is_far = look(held, prefix, old)
    if before == false then
      held.lease:change(ttl_ms)
      return true
    end
    local left = until_ms and math.max(0, until_ms - core.now_ms())
    if left == 0 then
      if before == nil then return nil, is_far end -- who holds it could not be seen
      return nil, core.error("timeout", "the lock " .. held.name .. " was not free in time")
    end
    local _, err
    if before then
      held.lease:change(is_far and math.max(ttl_ms, QUEUE_TTL_MS) or ttl_ms, is_far)
      _, err = raft.query("kv", "get", { key = before.key }, {
        read = "local", index = held.token, changed_from = before.version,
        timeout_ms = math.max(1, math.min(left or NEWS_MS, held:remaining_ms(), NEWS_MS)),
      })
    end
    old = err and err.code == "timeout" and before or nil
    if not before or err and not old then task.sleep(100) end -- a node that is still starting
  end
  return nil, core.error("fenced", "the lease of the lock ran out while waiting for it")
end

-- Closes a lock, unless it has been passed on by then: an attempt that is canceled or fails must not
-- leave its ticket, for others wait behind it.
local Attempt = {
  __close = function(attempt)
    if not attempt.passed_on then attempt.lock:__close() end
  end,
}

-- Wait for a lock and hold it, until it is released, the task ends, or the node loses touch with the
-- cluster for longer than ttl_ms. timeout_ms: how long to wait; without it, for ever.
function lock.acquire(name, opts)
  opts = opts or {}
  check(name, opts, 2)
  local until_ms = opts.timeout_ms and core.now_ms() + opts.timeout_ms
  local prefix = "lock/" .. name .. "/"
  local function limits() return { timeout_ms = until_ms and math.max(0, until_ms - core.now_ms()) } end
  local its, err = lease.grant(opts.ttl_ms or TTL_MS, limits())
  if not its then return nil, err end
  local held = setmetatable({ name = name, lease = its }, Lock)
  local attempt <close> = setmetatable({ lock = held }, Attempt)
  local ticket
  ticket, err = raft.propose("kv", "create", {
    prefix = prefix, value = core.info().id, lease = its.id,
  }, limits())
  if ticket then
    held.key, held.token = ticket.key, ticket.index
    local won, why = wait_turn(held, prefix, its.ttl_ms, until_ms)
    if won then
      attempt.passed_on = true
      return held
    end
    err = why
  end
  return nil, err
end

-- Run fn(lock) while holding it: what fn returns; nil and an error when there was no lock to have, or it was
-- lost, in which case fn has been canceled. However fn ends, the lock is given back when the tasks that it
-- spawned have ended, and the processes that it and they ran.
function lock.with(name, opts, fn)
  if fn == nil then opts, fn = {}, opts end
  check(name, opts or {}, 2)
  if type(fn) ~= "function" then error("with(name, opts, fn): fn is a function, not a " .. type(fn), 2) end
  local held, err = lock.acquire(name, opts)
  if not held then return nil, err end
  local attempt <close> = setmetatable({ lock = held }, Attempt)
  local lost, ended = false, false -- whichever comes first
  local work = core.spawn(function()
    attempt.passed_on = true
    held.lease:adopt(core.nearest(lock_leases))
    lock_leases[core.current()] = held.lease
    task.defer(function()
      core.cancel_children("the lock is given back")
      core.join_children() -- what they have started ends with them
      held:__close()
    end)
    local results = table.pack(pcall(fn, held))
    ended = true
    if not results[1] then error(results[2], 0) end
    return table.unpack(results, 2, results.n)
  end)
  local guard = core.spawn(function()
    held.lease:wait_end()
    lost = not ended
    work:cancel("the lock is lost")
  end)
  local results = table.pack(work:join())
  guard:cancel("the work is done")
  if core.failed(work) then
    if lost then return nil, core.error("fenced", "the lock " .. name .. " was lost") end
    error(results[2], 0)
  end
  return table.unpack(results, 1, results.n)
end

return lock
