-- The users of a test cluster. They are stored like the users created by `moonkeeper users add`.
local core = require "moonkeeper.core"
local cases = require "moonkeeper.test.cases"
local driver = require "moonkeeper.test.cluster.driver"
local expect = require "moonkeeper.test.expect"

local MACHINE = "mk.users"

local users = {}

-- A token is derived from the name, so that it is the same in every run.
local function make_token(name)
  return "mk_test_" .. name
end

local function check_arguments(name, permissions)
  if type(name) ~= "string" or type(permissions) ~= "table" or type(permissions[1]) ~= "string" then
    expect.usage_error 'add_user(name, permissions): expected a name and a list such as { "read a/" }'
  end
  for _, permission in ipairs(permissions) do
    core.check_permission(permission)
  end
end

--- Implements c:add_user. Returns when the running members know the user.
function users.add(c, name, permissions)
  check_arguments(name, permissions)
  local hash = require("moonkeeper.api.crypto").hash("sha256", make_token(name))
  local leader = c:wait_leader()
  -- The state machine must be loaded before it can take a command.
  driver.must("node_call", c.number, leader.id, "load", { driver.must "read_users_machine" })
  local _, err =
    leader:propose(MACHINE, "add", { name = name, hash = hash, permissions = permissions })
  if err then
    expect.raise(("cannot add the user %s: %s"):format(name, err))
  end
  c.users[name] = true
  -- A read returns once its node has applied the command. A node that is cut off learns of the user
  -- later.
  for _, node in ipairs(c.members) do
    if node.is_member and node:is_running() then
      node:query(MACHINE, "list", {})
    end
  end
end

--- Returns the token for the option `user` of node:http. The name false yields a token that no user
--- has, and skips the test unless it is simulated.
function users.find_token(c, name)
  if name == false then
    cases.requires "sim" -- The nodes of a real test cluster do not require tokens.
    return make_token ""
  end
  if not c.users[name] then
    expect.usage_error(
      ("http: unknown user %s; call c:add_user first, or pass false for an invalid token"):format(
        name
      )
    )
  end
  return make_token(name)
end

return users
