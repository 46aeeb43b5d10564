-- t.cluster: a simulated or real cluster and its nodes. The methods are thin wrappers around
-- requests to the test driver (src/scenario). See meta/test.lua for their options.
local core = require "moonkeeper.core"
local deployment = require "moonkeeper.test.apps"
local check = require "moonkeeper.test.check"
local expect = require "moonkeeper.test.expect"
local invariants = require "moonkeeper.test.invariants"
local explore = require "moonkeeper.test.explore"
local inject = require "moonkeeper.test.inject"
local maintenance = require "moonkeeper.test.maintenance"
local mocks = require "moonkeeper.test.mocks"
local monitor = require "moonkeeper.test.monitor"
local names = require "moonkeeper.names"
local script_errors = require "moonkeeper.test.script_errors"
local servers = require "moonkeeper.test.servers"

local LEADER_TIMEOUT_MS = 5000
local PROPOSE_TIMEOUT_MS = 5000
local HTTP_TIMEOUT_MS = 10000
local FAILOVER_MIN_MS = 30000

-- Returns a time within which all work with a default lease has left a failed host. The default
-- waits of a test, and the longest faults of an exploration, are multiples of it.
local function estimate_failover_ms(settings)
  return math.max(FAILOVER_MIN_MS, 2 * settings.stall_tolerance_ms + 8 * settings.election_ms)
end

local Cluster, Node = { __name = "cluster" }, { __name = "node" }
Cluster.__index, Node.__index = Cluster, Node

local usage_error = expect.usage_error

-- Calls the driver. Raises usage errors and returns all other errors.
local function try(...)
  local result, err = core.request(...)
  if err and err.code == "invalid" then
    usage_error(err.message)
  end
  return result, err
end

-- Calls the driver and fails the test on any error.
local function must(...)
  local result, err = core.request(...)
  if err then
    expect.raise(tostring(err))
  end
  return result
end

-- Injects a fault that may keep a running node from following the leader.
local function disturb(c, request, ...)
  c.is_starting = false
  must(request, c.number, ...)
end

