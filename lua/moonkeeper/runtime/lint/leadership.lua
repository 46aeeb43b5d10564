-- The warnings about tests of the leadership that lose work: a test in the main chunk, which is not
-- repeated after an election, and a test in a commit hook, which passes each entry only once.
local calls = require "moonkeeper.runtime.lint.calls"
local core = require "moonkeeper.core"

local TESTED_ONCE = "the main chunk tests the leadership only once, so the work that depends on it "
  .. "does not follow later elections; use mk.while_leader"
local GUARDED_HOOK = "this commit hook acts only on the leader, so a new leader skips the entries "
  .. "that the previous one has not handled; use mk.kv.subscribe"

-- The functions that start work or have an effect outside the script. Reading and logging are no
-- actions, because a script loses nothing by skipping them.
local ACTIONS = {}
for path in
  ([[
  on while_leader singleton timer.after timer.every task.spawn task.spawn_daemon
  kv.set kv.create kv.delete kv.delete_range kv.txn kv.watch kv.follow kv.subscribe
  raft.propose Machine:propose Queue:define Queue:submit lock.acquire lock.with
  exec.run exec.spawn Process:write fs.write fs.append fs.remove cluster.call cluster.handle
  http.request http.get http.post http.route net.connect Socket:send Udp:send
]]):gmatch "%S+"
do
  ACTIONS["mk." .. path] = true
end

local leadership = {}

-- Returns the functions of the file that a call runs or receives.
local function list_functions(call)
  local found = {}
  if call.callee.returns then
    table.insert(found, call.callee)
  end
  for _, argument in ipairs(call.arguments) do
    if argument.returns then
      table.insert(found, argument)
    end
  end
  return found
end

-- Returns true if a call in `fn` is an action itself. What another module does is unknown, but a
-- call whose result the caller does not use can only be made for its effect.
local function is_action(call, fn)
  local callee = call.arguments[call.runner.position] or call.callee
  if ACTIONS[call.path] or ACTIONS[callee.path] then
    return true
  end
  local is_foreign = callee.is_foreign or callee.builtin == "require"
  return is_foreign and (call.is_discarded or (fn and calls.is_returned(fn, call)))
end

-- Calls visit(call, fn) for each call in `functions`, and in the functions that those calls run or
-- receive. If `visit` returns false, the search does not continue through that call.
local function search(functions, visit)
  local is_visited = {}
  for _, fn in ipairs(functions) do -- The list grows during the loop.
    core.reset_budget()
    for _, call in ipairs(not is_visited[fn] and fn.calls or {}) do
      if visit(call, fn) ~= false then
        local inner = list_functions(call)
        table.move(inner, 1, #inner, #functions + 1, functions)
      end
    end
    is_visited[fn] = true
  end
end

local function leads_to_action(call, fn)
  local acts = is_action(call, fn)
  search(list_functions(call), function(inner, inner_fn)
    acts = acts or is_action(inner, inner_fn)
    return not acts
  end)
  return acts
end

-- The main chunk ----------------------------------------------------------------------------------

-- Returns the set of loops that can wait. Such a loop repeats its test as time passes.
local function find_waiting_loops(all)
  local is_waiting = {}
  for _, call in ipairs(all) do
    local loop = call.is_in_chunk and call.loop and calls.can_wait(call) and call.loop
    while loop do
      is_waiting[loop] = true
      loop = loop.outer
    end
  end
  return is_waiting
end

local function is_in_any_loop(call, loops)
  local loop = call.loop
  while loop and not loops[loop] do
    loop = loop.outer
  end
  return loop ~= nil
end

-- Returns true if a call is made for only one answer of a test in the main chunk.
local function depends_on_main_chunk(call)
  return call.role and call.role_test and call.role_test.is_in_chunk
end

-- Returns the set of functions that hooks and timers call regardless of the main chunk's tests. The
-- main chunk may call one of them early, because a later call makes up for a wrong answer.
local function find_recurring_functions(all)
  local callbacks, is_recurring = {}, {}
  for _, call in ipairs(all) do
    local recurs = call.path == "mk.on" or call.path == "mk.timer.every"
    local callback = recurs and call.arguments[2]
    if callback then
      table.insert(callbacks, callback)
      is_recurring[callback] = true
    end
  end
  search(callbacks, function(call)
    if depends_on_main_chunk(call) then
      return false
    end
    is_recurring[call.callee] = true
  end)
  return is_recurring
end

local function check_main_chunk(all, warn)
  local waiting_loops, is_recurring = find_waiting_loops(all), find_recurring_functions(all)
  for _, call in ipairs(all) do
    local is_decided_once = depends_on_main_chunk(call)
      and not is_in_any_loop(call.role_test, waiting_loops)
      and not (call.callee.returns and is_recurring[call.callee])
    if is_decided_once and leads_to_action(call) then
      warn(call.role_test.at, TESTED_ONCE)
    end
  end
end

-- Commit hooks ------------------------------------------------------------------------------------

-- Warns if a hook has actions, and tests for the leadership before each of them.
local function check_commit_hook(hook, warn)
  local test, acts_on_followers
  search({ hook }, function(call, fn)
    if call.role == "leader" and call.role_test then
      test = test or (leads_to_action(call, fn) and call.role_test)
      return false
    end
    -- If a call receives a function of the file, the actions of that function decide.
    acts_on_followers = acts_on_followers or (is_action(call, fn) and not list_functions(call)[1])
  end)
  -- A test in the main chunk has its own warning.
  if test and not test.is_in_chunk and not acts_on_followers then
    warn(test.at, GUARDED_HOOK)
  end
end

--- Calls warn(at, message) for each test of the leadership that loses work.
---@param all lint.Call[] All calls of the file.
function leadership.check(all, warn)
  check_main_chunk(all, warn)
  for _, call in ipairs(all) do
    local event, hook = call.arguments[1], call.arguments[2]
    if call.path == "mk.on" and hook and event.string == "commit" then
      check_commit_hook(hook, warn)
    end
  end
end

return leadership
