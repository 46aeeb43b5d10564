-- What the CLI says about the credentials that remain after the removal of a member or a user.
local fake_cli = require "lib.fake_cli"
local t = require "moonkeeper.test"

t.requires "sim"

local MEMBERS = {
  { id = "n1", key = "k1", peer = "", client = "" },
  { id = "open", key = "", peer = "", client = "", invited = { hosts = 1, left_ms = 1 } },
  { id = "expired", key = "", peer = "", client = "", invited = { hosts = 1, left_ms = 0 } },
}
local USERS = {
  { name = "ops", permissions = { "admin" } },
  { name = "web", permissions = { "observe" } },
}

local function new_cli()
  return fake_cli.new({
    members = MEMBERS,
    members_remove = {},
    load = true,
    ["mk.users list"] = { users = USERS },
    ["mk.users remove"] = {},
    ["mk.users update"] = {},
  }, {
    permissions = function()
      return { { name = "observe", argument = "" }, { name = "programs", argument = "" } }
    end,
  })
end

t.it("removing a member lists the users, but revoking an invitation does not", function()
  local cli = new_cli()
  cli:run("members remove n1 --no-handover --output=simple", "members remove open --output=simple")
  cli:expect [[
$ members remove n1 --no-handover --output=simple
> members_remove n1 5000
! Clients still trust the key of the removed n1, and are locked out when none of the nodes that they know
    remains. Once any new member has joined, update each token with moonkeeper users refresh, and each ca.pem
    with moonkeeper certificates. If the host was compromised, run moonkeeper users rotate NAME --grace 0 for
    each user now
Users: ops, web
$ members remove open --output=simple
> members_remove open 5000
]]
end)

t.it("removing or demoting an administrator lists the open invitations", function()
  local cli = new_cli()
  cli:run(
    "users remove ops",
    "users remove web",
    "users update ops --observe",
    "users update ops --programs"
  )
  cli:expect [[
$ users remove ops
> propose mk.users remove {name=ops} {id=ID timeout_ms=5000}
removed the user ops
! ops may hold an open invitation, which gives full control of the cluster. To revoke the invitations, run:
!   moonkeeper members remove open
$ users remove web
> propose mk.users remove {name=web} {id=ID timeout_ms=5000}
removed the user web
$ users update ops --observe
> load moonkeeper/machines/users.sm.lua {timeout_ms=5000}
> propose mk.users update {name=ops permissions={observe}} {id=ID timeout_ms=5000}
ops now has: observe (before: admin)
! ops may hold an open invitation, which gives full control of the cluster. To revoke the invitations, run:
!   moonkeeper members remove open
$ users update ops --programs
> load moonkeeper/machines/users.sm.lua {timeout_ms=5000}
> propose mk.users update {name=ops permissions={programs}} {id=ID timeout_ms=5000}
ops now has: programs (before: admin)
]]
end)
