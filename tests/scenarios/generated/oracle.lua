-- Checks the guarantees by what a user can see: programs, requests, keys, locks and `status`. It
-- never looks at a script.
--
-- The checks are:
-- - Exclusive programs never overlap with each other, or with the cleanup commands of earlier
--   runs. Neither do the containers that those commands remove, or the addresses and units of a
--   service.
-- - No write of a former holder is applied after a read of its successor, even without `fence`.
-- - Each run has a higher token than the earlier ones.
-- - A change whose delivery has failed is delivered again, or `status` has a lasting error.
-- - A tolerated stall stops no singleton, lock, worker or run that has a default lease.
--   Afterward, a free lock is granted within 5 s.
local Network = require "lib.vip_network"
local Systemd = require "moonkeeper.test.hosts.systemd"
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

local POLL_MS = 500
local IDLE_LOCK_MAX_MS = 5000
local DELIVERY_MAX_MS = 75000 -- `status` reports a subscription that has been stuck for a minute.

-- os.execute and io.popen run the program through "sh".
local IS_WORK = { work = true, sh = true }

local networks = {} -- by cluster; see model_hosts()

local oracle = { RECEIVER = "http://receiver/", ADDRESS = "10.0.0.100" }

--- Makes addresses and units the exclusive work of a cluster. Returns the model of systemd.
function oracle.model_hosts(c)
  networks[c] = Network.attach(c)
  return Systemd.attach(c, networks[c])
end

local function describe_run(run)
  local ending = run.ended_ms and ("until %.0f ms"):format(run.ended_ms) or "still running"
  return ("%s on n%d (from %.0f ms, %s)"):format(run.name, run.node, run.started_ms, ending)
end

local function find_last_period(c)
  local last
  for _, period in ipairs(networks[c].periods) do
    if period.address == oracle.ADDRESS then
      local ended_ms = period.until_ms <= c:now_ms() and period.until_ms or nil
      last = { node = period.node, started_ms = period.from_ms, ended_ms = ended_ms }
    end
  end
  return last
end

--- Returns the latest run of the exclusive program or of the address, or nil.
function oracle.find_last_run(c)
  if networks[c] then
    return find_last_period(c)
  end
  local last
  for _, run in ipairs(c:programs()) do
    last = IS_WORK[run.name] and run or last
  end
  return last
end

-- ---- exclusion ----------------------------------------------------------------------------------

--- Checks that no two programs have overlapped. The program `work container` leaves a container
--- behind, which runs until `clean` succeeds on its host or the host loses power.
function oracle.check_exclusion(c)
  if networks[c] then
    for _, period in ipairs(networks[c].periods) do
      networks[c]:count_periods(period.address) -- Fails if two of them overlap.
    end
    return
  end
  c:check_no_overlap { program = { "work", "sh", "clean" } }
  local container
  for _, run in ipairs(c:programs()) do
    if IS_WORK[run.name] then
      if container and (c:node(container.node).power_lost_ms or 0) < container.started_ms then
        t.fail(
          ("%s overlaps the container of %s"):format(describe_run(run), describe_run(container))
        )
      end
      container = run.arguments == "container" and run or nil
    elseif run.name == "clean" and run.code == 0 and container and container.node == run.node then
      container = nil
    end
  end
end

--- Checks that no write under "count/" was applied after the read of a later holder.
function oracle.check_fencing(c)
  c:wait_leader(DELIVERY_MAX_MS)
  local count, page = 0, {}
  repeat
    page = t.ok(c:query("kv", "list", { prefix = "count/", after = page.next }))
    for _, item in ipairs(page.items) do
      t.eq(item.value, count, ("%s was written late"):format(item.key))
      count = count + 1
    end
  until not page.next
end

-- Returns the token of the holder that began last. A list is all/SIZE,KEY,TOKEN,SIZE,KEY..., and
-- the keys of the generated scripts have no commas.
local function find_newest_token(env)
  local newest = tonumber(env.MOONKEEPER_FENCE)
  for token in (env.MOONKEEPER_FENCE_KEY or ""):gmatch ",(%d+),%d+," do
    newest = math.max(newest, tonumber(token))
  end
  return newest
