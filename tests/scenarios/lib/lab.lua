-- Helpers for the lab_*.lua scenarios, which replicate opaque commands. The scenarios are modeled
-- on the Raft test suite of MIT's course 6.824 (Distributed Systems).
local t = require "moonkeeper.test"

local lab = {}

-- No delay and no loss.
lab.reliable = { latency_ms = 0 }

-- Drops 10% of requests and replies. lab.cluster() also adds delays.
lab.unreliable = { latency_ms = 0, loss = 0.1 }

function lab.cluster(n, network, more)
  local options = { n = n }
  for _, given in ipairs { network or lab.reliable, more or {} } do
    for key, value in pairs(given) do
      options[key] = value
    end
  end
  local c = t.cluster(options)
  -- Each request is delayed independently, which reorders the requests.
  if network == lab.unreliable then
    c:delay(nil, nil, 0, 26, { type = "requests" })
  end
  c:start()
  return c
end

-- Delays two thirds of the replies by 200 + rand(0..rand(0..1999)) ms. The inner bound is chosen
-- once per link on each call, so call this function repeatedly.
function lab.reorder_replies(c)
  for from = 1, c.n do
    for to = 1, c.n do
      if from ~= to then
        c:delay(
          from,
          to,
          200,
          200 + math.random(0, 1999),
          { type = "replies", probability = 2 / 3 }
        )
      end
    end
  end
end

-- Returns the ID of the i-th node after `id`, wrapping around.
function lab.after(c, id, i)
  return (id - 1 + i) % c.n + 1
end

function lab.disconnect(c, ...)
  for _, id in ipairs { ... } do
    c:isolate(id)
  end
end

function lab.connect(c, ...)
  for _, id in ipairs { ... } do
    c:connect(id)
  end
end

local function is_reachable(c, id)
  return c:node(id):alive() and not c:is_isolated(id)
end

-- Waits for a leader among the reachable nodes and returns it. Fails if a term has two leaders.
function lab.check_one_leader(c)
  local leader
  c:run_until(function()
    local by_term, newest = {}, 0
    for i = 1, c.n do
      local node = c:node(i)
      local now = is_reachable(c, i) and node:state()
      if now and now.role == "leader" then
        t.ok(not by_term[now.term], "two leaders in term " .. now.term)
        by_term[now.term] = node
        newest = math.max(newest, now.term)
      end
    end
    leader = by_term[newest]
    return leader ~= nil
  end, 10000, "a leader among the connected nodes")
  return leader
end

function lab.check_no_leader(c)
  for i = 1, c.n do
    if is_reachable(c, i) then
      t.ne(c:node(i):role(), "leader", "n" .. i .. " is the leader without a majority")
    end
  end
end

function lab.check_same_term(c)
  local term = c:node(1):term()
  for i = 2, c.n do
    t.eq(c:node(i):term(), term, "the term of n" .. i)
  end
  return term
end

-- Submits a command to a reachable leader. Returns its log index, or nil if no leader accepts it.
function lab.submit(c, value)
  for i = 1, c.n do
    if is_reachable(c, i) and c:node(i):role() == "leader" then
      local index = c:node(i):submit(value)
      if index then
        return index
      end
    end
  end
end

-- Submits a value and waits up to 10 s for at least k nodes to apply it. Returns its log index.
function lab.commit(c, value, k)
  value = tostring(value)
  local deadline = c:now_ms() + 10000
  while c:now_ms() < deadline do
    local index = lab.submit(c, value)
    if index then
      local retry_at_ms = c:now_ms() + 2000
      while c:now_ms() < retry_at_ms do
        local count, _, bytes = c:committed(index)
        if count >= k and bytes == value then
          return index
        end
        c:run_for(2)
      end
    else
      c:run_for(10)
    end
  end
  t.fail(("value %s was not applied by %d nodes within 10 s"):format(value, k))
end

function lab.committed(c, index)
  return (c:committed(index))
end

return lab
