-- Reads the list of users.
local cli = require "moonkeeper.cli"
local mk = require "moonkeeper"

local user_list = { MACHINE = "mk.users" }

--- Returns all users, or nil and an error. `level` is an optional read level.
function user_list.fetch(level)
  local users = mk.array {}
  local after
  repeat
    local page, err = cli.request_machine(
      "query",
      user_list.MACHINE,
      "list",
      { after = after },
      cli.read_options(level)
    )
    if err and err.code == "not_found" then
      break -- Without the state machine there are no users.
    elseif err then
      return nil, err
    end
    for _, user in ipairs(page.users) do
      users[#users + 1] = user
    end
    after = page.next
  until not after
  return users
end

return user_list