-- Sleeps between polls. The interval grows to 0.1% of the elapsed wait, so that waiting for a
-- simulated week takes little CPU time.
local function poll_delay(c, start_ms)
  core.sleep(math.max(c.poll_ms, (core.now_ms() - start_ms) // 1000))
end

-- Cluster -----------------------------------------------------------------------------------------

function Cluster.new(options, mode)
  if type(options) == "table" then
    check.mode(options.mode, mode)
  end
  options = deployment.locate_scripts(options or {})
  local opened, err = core.request("cluster_open", deployment.substitute_references(options))
  if not opened then
    usage_error(err.message)
  end
  local c = setmetatable({
    number = opened.number,
    n = opened.nodes,
    hosts = opened.nodes + opened.spares,
    election_ms = opened.election_ms, -- the longest election timeout
    failover_ms = estimate_failover_ms(opened),
    mode = mode,
    poll_ms = mode == "sim" and 1 or 20,
    timeout_scale = core.config().timeout_scale, -- multiplier from --timeout-scale
    is_starting = mode == "real", -- until the first leader is known or the test disturbs the cluster
    members = {},
    isolated = {},
    cuts = {},
    mocks = { ["mk.fs"] = { kind = "file" } }, -- by name; see mocks.declare
    mock_names = {}, -- the normalized form of each URL of a mock
    monitors = {},
    deployed = {}, -- the last deployment of each app, by name
  }, Cluster)
  for id = 1, c.hosts do
    c.members[id] = setmetatable({
      id = id,
      cluster = c,
      broken = {},
      apps = options,
      is_member = id <= c.n,
      is_voter = id <= c.n,
    }, Node)
  end
  script_errors.track(c)
  explore.prepare(c)
  return c
end

-- Allows uncaught script errors whose message matches a Lua pattern. Without a pattern, allows all errors.
function Cluster:allow_errors(pattern)
  if pattern ~= nil and type(pattern) ~= "string" then
    usage_error("allow_errors(pattern): pattern must be a string, got " .. type(pattern))
  end
  script_errors.allow(self, pattern or "")
end

function Cluster:node(id)
  local node = self.members[id]
  if not node then
    usage_error(("unknown node %s; expected 1 to %d"):format(tostring(id), self.hosts))
  end
  return node
end

function Cluster:nodes()
  return table.move(self.members, 1, self.hosts, 1, {})
end

-- Starts all stopped nodes and fails the test on error. With an ID, starts only that node and
-- returns any error.
function Cluster:start(id)
  return (id and try or must)("cluster_start", self.number, id)
end

function Cluster:restart(id)
  return try("cluster_start", self.number, self:node(id).id)
end

function Cluster:stop(id, opts)
  local send = (check.options("stop", opts) or {}).wait == false and core.notify or must
  send("cluster_stop", self.number, self:node(id).id)
end

function Cluster:crash(id, opts)
  must("cluster_crash", self.number, self:node(id).id, check.options("crash", opts) or {})
  if opts and opts.host then
    self:node(id).power_lost_ms = core.now_ms()
  end
end

function Cluster:pause(id)
  disturb(self, "cluster_pause", self:node(id).id, true)
end

function Cluster:resume(id)
  disturb(self, "cluster_pause", self:node(id).id, false)
end

function Cluster:wipe(id)
  disturb(self, "cluster_wipe", self:node(id).id)
end

-- Reloads a node's scripts, like SIGHUP. Returns { app, generation, outcome, error } for each
-- application, or nil and an error.
function Cluster:reload(id, opts)
  opts = deployment.locate_scripts(check.options("reload", opts) or {})
  local apps = (opts.scripts or opts.config)
    and { scripts = opts.scripts or self:node(id).apps.scripts, config = opts.config }
  local reply, err = try(
    "cluster_reload",
    self.number,
    self:node(id).id,
    opts.force == true,
    deployment.substitute_references(apps)
  )
  if apps then
    self:node(id).apps = apps
  end
  return reply and reply.apps, err
end

Cluster.deploy, Cluster.wait_rollout = deployment.deploy, deployment.wait_rollout
Cluster.rollback, Cluster.remove_app = deployment.rollback, deployment.remove
Cluster.drain, Cluster.undrain = maintenance.drain, maintenance.undrain
Cluster.set_labels = maintenance.set_labels
Cluster.monitor = monitor.start
Cluster.explore, Cluster.inject, Cluster.wait_action =
  explore.explore, inject.inject, inject.wait_action

-- Skips the invariant checks if the test has already failed.
local function close(c, has_failed)
  if c.closed then
    return
  end
  has_failed = script_errors.collect(c) or has_failed
  c.closed = true
  local _, err = core.request("cluster_close", c.number, not has_failed)
  if err and not has_failed then
    expect.raise(err.message)
  end
end

-- Stops the cluster and checks its invariants. Open clusters are closed when the test ends.
function Cluster:close()
  close(self, false)
end

function Cluster:__close(err)
  close(self, err ~= nil)
end

-- Links -------------------------------------------------------------------------------------------

local function is_cut(c, from, to)
  return (c.isolated[from] or c.isolated[to] or c.cuts[from .. ">" .. to]) and true or false
end

local function update_link(c, from, to)
  disturb(c, "cluster_cut", from, to, is_cut(c, from, to))
end

local function check_link(c, from, to)
  if c:node(from) == c:node(to) then
    usage_error(("cannot link n%d to n%d: they are the same node"):format(from, to))
  end
end

local function set_cut(c, from, to, cut)
  check_link(c, from, to)
  c.cuts[from .. ">" .. to] = cut or nil
  update_link(c, from, to)
end

local function set_isolated(c, id, isolated)
  c.isolated[c:node(id).id] = isolated or nil
  for other = 1, c.hosts do
    if other ~= id then
      update_link(c, id, other)
      update_link(c, other, id)
    end
  end
end

function Cluster:cut(from, to)
  set_cut(self, from, to, true)
end

function Cluster:mend(from, to)
  set_cut(self, from, to, nil)
end

-- Disconnects a node from all others until connect() or heal().
function Cluster:isolate(id)
  set_isolated(self, id, true)
end

function Cluster:connect(id)
  set_isolated(self, id, nil)
end

function Cluster:is_isolated(id)
  return self.isolated[self:node(id).id] or false
end

function Cluster:is_connected(a, b)
  return a == b or not (is_cut(self, a, b) or is_cut(self, b, a))
end

-- A partition requires at least two groups.
local function check_groups(c, ...)
  local groups = { ... }
  for i = 1, math.max(2, select("#", ...)) do
    if type(groups[i]) ~= "table" then
      usage_error(
        ("partition(group, group, ...): expected a list of nodes such as {1, 2}, got %s"):format(
          tostring(groups[i])
        )
      )
    end
    for _, id in ipairs(groups[i]) do
      c:node(id)
    end
  end
  return groups
end

-- Blocks traffic between groups. A node listed in two groups can communicate with both.
function Cluster:partition(...)
  local together, all = {}, {}
  local groups = check_groups(self, ...)
  for _, group in ipairs(groups) do
    for _, from in ipairs(group) do
      all[#all + 1] = from
      for _, to in ipairs(group) do
        together[from .. ">" .. to] = true
      end
    end
  end
  for _, from in ipairs(all) do
    for _, to in ipairs(all) do
      if from ~= to then
        set_cut(self, from, to, not together[from .. ">" .. to] or nil)
      end
    end
  end
end

-- Restores all disconnected links and removes all delay and drop rules.
function Cluster:heal()
  self.isolated, self.cuts = {}, {}
  must("cluster_heal", self.number)
end

-- Calls fn for each matching link. A nil endpoint matches every node.
local function each_link(c, from, to, fn)
  if from and to then
    check_link(c, from, to)
  end
  if from then
    c:node(from)
  end
  if to then
    c:node(to)
  end
  for f = from or 1, from or c.hosts do
    for t = to or 1, to or c.hosts do
      if f ~= t then
        fn(f, t)
      end
    end
  end
end

function Cluster:delay(from, to, min_ms, max_ms, opts)
  opts = check.options("delay", opts) or {}
  check.ms("delay(from, to, min_ms, max_ms, opts)", "min_ms", min_ms)
  check.ms("delay(from, to, min_ms, max_ms, opts)", "max_ms", max_ms or min_ms)
  each_link(self, from, to, function(f, t)
    disturb(self, "cluster_delay", f, t, {
      min_ms = min_ms,
      max_ms = max_ms or min_ms,
      type = opts.type,
      probability = opts.probability,
    })
  end)
end

function Cluster:drop(from, to, p, opts)
  opts = check.options("drop", opts) or {}
  check.probability("drop(from, to, p, opts)", "p", p)
  each_link(self, from, to, function(f, t)
    disturb(self, "cluster_drop", f, t, { p = p, type = opts.type, count = opts.count })
  end)
end

function Cluster:skew(id, offset_ms, ppm)
  must("cluster_skew", self.number, self:node(id).id, offset_ms or 0, ppm or 0)
end

-- Steps the wall clock of one node, or of all nodes if id is nil.
function Cluster:set_wall(id, wall_ms)
  for _, node in ipairs(id and { self:node(id) } or self:nodes()) do
    must("cluster_set_wall", self.number, node.id, wall_ms)
  end
end

function Cluster:disk(id, kind, opts)
  disturb(self, "cluster_disk", self:node(id).id, kind, check.options("disk", opts) or {})
end

-- Mocks -------------------------------------------------------------------------------------------

-- Returns a mock's options for the driver, a handler ID if `behavior` is a function, and the option `faults`.
local function prepare_mock(c, method, behavior, opts, handle)
  local given, has_handler = {}, type(behavior) == "function"
  if has_handler then
    opts = check.options(method .. " with a function", opts)
  elseif opts ~= nil then
    usage_error(method .. ": a third argument is valid only after a function")
  else
    opts = check.options(method, behavior)
  end
  for name, value in pairs(opts or {}) do
    given[name] = value
  end
  given.faults = nil
  return given, has_handler and mocks.register(c, handle) or nil, opts and opts.faults
end

-- Returns the third argument of a program's function.
local function describe_process(c, number)
  local function fetch()
    return try("cluster_programs", c.number, number)[1]
  end
  local function read_stdin()
    local start_ms, run = core.now_ms(), fetch()
    while not run.stdin_closed do
      poll_delay(c, start_ms)
      run = fetch()
    end
    return run.stdin
  end
  return { env = fetch().env, read_stdin = read_stdin }
end

-- Defines a simulated program for mk.exec.
function Cluster:program(name, behavior, opts)
  local function handle(node, argv, number)
    local process = describe_process(self, number)
    local result = check.options("program result", (behavior(node, argv, process))) or {}
    if result.run_ms == math.huge then
      self.mocks[name].is_endless = true
    end
    try("cluster_program_result", self.number, number, {
      code = result.code,
      stdout = result.stdout,
      stderr = result.stderr,
      run_ms = result.run_ms ~= math.huge and (result.run_ms or 0) or nil,
    })
  end
  local given, handler, faults = prepare_mock(self, "program", behavior, opts, handle)
  if given.run_ms == math.huge then
    given.run_ms = nil
  end
  try("cluster_program", self.number, name, given, handler)
  local mock = mocks.declare(self, name, "program", faults)
  mock.is_endless = given.node and mock.is_endless or not (handler or given.run_ms)
end

-- Lets simulated programs run under an account, as enabling its runner does on a real host.
function Cluster:allow_user(name, opts)
  opts = check.options("allow_user", opts) or {}
  try("cluster_allow_user", self.number, name, opts.allowed ~= false, { node = opts.node })
end

-- Returns the simulated program runs in the order in which they started, optionally filtered by program name.
function Cluster:programs(name)
  return (try("cluster_programs", self.number, name and tostring(name) or nil))
end

-- Converts a list of alternating names and values into a table with lowercase names.
local function index_headers(list)
  local headers = {}
  for i = 1, #list, 2 do
    local name = list[i]:lower()
    headers[name] = headers[name] and headers[name] .. ", " .. list[i + 1] or list[i + 1]
  end
  return headers
end

-- Defines a mock HTTP server for a URL prefix.
function Cluster:http_server(url, behavior, opts)
  local count = 0
  local function handle(node, request, number)
    request.headers, request.path =
      index_headers(request.headers), request.url:match "^%a+://[^/]*([^?]*)"
    local response = check.options("http_server result", (behavior(node, request))) or {}
    local status = response.status
    count = count + 1
    if type(status) == "table" then
      status = status[math.min(count, #status)]
    end
    try(
      "cluster_http_response",
      self.number,
      number,
      { status = status, body = response.body, headers = response.headers }
    )
  end
  local given, handler, faults = prepare_mock(self, "http_server", behavior, opts, handle)
  if type(given.status) == "table" then
    given.status = core.array(given.status)
  end
  given.blocked_nodes = given.blocked_nodes and core.array(given.blocked_nodes)
  self.mock_names[url] = try("cluster_http_server", self.number, url, given, handler)
  mocks.declare(self, self.mock_names[url], "http", faults)
end

-- Returns the requests received by mock servers, optionally filtered by URL.
function Cluster:http_requests(url)
  local requests = {}
  for _, request in ipairs(try("cluster_http_requests", self.number)) do
    if not url or request.url == url then
      request.headers = index_headers(request.headers)
      requests[#requests + 1] = request
    end
  end
  return requests
end

Cluster.tcp_server, Cluster.udp_server = servers.tcp, servers.udp

function Cluster:model_hosts()
  return require("moonkeeper.test.hosts").attach(self)
end

-- Time --------------------------------------------------------------------------------------------

function Cluster:now_ms() -- luacheck: ignore self
  return core.now_ms()
end

function Cluster:run_for(ms) -- luacheck: ignore self
  core.sleep(check.ms("run_for(ms)", "ms", ms))
end

-- Polls until pred returns a true value and returns that value. pred can use the whole test API.
function Cluster:run_until(pred, timeout_ms, message)
  check.ms("run_until(pred, timeout_ms, message)", "timeout_ms", timeout_ms)
  timeout_ms = timeout_ms * self.timeout_scale
  local start_ms = core.now_ms()
  local end_ms = start_ms + timeout_ms
  repeat
    local value = pred()
    if value then
      return value
    end
    poll_delay(self, start_ms)
  until core.now_ms() > end_ms
  expect.raise(("timed out after %d ms"):format(timeout_ms), message)
end

local function check_among(c, method, opts)
  local among = opts and check.options(method, opts).among
  for _, id in ipairs(among or {}) do
    c:node(id)
  end
  return among
end

-- Returns the leader with the highest term, or nil. opts.among restricts the candidates.
function Cluster:leader(opts)
  local found = try("cluster_leader", self.number, check_among(self, "leader", opts), false)
  return found and self.members[found] or nil
end

local function describe(c)
  local lines = {}
  for id = 1, c.hosts do
    local s, err = core.request("node_control", c.number, id, "state", {})
    lines[#lines + 1] = s
        and ("  n%d %s in term %d, log up to %d, committed up to %d"):format(
          id,
          s.role,
          s.term,
          s.last_index,
          s.commit_index
        )
      or ("  n%d: %s"):format(id, err.message)
  end
  return table.concat(lines, "\n")
end

-- Returns true if all running members follow the leader and have started their apps. Real nodes start
-- at different speeds, and one that has not heard from the first leader can still replace it.
local function has_settled(c, leader)
  local term = leader:term()
  for id = 1, c.n do
    local status = c.members[id]:status()
    if status then
      if status.leader ~= tostring(leader) or status.term ~= term then
        return false
      end
      for _, app in ipairs(status.apps) do
        if app.state == "starting" then
          return false
        end
      end
    end
  end
  return true
end

-- Waits for a leader that has committed its no-op entry.
function Cluster:wait_leader(timeout_ms, opts)
  timeout_ms =
    check.ms("wait_leader(timeout_ms, opts)", "timeout_ms", timeout_ms or LEADER_TIMEOUT_MS)
  timeout_ms = timeout_ms * self.timeout_scale
  local among = check_among(self, "wait_leader", opts)
  local start_ms = core.now_ms()
  local end_ms = start_ms + timeout_ms
  local leader
  repeat
    leader = self.members[try("cluster_leader", self.number, among, true)]
    if leader and (not self.is_starting or has_settled(self, leader)) then
      break
    end
    poll_delay(self, start_ms)
  until core.now_ms() > end_ms
  self.is_starting = false
  if leader then
    return leader -- A main chunk may wait for the test, so settling is not required.
  end
  expect.raise(("no leader within %d ms\n%s"):format(timeout_ms, describe(self)))
end

-- Commands ----------------------------------------------------------------------------------------

-- Returns the leader or, if there is none, any running node.
local function pick_node(c)
  local leader = c:leader()
  if leader then
    return leader
  end
  for _, node in ipairs(c.members) do
    if node:alive() then
      return node
    end
  end
end

local function fail_no_node(timeout_ms)
  core.sleep(timeout_ms)
  return nil, core.error("not_leader", "no node is running")
end

function Cluster:propose(machine, cmd, args, opts)
  check.options("propose", opts)
  local node = pick_node(self)
  if not node then
    return fail_no_node(opts and opts.timeout_ms or PROPOSE_TIMEOUT_MS)
  end
  return node:propose(machine, cmd, args, opts)
end

function Cluster:query(machine, name, args, opts)
  check.options("query", opts)
  local node = pick_node(self)
  if not node then
    return fail_no_node(opts and opts.timeout_ms or PROPOSE_TIMEOUT_MS)
  end
  return node:query(machine, name, args, opts)
end

-- Appends an entry on the leader (or opts.node) and returns its index and term without waiting for
-- the commit.
function Cluster:submit(bytes, opts)
  check.options("submit", opts)
  if opts and opts.node then
    return self:node(opts.node):submit(bytes)
  end
  local start_ms = core.now_ms()
  local end_ms = start_ms + (opts and opts.timeout_ms or PROPOSE_TIMEOUT_MS)
  local index, err, term
  repeat
    local leader = self:leader()
    if leader then
      index, err, term = leader:submit(bytes)
      if index then
        return index, nil, term
      end
    end
    poll_delay(self, start_ms)
  until core.now_ms() > end_ms
  return nil, err or core.error("not_leader", "there is no leader")
end

-- Returns the number of running nodes that have applied an entry, and the payload that was submitted
-- for the entry.
function Cluster:committed(index)
  local count, bytes = 0, nil
  for _, node in ipairs(self.members) do
    local applied = core.request("node_control", self.number, node.id, "applied", { index })
    if applied ~= nil and applied ~= core.null then
      count = count + 1
      bytes = type(applied) == "string" and applied or bytes
    end
  end
  return count, nil, bytes
end

-- Members -----------------------------------------------------------------------------------------

-- Sends a membership change to the leader. Returns the new member list, or nil and an error.
local function change_members(c, method, opts, ...)
  local timeout_ms = opts and opts.timeout_ms or PROPOSE_TIMEOUT_MS
  local leader = c:leader()
  if not leader then
    return nil, core.error("not_leader", "there is no leader")
  end
  c.is_starting = false
  local params = core.array { ... }
  params[#params + 1] = timeout_ms
  local members, err = try("node_call", c.number, leader.id, method, params)
  if not members then
    return nil, err
  end
  for _, node in ipairs(c.members) do
    node.is_member, node.is_voter = false, false
  end
  for _, member in ipairs(members) do
    local node = c.members[tonumber(member.id:sub(2))]
    node.is_member, node.is_voter = true, member.voter
  end
  return members
end

-- Starts a spare node if necessary, adds it as a learner, and promotes it unless opts.voter is false.
function Cluster:add(id, opts)
  check.options("add", opts)
  local node = self:node(id)
  if not node:alive() then
    local started, err = self:start(id)
    if not started then
      return nil, err
    end
  end
  local status, err = node:status()
  if not status then
    return nil, err
  end
  local members
  members, err = change_members(self, "members_add", opts, tostring(node), status.addr)
  if not members or opts and opts.voter == false then
    return members, err
  end
  return change_members(self, "members_promote", opts, tostring(node))
end

function Cluster:remove(id, opts)
  return change_members(
    self,
    "members_remove",
    check.options("remove", opts),
    tostring(self:node(id))
  )
end

-- Transfers leadership to the given node or, by default, to the most up-to-date voter.
function Cluster:transfer(id, opts)
  check.options("transfer", opts)
  local leader = self:leader()
  if not leader then
    return nil, core.error("not_leader", "there is no leader")
  end
  return try(
    "node_call",
    self.number,
    leader.id,
    "transfer",
    { id and "n" .. self:node(id).id or core.null, opts and opts.timeout_ms or PROPOSE_TIMEOUT_MS }
  )
end

-- Inspection --------------------------------------------------------------------------------------

function Cluster:events(filter)
  filter = check.options("events", filter) or {}
  check.event("events", filter.name)
  if filter.node then
    self:node(filter.node)
  end
  return must("cluster_events", self.number, filter)
end

-- Returns the number and total size of the requests sent.
function Cluster:rpcs(filter)
  filter = check.options("rpcs", filter) or {}
  if filter.node then
    self:node(filter.node)
  end
  local sum = must("cluster_rpcs", self.number, filter)
  return sum.count, nil, sum.bytes
end

-- Fails the test if an invariant is violated.
function Cluster:check(rule)
  local _, err = try("cluster_check", self.number, rule)
  if err then
    expect.raise(err.message)
  end
end

Cluster.check_no_overlap, Cluster.check_token_order = invariants.no_overlap, invariants.token_order
Cluster.check_at_most_once, Cluster.check_at_least_once =
  invariants.at_most_once, invariants.at_least_once

function Cluster:trace(path)
  must("cluster_trace", self.number, path)
end

-- Node --------------------------------------------------------------------------------------------

function Node:__tostring()
  return "n" .. self.id
end

-- Sends a control request. Nil arguments are encoded as null because arrays cannot have holes.
local function control(node, method, ...)
  local params = core.array { ... }
  for i = 1, select("#", ...) do
    if params[i] == nil then
      params[i] = core.null
    end
  end
  return try("node_control", node.cluster.number, node.id, method, params)
end

-- Reads all fields atomically, unlike separate calls to the getters below.
function Node:state()
  return control(self, "state")
end

local function state_getter(field)
  return function(node)
    local current, err = node:state()
    if not current then
      return nil, err
    end
    return current[field]
  end
end

Node.role = state_getter "role"
Node.term = state_getter "term"
Node.commit_index = state_getter "commit_index"
Node.last_applied = state_getter "last_applied"
Node.last_index = state_getter "last_index"

function Node:alive()
  return try("node_process", self.cluster.number, self.id) ~= "down"
end

-- Unlike alive(), returns false while the node is paused.
function Node:is_running()
  return try("node_process", self.cluster.number, self.id) == "running"
end

-- Returns true during host_error, host_hang and dependency_down, optionally only for one mock.
function Node:is_broken(mock)
  if mock == nil then
    return next(self.broken) ~= nil
  end
  mock = self.cluster.mock_names[mock] or mock
  if not self.cluster.mocks[mock] then
    check.one_of("is_broken", "mock", tostring(mock), names.sorted_keys(self.cluster.mocks))
  end
  return self.broken[mock] or false
end

function Node:leader()
  local current, err = control(self, "state")
  return current and current.leader and self.cluster.members[current.leader] or nil, err
end

-- Returns { term, kind, bytes } for a log entry, or nil if it does not exist.
function Node:log(index)
  local entry, err = control(self, "log", index)
  return entry ~= core.null and entry or nil, err
end

function Node:vote()
  return control(self, "vote")
end

-- Returns the values of script metrics, keyed by series.
function Node:metrics()
  local lines, err = control(self, "metrics")
  if not lines then
    return nil, err
  end
  local values = {}
  for line in lines:gmatch "[^\n]+" do
    local name, value = line:match "^([^#].*) (%S+)$"
    if name then
      values[name] = tonumber(value)
    end
  end
  return values
end

function Node:campaign()
  return control(self, "campaign")
end

function Node:submit(bytes)
  local at, err = control(self, "submit", bytes)
  if not at then
    return nil, err
  end
  return at[1], nil, at[2]
end

function Node:reload(opts)
  return self.cluster:reload(self.id, opts)
end

-- Runs Lua source on the node and returns its results, preserving nil values and error objects.
function Node:eval(source, ...)
  local results, err = control(self, "eval", source, ...)
  if not results then
    return nil, err
  end
  local count = #results
  for i = 1, count do
    if results[i] == core.null then
      results[i] = nil
    end
  end
  local failure = results[2]
  if results[1] == nil and type(failure) == "table" and failure.code and failure.message then
    results[2] = core.error(failure.code, failure.message)
  end
  return table.unpack(results, 1, count)
end

-- The simulator compares paths as text, so it accepts only the one spelling that mk.fs does.
local function access_file(node, method, path, data)
  if type(path) ~= "string" or (path:gsub("^/?", "/") .. "/"):find "/%.?%.?/" then
    usage_error(
      method
        .. ": path must be a string without empty, '.' or '..' components, got "
        .. tostring(path)
    )
  end
  return try("node_file", node.cluster.number, node.id, path, data)
end

function Node:read_file(path)
  return access_file(self, "read_file", path)
end

function Node:write_file(path, data)
  if type(data) ~= "string" and data ~= false then
    usage_error(
      "write_file: data must be a string, or false to remove the file, got " .. type(data)
    )
  end
  local _, err = access_file(self, "write_file", path, data)
  if err then
    return nil, err
  end
  return true
end

function Node:status()
  return try("node_call", self.cluster.number, self.id, "status", core.array {})
end

function Node:call(app, command, ...)
  local reply, err = try(
    "node_call",
    self.cluster.number,
    self.id,
    "app_call",
    { "n" .. self.id, app, command, core.array { ... }, PROPOSE_TIMEOUT_MS }
  )
  if not reply then
    return nil, err
  end
  if reply.error then
    return nil, core.error("rejected", reply.error)
  end
  return reply.result
end

-- Sends an HTTP request to the node and returns { status, headers, body }.
function Node:http(method, path, body, opts)
  check.options("http", opts)
  local fields = core.array {}
  for name, value in pairs(opts and opts.headers or {}) do
    fields[#fields + 1] = name
    fields[#fields + 1] = tostring(value)
  end
  local reply, err = try(
    "node_http",
    self.cluster.number,
    self.id,
    method,
    path,
    body or "",
    fields,
    opts and opts.timeout_ms or HTTP_TIMEOUT_MS
  )
  if not reply then
    return nil, err
  end
  return { status = reply[1], headers = index_headers(reply[2]), body = reply[3] }
end

local function call(node, method, name, command, args, opts)
  if type(name) ~= "string" or type(command) ~= "string" then
    usage_error(("%s(machine, name, args, opts): machine and name must be strings"):format(method))
  end
  opts = check.options(method, opts) or {}
  local given = { timeout_ms = PROPOSE_TIMEOUT_MS }
  for key, value in pairs(opts) do
    given[key] = value
  end
  return try(
    "node_call",
    node.cluster.number,
    node.id,
    method,
    { name, command, args == nil and core.null or args, given }
  )
end

function Node:propose(machine, cmd, args, opts)
  return call(self, "propose", machine, cmd, args, opts)
end

function Node:query(machine, name, args, opts)
  return call(self, "query", machine, name, args, opts)
end

return Cluster
