-- The methods of a test.Cluster that cut, delay and restore the links between its nodes. The
-- parameter `c` is the cluster.
local check = require "moonkeeper.test.check"
local driver = require "moonkeeper.test.cluster.driver"
local expect = require "moonkeeper.test.expect"
local Node = require "moonkeeper.test.cluster.node"

local link_methods = {}

-- A link carries the messages in one direction.
local function name_link(from, to)
  return from .. ">" .. to
end

local function is_cut(c, from, to)
  if c.isolated[from] or c.isolated[to] then
    return true
  end
  return c.cuts[name_link(from, to)] ~= nil
end

local function update_link(c, from, to)
  driver.disturb(c, "cluster_cut", from, to, is_cut(c, from, to))
end

-- Returns the numbers of both nodes. Raises a usage error if one is unknown, or if they are the
-- same.
local function check_link(c, from, to)
  from, to = c:node(from).id, c:node(to).id
  if from == to then
    expect.usage_error(("cannot link n%d to n%d: they are the same node"):format(from, to))
  end
  return from, to
end

local function set_cut(c, from, to, cut)
  from, to = check_link(c, from, to)
  c.cuts[name_link(from, to)] = cut or nil
  update_link(c, from, to)
end

local function set_isolated(c, id, isolated)
  id = c:node(id).id
  c.isolated[id] = isolated or nil
  for other = 1, c.hosts do
    if other ~= id then
      update_link(c, id, other)
      update_link(c, other, id)
    end
  end
end

function link_methods.cut(c, from, to)
  set_cut(c, from, to, true)
end

function link_methods.mend(c, from, to)
  set_cut(c, from, to, false)
end

-- Disconnects a node from all others until connect() or heal().
function link_methods.isolate(c, id)
  set_isolated(c, id, true)
end

function link_methods.connect(c, id)
  set_isolated(c, id, false)
end

function link_methods.is_isolated(c, id)
  return c.isolated[c:node(id).id] or false
end

function link_methods.is_connected(c, a, b)
  a, b = c:node(a).id, c:node(b).id
  return a == b or not (is_cut(c, a, b) or is_cut(c, b, a))
end

-- Returns the arguments of c:partition as lists of node numbers. It requires at least two groups,
-- so a missing one is rejected like any other value that is not a list.
local function check_groups(c, ...)
  local groups = { ... }
  for i = 1, math.max(2, select("#", ...)) do
    if type(groups[i]) ~= "table" or getmetatable(groups[i]) == Node then
      expect.usage_error(
        ("partition(group, group, ...): expected a list of nodes such as {1, 2}, got %s"):format(
          tostring(groups[i])
        )
      )
    end
    groups[i] = check.node_ids(groups[i])
    check.known_nodes(c, groups[i])
  end
  return groups
end

-- Blocks traffic between groups. A node listed in two groups can communicate with both.
function link_methods.partition(c, ...)
  local together = {}
  local all = {}
  local groups = check_groups(c, ...)
  for _, group in ipairs(groups) do
    for _, from in ipairs(group) do
      all[#all + 1] = from
      for _, to in ipairs(group) do
        together[name_link(from, to)] = true
      end
    end
  end
  for _, from in ipairs(all) do
    for _, to in ipairs(all) do
      if from ~= to then
        set_cut(c, from, to, not together[name_link(from, to)])
      end
    end
  end
end

-- Restores all disconnected links and removes all delay and drop rules.
function link_methods.heal(c)
  c.isolated = {}
  c.cuts = {}
  driver.must("cluster_heal", c.number)
end

-- Calls fn for each matching link. A nil endpoint matches every node.
local function each_link(c, from, to, fn)
  if from and to then
    check_link(c, from, to)
  end
  from = from and c:node(from).id
  to = to and c:node(to).id
  for sender = from or 1, from or c.hosts do
    for receiver = to or 1, to or c.hosts do
      if sender ~= receiver then
        fn(sender, receiver)
      end
    end
  end
end

function link_methods.delay(c, from, to, min_ms, max_ms, opts)
  opts = check.options("delay", opts) or {}
  check.ms("delay(from, to, min_ms, max_ms, opts)", "min_ms", min_ms)
  check.ms("delay(from, to, min_ms, max_ms, opts)", "max_ms", max_ms or min_ms)
  each_link(c, from, to, function(sender, receiver)
    driver.disturb(c, "cluster_delay", sender, receiver, {
      min_ms = min_ms,
      max_ms = max_ms or min_ms,
      type = opts.type,
      probability = opts.probability,
    })
  end)
end

function link_methods.drop(c, from, to, p, opts)
  opts = check.options("drop", opts) or {}
  check.probability("drop(from, to, p, opts)", "p", p)
  each_link(c, from, to, function(sender, receiver)
    driver.disturb(
      c,
      "cluster_drop",
      sender,
      receiver,
      { p = p, type = opts.type, count = opts.count }
    )
  end)
end

return link_methods