end

--- Checks that each program has a token, which is higher than that of any earlier holder.
function oracle.check_tokens(c)
  if networks[c] then
    return -- The work consists of addresses and units, which have no token.
  end
  local previous
  for _, run in ipairs(c:programs()) do
    if IS_WORK[run.name] then
      local token = t.ok(find_newest_token(run.env), describe_run(run) .. " has no token")
      local holders = run.node .. " " .. run.env.MOONKEEPER_FENCE_KEY
      local is_same_run = previous and previous.holders == holders and previous.token == token
      if previous and not is_same_run and token <= previous.token then
        t.fail(("%s has the token %d after %d"):format(describe_run(run), token, previous.token))
      end
      previous = { token = token, holders = holders }
    end
  end
end

-- ---- stalls -------------------------------------------------------------------------------------

--- Checks that a run is still in progress.
function oracle.check_survival(c, run)
  local last = oracle.find_last_run(c)
  if last.ended_ms or last.started_ms ~= run.started_ms then
    t.fail(("a tolerated stall has stopped the work on n%d"):format(run.node))
  end
end

--- Requests the lock "work", and checks that the request waits only while programs are running.
function oracle.check_lock_is_granted(c)
  local start_ms, node = c:now_ms(), c:node(math.random(c.n))
  local request = mk.task.spawn(function()
    local source = 'return mk.lock.with("work", { timeout_ms = ... }, function() return true end)'
    return node:eval(source, 2 * IDLE_LOCK_MAX_MS)
  end)
  while not request:is_done() do
    local used_ms = math.max(start_ms, oracle.find_last_run(c).ended_ms or math.huge)
    if c:now_ms() - used_ms > IDLE_LOCK_MAX_MS then
      t.fail(("a free lock has not been granted to %s since %.0f ms"):format(node, used_ms))
    end
    c:run_for(POLL_MS)
  end
  local _, err = request:join()
  t.ok(not err or err.code == "timeout", err)
end

-- ---- delivery -----------------------------------------------------------------------------------

--- Describes a key that the receiver has not accepted, or returns nil.
---@param delivers "once"|"every_node"
function oracle.find_undelivered(c, keys, delivers)
  local function identify(key, id)
    return delivers == "once" and key or ("%s from n%d"):format(key, id)
  end
  local is_delivered = {}
  local function add_message(text, id)
    for key in text:gmatch "in/%d+" do
      is_delivered[identify(key, id)] = true
    end
  end
  for _, request in ipairs(c:http_requests(oracle.RECEIVER)) do
    if request.served and request.status == 200 then
      add_message(request.body, request.node)
    end
  end
  for _, run in ipairs(c:programs "send") do
    if run.code == 0 then
      add_message(run.arguments .. run.stdin, run.node)
    end
  end
  for _, key in ipairs(keys) do
    for id = 1, c.n do
      if not is_delivered[identify(key, id)] then
        return identify(key, id)
      end
    end
  end
end

local function has_error(c)
  for _, node in ipairs(c:nodes()) do
    for _, problem in ipairs(t.ok(node:status()).problems) do
      if problem.severity ~= "warning" then
        return true
      end
    end
  end
  return false
end

--- Waits until all keys are delivered. An error in `status` is an excuse only if it lasts.
function oracle.check_delivery(c, keys, delivers)
  local end_ms = c:now_ms() + DELIVERY_MAX_MS
  local missing = oracle.find_undelivered(c, keys, delivers)
  while missing and c:now_ms() < end_ms do
    c:run_for(2 * POLL_MS)
    missing = oracle.find_undelivered(c, keys, delivers)
  end
  if missing and not has_error(c) then
    t.fail(("%s was never delivered, and status has no error"):format(missing))
  end
end

return oracle
