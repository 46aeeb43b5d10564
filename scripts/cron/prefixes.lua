-- Keeps runs from overlapping when a deployment changes the setting `prefix`, and with it the
-- queue.
--
-- An attempt waits for the earlier attempts in the other queues of its app. Both queues are in use
-- during a rollout, so waiting for later ones could deadlock. Local reads are sufficient, because
-- this node has applied the claim of its own attempt.
local mk = require "moonkeeper"

local POLL_MS = 500
local LOCAL = { read = "local" }

local prefixes = {}

local function query(name, args)
  return assert(mk.raft.query("mk.jobs", name, args, LOCAL))
end

-- Returns true if a cron job has an attempt under this lease whose fencing token precedes `token`.
-- In this function and the next, `queue` is the name of a queue.
local function has_earlier_attempt(queue, lease, token)
  -- An attempt is lost once its lease has ended. No node records that in a former queue, so it
  -- stays listed.
  local is_alive, err = mk.lease.get(lease, LOCAL)
  assert(not err, err)
  if not is_alive then
    return false
  end
  local page = {}
  repeat
    page = query("attempts", { queue = queue, lease = lease, after = page.next })
    for _, attempt in ipairs(page.attempts) do
      -- Every cron job has the setting `overlap`.
      local is_cron_job = query("kind", { queue = queue, kind = attempt.kind }).kind.policy.overlap
      if is_cron_job and attempt.token < token then
        return true
      end
    end
  until not page.next
  return false
end

local function is_busy(queue, token)
  for _, lease in ipairs(query("leases", { queue = queue })) do
    if has_earlier_attempt(queue, lease, token) then
      return true
    end
  end
  return false
end

-- Waits until the app's other queues have no attempt that precedes `run`. Returns their names.
function prefixes.await_others(queue, run)
  local others = {}
  for _, owner in ipairs(query("owners", {})) do
    if owner.app == mk.info().app and owner.queue ~= queue.name then
      table.insert(others, owner.queue)
      while is_busy(owner.queue, run.token) do
        mk.task.sleep(POLL_MS)
      end
    end
  end
  return others
end

return prefixes
