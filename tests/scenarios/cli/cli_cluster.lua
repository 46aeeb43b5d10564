-- Output of the subcommands that inspect and administer a cluster.
local fake_cli = require "lib.fake_cli"
local t = require "moonkeeper.test"

t.requires "sim"

local failure, sequence, status = fake_cli.failure, fake_cli.sequence, fake_cli.status

local function problem(code, severity)
  local impact = severity == "warning" and "none" or "work"
  return { code = code, severity = severity, impact = impact, cause = code, remedy = "fix" }
end

local function member(id, fields)
  local record = { id = id, peer = id .. ":1", client = id .. ":2", key = "", voter = true }
  for name, value in pairs(fields or {}) do
    record[name] = value
  end
  return record
end

local SUBSCRIPTION = {
  name = "s",
  prefix = "a/",
  app = "app",
  lag = 3,
  lag_ms = 1500,
  bytes = 10,
  max_bytes = 99,
  on_full = "drop",
  dropped = 1,
  has_gap = true,
}

t.describe("status", function()
  t.it("shows nodes, subscriptions, leader-only work and singletons", function()
    local function app(...)
      return { { app = "app", kind = "local", hash = "h", singletons = { ... } } }
    end
    local function hook(name, event, state, work_state)
      return { name = name, app = "app", event = event, state = state, work_state = work_state }
    end
    local cli = fake_cli.new {
      status = status("n2", {
        uptime_ms = 61000,
        apps = app(
          { name = "web", state = "running", holder = "n2", token = 8 },
          { name = "old", state = "standby", holder = "n2", token = 3 },
          { name = "away", state = "standby", holder = "n4", token = 4 }
        ),
      }),
      ["status n1"] = status("n1", {
        subscriptions = { SUBSCRIPTION },
        peers = { { id = "n2", lag = 0, rtt_us = 250 }, { id = "n3", lag = 1001 } },
        apps = app(
          { name = "web", state = "unhealthy", holder = "n3", token = 5 },
          { name = "free", state = "backoff" }
        ),
      }),
      ["status n3"] = status("n3", {
        role = "candidate",
        uptime_ms = 3720000,
        apps = app({ name = "web", state = "standby", holder = "n3", token = 5 }),
      }),
      ["hooks n1"] = {
        hook("b", "while_leader", "on", "returned"),
        hook("a", "while_leader", "on", "running"),
        hook("c", "while_leader", "off", "stopped"),
        hook("off", "while_leader", "off", "waiting"),
        hook("other", "commit", "on"),
      },
    }
    cli:run("status", "status --output=simple")
    cli:expect [[
$ status
NODE|ROLE|>TERM|>COMMIT|>LAG|>ROUND TRIP|>LEASE|>UP|CLIENT ADDRESS
n1|leader<good>|2|9|-<dim>|-<dim>|700 ms|1.5 s|n1
n2|follower<plain>|2|9|0<plain>|0.25 ms|-<dim>|1 m 01 s|n2
n3|candidate<warn>|2|9|1001<warn>|-<dim>|-<dim>|1 h 02 m|n3

SUBSCRIPTION|PREFIX|APP|>LAG|>AGE|>BYTES|>LIMIT|ON FULL|>DROPPED
s|"a/"|app|3|1.5 s|10|99|drop|1<warn>

LEADER-ONLY WORK|APP|NODE|STATE
a|app|n1|running<good>
b|app|n1|returned<warn>
c|app|n1|stopped<bad>

SINGLETON|HOLDER|>TOKEN|OTHER CANDIDATES
away|n4 (unconfirmed)<bad>|4|n2 (standby)
free|none<bad>|-<dim>|n1 (backoff)
old|n2 (not running)<bad>|3|
web|n2|8|n1 (unhealthy), n3 (standby)

cluster c: 3 of 3 nodes reachable, quorum is 2
$ status --output=simple
n1 leader
n2 follower
n3 candidate
]]
  end)

  t.it("asks the contacted node for the members that it cannot reach itself", function()
    local cli = fake_cli.new {
      status = status "n2",
      ["status n3"] = status "n2", -- From here, the address of n3 leads to n2.
      ["status n1 via endpoint"] = status "n1",
      ["status n3 via endpoint"] = status("n3", { role = "learner" }),
      ["hooks n1 via endpoint"] = {
        { name = "a", app = "app", event = "while_leader", state = "on", work_state = "running" },
      },
    }
    cli:run "status"
    cli:expect [[
$ status
NODE|ROLE|>TERM|>COMMIT|>LAG|>ROUND TRIP|>LEASE|>UP|CLIENT ADDRESS
n1|leader<good>|2|9|-<dim>|-<dim>|700 ms|1.5 s|n1
n2|follower<plain>|2|9|-<dim>|-<dim>|-<dim>|1.5 s|n2
n3|learner<plain>|2|9|-<dim>|-<dim>|-<dim>|1.5 s|n3

LEADER-ONLY WORK|APP|NODE|STATE
a|app|n1|running<good>

cluster c: 3 of 3 nodes reachable, quorum is 2
n1, n3: unreachable from here, but reached through n2
]]
  end)

  t.it("reports unreachable nodes and problems in its exit code", function()
    local cli = fake_cli.new { status = status "n1", ["status n2"] = status "n2" }
    cli:run "status"
    cli.replies["status n3"] = status("n3", { problems = { problem("slow", "warning") } })
    cli:run "status --output=simple"
    cli.replies["status n2"].problems = { problem("slow", "warning"), problem("broken", "error") }
    cli:run "status"
    cli.replies = {
      status = status(
        "n2",
        { members = { { id = "n2", client = "" }, { id = "n3", client = "" } } }
      ),
    }
    cli:run("status", "status --output=simple")
    cli.replies = {
      status = {
        id = "n4",
        cluster = "c",
        role = "learner",
        members = {},
        problems = {},
        apps = {},
      },
    }
    cli:run "status --output=json"
    cli.replies = {}
    cli:run "status"
    cli:expect [[
$ status
NODE|ROLE|>TERM|>COMMIT|>LAG|>ROUND TRIP|>LEASE|>UP|CLIENT ADDRESS
n1|leader<good>|2|9|-<dim>|-<dim>|700 ms|1.5 s|n1
n2|follower<plain>|2|9|-<dim>|-<dim>|-<dim>|1.5 s|n2
n3|unreachable<bad>|-<dim>|-<dim>|-<dim>|-<dim>|-<dim>|-<dim>|n3

cluster c: 2 of 3 nodes reachable, quorum is 2
exit 9
$ status --output=simple
n1 leader
n2 follower
n3 follower
$ status
NODE|ROLE|>TERM|>COMMIT|>LAG|>ROUND TRIP|>LEASE|>UP|CLIENT ADDRESS
n1|leader<good>|2|9|-<dim>|-<dim>|700 ms|1.5 s|n1
n2|follower<plain>|2|9|-<dim>|-<dim>|-<dim>|1.5 s|n2
n3|follower<plain>|2|9|-<dim>|-<dim>|-<dim>|1.5 s|n3

cluster c: 3 of 3 nodes reachable, quorum is 2
n2, n3: slow
  warning (slow): fix
n2: broken
  error (broken): fix
exit 1
$ status
NODE|ROLE|>TERM|>COMMIT|>LAG|>ROUND TRIP|>LEASE|>UP|CLIENT ADDRESS
n2|follower<plain>|2|9|-<dim>|-<dim>|-<dim>|1.5 s|
n3|unreachable<bad>|-<dim>|-<dim>|-<dim>|-<dim>|-<dim>|-<dim>|unknown<dim>

cluster c: 1 of 2 nodes reachable, quorum is 2; there is no leader
exit 3
$ status --output=simple
n2 follower
n3 unreachable
exit 3
$ status --output=json
print: {cluster=c leader=null leader_work={} nodes={{apps={} cluster=c id=n4 members={} problems={}
    role=learner}} operator_states={} task_kinds={}}
exit 3
$ status
error (unreachable): no reply to status
exit 1
]]
  end)

  t.it(
    "waits for the result of an election, and prefers the leader with the highest term",
    function()
      local cli = fake_cli.new {
        status = status "n1",
        ["status n2"] = status("n2", { role = "leader", term = 3 }),
        ["hooks n2"] = {},
        ["status n3"] = sequence(
          status("n3", { problems = { problem("no_leader", "critical") } }),
          status "n3"
        ),
      }
      cli:run "status"
      t.eq(cli.sleeps, 1)
      cli:expect [[
$ status
NODE|ROLE|>TERM|>COMMIT|>LAG|>ROUND TRIP|>LEASE|>UP|CLIENT ADDRESS
n1|leader<good>|2|9|-<dim>|-<dim>|-<dim>|1.5 s|n1
n2|leader<good>|3|9|-<dim>|-<dim>|700 ms|1.5 s|n2
n3|follower<plain>|2|9|-<dim>|-<dim>|-<dim>|1.5 s|n3

cluster c: 3 of 3 nodes reachable, quorum is 2
]]
    end
  )

  t.it("waits for the first results of health checks, and names those that are missing", function()
    local function with_pending(count, ...)
      local pending = { count = count, names = { ... } }
      local app =
        { app = "a", kind = "local", hash = "h", singletons = {}, pending_checks = pending }
      return status("n1", { apps = { app }, members = { member "n1" } })
    end
    local cli = fake_cli.new { status = sequence(with_pending(1, "singleton x"), with_pending(0)) }
    cli:run "status"
    cli.replies.status = with_pending(3, "singleton x", "the monitor at a.lua:1")
    cli:run "status"
    cli:expect [[
$ status
NODE|ROLE|>TERM|>COMMIT|>LAG|>ROUND TRIP|>LEASE|>UP|CLIENT ADDRESS
n1|leader<good>|2|9|-<dim>|-<dim>|700 ms|1.5 s|n1:2

cluster c: 1 of 1 nodes reachable, quorum is 2
$ status
NODE|ROLE|>TERM|>COMMIT|>LAG|>ROUND TRIP|>LEASE|>UP|CLIENT ADDRESS
n1|leader<good>|2|9|-<dim>|-<dim>|700 ms|1.5 s|n1:2

cluster c: 1 of 1 nodes reachable, quorum is 2
! problems may be missing: app "a" on n1 has no result yet for singleton x, the monitor at a.lua:1 and 1 more
]]
  end)

  t.it("does not blame a rollout for an app that a starting node lacks", function()
    local apps = { { app = "a", kind = "deployed", hash = "h", version = 1, singletons = {} } }
    local cli = fake_cli.new {
      status = status("n1", { apps = apps }),
      ["status n2"] = status(
        "n2",
        { is_starting_apps = true, problems = { problem("catching_up", "critical") } }
      ),
      ["status n3"] = status("n3", { apps = apps }),
    }
    cli:run "status"
    cli:expect [[
$ status
NODE|ROLE|>TERM|>COMMIT|>LAG|>ROUND TRIP|>LEASE|>UP|CLIENT ADDRESS
n1|leader<good>|2|9|-<dim>|-<dim>|700 ms|1.5 s|n1
n2|follower<plain>|2|9|-<dim>|-<dim>|-<dim>|1.5 s|n2
n3|follower<plain>|2|9|-<dim>|-<dim>|-<dim>|1.5 s|n3

cluster c: 3 of 3 nodes reachable, quorum is 2
n2: catching_up
  critical (catching_up): fix
app "a" differs between nodes: version 1 (h) on n1, n3; missing on n2
  hint: n2 is starting, and loads the app when it has caught up with a leader
exit 1
]]
  end)

  t.it("reports apps that differ between nodes or fail on anonymous requests", function()
    local function app(name, kind, hash, errors)
      return {
        app = name,
        kind = kind,
        hash = hash,
        version = 1,
        singletons = {},
        anonymous_errors = errors,
      }
    end
    local cli = fake_cli.new {
      status = status("n1", {
        apps = {
          app("a", "deployed", "h1", 1),
          app("b", "local", "h2", 1),
          app("eval", "eval"),
        },
      }),
      ["status n2"] = status("n2", { apps = { app("b", "local", "h3", 2) } }),
      ["status n3"] = status("n3", { apps = { app("b", "local", "h2") }, deployed_apps = false }),
    }
    cli:run "status"
    cli:expect [[
$ status
NODE|ROLE|>TERM|>COMMIT|>LAG|>ROUND TRIP|>LEASE|>UP|CLIENT ADDRESS
n1|leader<good>|2|9|-<dim>|-<dim>|700 ms|1.5 s|n1
n2|follower<plain>|2|9|-<dim>|-<dim>|-<dim>|1.5 s|n2
n3|follower<plain>|2|9|-<dim>|-<dim>|-<dim>|1.5 s|n3

cluster c: 3 of 3 nodes reachable, quorum is 2
app "a" differs between nodes: version 1 (h1) on n1; missing on n2
  hint: This is expected during a rollout. To follow it, run moonkeeper apps list
app "b" differs between nodes: local (h2) on n1, n3; local (h3) on n2
  hint: To run the same app on every node, use moonkeeper apps deploy instead of node.lua
note: app "a" has failed on 1 unauthenticated request
  hint: To see the errors, run moonkeeper apps logs a
note: app "b" has failed on 3 unauthenticated requests
  hint: To see the errors, run moonkeeper apps logs b
]]
  end)
end)

t.it("members lists and changes the membership", function()
  local members = {
    member "n1",
    member("n2", { client = "" }),
    member("n3", { voter = false }),
    member(
      "open",
      { voter = false, peer = "", client = "", invited = { hosts = 2, left_ms = 180000 } }
    ),
    member("n5", { voter = false, invited = { hosts = 0 } }),
  }
  local one = { members[1] }
  local cli = fake_cli.new({
    members = members,
    members_add = one,
    members_update = one,
    members_promote = one,
    members_remove = sequence(
      one,
      { members[1], members[2], members[3] },
      { members[1], members[2], members[5] },
      failure "outcome_unknown",
      failure "not_found"
    ),
    members_replace = sequence(members, { member("n1", { key = "k" }), members[4] }),
  }, {
    address_error = function(text)
      return text == "bad" and "invalid address" or nil
    end,
    update_member_offline = function()
      return 7
    end,
    new_join_secret = function()
      return "secret", "hash"
    end,
  })
  cli:run(
    "members",
    "members add n4 host:1",
    "members add n4 bad",
    "members update n4 host:1",
    "members update n4 host:1 --offline",
    "members promote n4",
    "members promote",
    "members list --offline",
    "members drop"
  )
  for _ = 1, 5 do
    cli:run "members remove n4 --output=simple"
  end
  cli:run("members replace n5", "members replace open")
  cli:expect [[
$ members
ID|PEER ADDRESS|CLIENT ADDRESS|VOTES
n1|n1:1|n1:2|yes
n2|n2:1|unknown<dim>|yes
n3|n3:1|n3:2|learner
open|-<dim>|-<dim>|token for 2 hosts, 3 minutes<warn>
n5|n5:1|n5:2|invited<warn>
$ members add n4 host:1
> members_add n4 host:1 5000
ID|PEER ADDRESS|CLIENT ADDRESS|VOTES
n1|n1:1|n1:2|yes
$ members add n4 bad
usage: members add: invalid address
exit 2
$ members update n4 host:1
> members_update n4 host:1 5000
ID|PEER ADDRESS|CLIENT ADDRESS|VOTES
n1|n1:1|n1:2|yes
$ members update n4 host:1 --offline
exit 7
$ members promote n4
> members_promote n4 5000
ID|PEER ADDRESS|CLIENT ADDRESS|VOTES
n1|n1:1|n1:2|yes
$ members promote
usage: members promote takes ID
exit 2
$ members list --offline
usage: --offline applies only to members update
exit 2
$ members drop
usage: unknown members subcommand "drop"; expected list, add, update, promote, remove or replace
exit 2
$ members remove n4 --output=simple
> members_remove n4 5000
n1
$ members remove n4 --output=simple
> members_remove n4 5000
n1
n2
n3
! Only two voters remain, so the cluster cannot tolerate a failure. Check with moonkeeper members that a
    learner is promoted.
$ members remove n4 --output=simple
> members_remove n4 5000
n1
n2
n5
! Only two voters remain, so the cluster cannot tolerate a failure. To add a third, run moonkeeper invite
$ members remove n4 --output=simple
> members_remove n4 5000
error (outcome_unknown): outcome_unknown
!   If the request went to n4 itself, it may have been removed and exited before replying. Check the member
    list on another node.
exit 5
$ members remove n4 --output=simple
> members_remove n4 5000
! nothing was removed: not_found
n1
n2
n3
open
n5
$ members replace n5
> members_replace n5 hash nil 5000
! The old n5 has been permanently removed. To replace it, start a node with the same address and a new data
    directory, and set `id` and `cluster` in its configuration.
$ members replace open
> members_replace open hash nil 5000
moonkeeper join secret@n1:2#k
! The old open has been permanently removed. Within 24 hours, run this command on the replacement host and
    start its node.
! Clients still trust the key of the removed open, and are locked out when none of the nodes that they know
    remains. Once any new member has joined, update each token with moonkeeper users refresh, and each ca.pem
    with moonkeeper certificates. If the host was compromised, run moonkeeper users rotate NAME --grace 0 for
    each user now
]]
end)

t.it("invite creates a join token", function()
  local cli = fake_cli.new({ members = { member "n1" }, members_invite = true }, {
    new_join_secret = function()
      return "secret", "abc"
    end,
  })
  cli:run(
    "invite",
    "invite --hosts=3 --for=90m",
    "invite --hosts=65",
    "invite --for=30s",
    "invite --for=x"
  )
  cli:expect [[
$ invite
> barrier 5000
> members_invite invited-616263 abc 1 1440 5000
moonkeeper join secret@n1:2
! Run this command on the new host, then start its node. The token is valid for 1 host and expires in 24
    hours. To revoke it, run moonkeeper members remove invited-616263
$ invite --hosts=3 --for=90m
> barrier 5000
> members_invite invited-616263 abc 3 90 5000
moonkeeper join secret@n1:2
! Run this command on the new host, then start its node. The token is valid for 3 hosts and expires in 1 hour
    30 minutes. To revoke it, run moonkeeper members remove invited-616263
$ invite --hosts=65
usage: invalid --hosts "65": must be between 1 and 64
exit 2
$ invite --for=30s
usage: invalid --for "30s": must be a duration of at least 1m, such as 90m or 24h
exit 2
$ invite --for=x
usage: invalid --for "x": must be a duration
exit 2
]]
end)

t.it("users adds, rotates and lists users", function()
  local function user(name)
    return { name = name, added_ms = fake_cli.NOW_MS - 36000000, permissions = { "a", "b" } }
  end
  local cli = fake_cli.new({
    members = { member("n1", { key = "k1" }), member("n2", { key = "k2" }) },
    load = true,
    ["mk.users add"] = sequence({}, failure "exists", failure "denied"),
    ["mk.users rotate"] = {},
    ["mk.users remove"] = {},
    ["mk.users list"] = sequence(
      { users = { user "ann" } },
      failure "timeout", -- This does not prevent the removal.
      failure "not_found",
      failure "denied",
      { users = { user "ann" }, next = "ann" },
      { users = { user "bob" } }
    ),
  }, {
    permissions = function()
      return { { name = "admin", argument = "" }, { name = "read", argument = "KEY" } }
    end,
    new_user_secret = function()
      return "secret", "hash", "key"
    end,
    own_secret = function()
      return nil
    end,
  })
  t.eq(
    require("moonkeeper.cli.users")[1].flags,
    { { "admin", false, is_repeatable = true }, { "read", "KEY", is_repeatable = true } }
  )
  cli:run(
    "users add ann --admin --read=a/",
    "users add ann --admin",
    "users add ann --admin",
    "users add ann"
  )
  cli:run(
    "users rotate ann",
    "users rotate ann --grace=0",
    "users rotate ann --output=json",
    "users rotate ann --output=simple",
    "users rotate ann --grace=x",
    "users remove ann",
    "users refresh"
  )
  cli:run("users list", "users list", "users list --output=simple")
  cli.core.own_secret = function()
    return "own"
  end
  cli:run "users refresh"
  cli:expect [[
$ users add ann --admin --read=a/
> load moonkeeper/machines/users.sm.lua {timeout_ms=5000}
> propose mk.users add {hash=hash login_key=key name=ann permissions={admin read a/}} {id=ID timeout_ms=5000}
secret@n1:2,n2:2#k1,k2
! The token for ann is shown only once and is not stored. Save it in a file for --token-file
or in MOONKEEPER_TOKEN; command-line arguments are visible to other users.
$ users add ann --admin
> load moonkeeper/machines/users.sm.lua {timeout_ms=5000}
> propose mk.users add {hash=hash login_key=key name=ann permissions={admin}} {id=ID timeout_ms=5000}
error (exists): user ann already exists with other permissions: a, b
  hint: To change them, run moonkeeper users update. For a new token, run moonkeeper users rotate
exit 1
$ users add ann --admin
> load moonkeeper/machines/users.sm.lua {timeout_ms=5000}
> propose mk.users add {hash=hash login_key=key name=ann permissions={admin}} {id=ID timeout_ms=5000}
error (denied): denied
exit 1
$ users add ann
usage: no permissions given for ann; see moonkeeper users add --help
exit 2
$ users rotate ann
> propose mk.users rotate {grace_ms=3600000 hash=hash login_key=key name=ann} {id=ID timeout_ms=5000}
secret@n1:2,n2:2#k1,k2
! The token for ann is shown only once and is not stored. Save it in a file for --token-file
or in MOONKEEPER_TOKEN; command-line arguments are visible to other users.
! The old token stays valid for 1h.
$ users rotate ann --grace=0
> propose mk.users rotate {grace_ms=0 hash=hash login_key=key name=ann} {id=ID timeout_ms=5000}
secret@n1:2,n2:2#k1,k2
! The token for ann is shown only once and is not stored. Save it in a file for --token-file
or in MOONKEEPER_TOKEN; command-line arguments are visible to other users.
$ users rotate ann --output=json
> propose mk.users rotate {grace_ms=3600000 hash=hash login_key=key name=ann} {id=ID timeout_ms=5000}
print: {changed=true name=ann token=secret@n1:2,n2:2#k1,k2}
$ users rotate ann --output=simple
> propose mk.users rotate {grace_ms=3600000 hash=hash login_key=key name=ann} {id=ID timeout_ms=5000}
secret@n1:2,n2:2#k1,k2
$ users rotate ann --grace=x
usage: invalid --grace "x": must be a duration
exit 2
$ users remove ann
> propose mk.users remove {name=ann} {id=ID timeout_ms=5000}
removed the user ann
$ users refresh
umask 077; moonkeeper users refresh --endpoints n1:2,n2:2 --keys k1,k2 --token-file token > token.new && mv
    token.new token
$ users list
USER|SINCE|PERMISSIONS
$ users list
error (denied): denied
exit 1
$ users list --output=simple
ann
bob
$ users refresh
own@n1:2,n2:2#k1,k2
]]
end)

t.it("hooks lists hooks or explains why there are none", function()
  local function hook(event, state, errors)
    return {
      app = "app",
      event = event,
      name = "h",
      state = state,
      calls = 2,
      errors = errors,
      lag = 0,
      p99_us = 1500,
      dropped = 0,
    }
  end
  local alone = { { id = "n1", client = "n1" } }
  local cli = fake_cli.new {
    hooks = {},
    ["hooks n1"] = { hook("commit", "on", 0), hook("while_leader", "off", 1) },
    status = status("n1", { members = alone, problems = { problem("slow", "warning") } }),
  }
  cli.core.color = true
  cli:run "apps hooks"
  cli.replies["hooks n1"] = {}
  cli.replies.status = status("n1", { members = alone, apps = { {} } })
  cli:run("apps hooks", "apps hooks --output=json")
  cli.replies.status = status("n1", { members = alone })
  cli:run "apps hooks"
  alone[2] = { id = "n2", client = "n2" }
  cli.replies["status n2"], cli.replies["hooks n2"] = status "n2", sequence({}, failure "timeout")
  cli:run("apps hooks", "apps hooks")
  cli:expect [[
$ apps hooks
NODE|APP|EVENT|HOOK|STATE|>CALLS|>ERRORS|>LAG|>P99 MS|>DROPPED
n1|app|commit|h|on<good>|2|0<plain>|0|1.5|0
n1|app|while_leader|h|off<bad>|2|1<warn>|0|-|0
^[33mn1: slow^[0m
  warning (slow): fix
$ apps hooks
The scripts have no hooks. A script adds one with mk.on:
    local mk = require "moonkeeper"
    mk.on("leader_elected", function(ev) mk.log.info(ev.leader_id) end)
$ apps hooks --output=json
print: {}
$ apps hooks
n1 runs no apps. Deploy one to all nodes:
    moonkeeper apps deploy demo demo.lua
or try one in a local cluster: moonkeeper dev demo.lua
$ apps hooks
n1, n2 run no apps. Deploy one to all nodes:
    moonkeeper apps deploy demo demo.lua
or try one in a local cluster: moonkeeper dev demo.lua
$ apps hooks
error (unreachable): n2: timeout
exit 1
]]
end)

t.it("reload stops at the first node that fails", function()
  local cli = fake_cli.new {
    members = { member "n1", member "n2", member "n3" },
    status = status "n1",
    app_reloads = sequence(
      { reloads = 7 },
      { apps = {} },
      { reloads = 7 },
      { apps = {} },
      { reloads = 7 },
      { apps = { { app = "d", outcome = "unchanged" } } },
      { reloads = 0 },
      { apps = {} }
    ),
    reload = sequence(
      { apps = {}, restart = { "peer", "http" } },
      { apps = {}, restart = {} },
      { apps = { { app = "a", outcome = "reloaded", generation = 2 } }, restart = {} },
      {
        apps = {
          { app = "a", outcome = "failed", generation = 1, error = "broken" },
          { app = "b", outcome = "failed", error = "missing" },
        },
        restart = {},
      }
    ),
  }
  cli:run("apps reload --force", "apps reload --output=json", "apps reload --all")
  cli:expect [[
$ apps reload --force
> timeout 30000
> app_reloads
> reload true
> app_reloads 7 5000
n1 runs no apps
Changed settings that require a restart: peer, http
$ apps reload --output=json
> timeout 30000
> app_reloads
> reload false
> app_reloads 7 5000
print: {apps={} changed=false node=n1 restart={}}
$ apps reload --all
> timeout 30000
> app_reloads
> reload false
> app_reloads 7 5000
NODE|APP|OUTCOME|>GENERATION
n1|a|reloaded<good>|2
n1|d|unchanged<good>|-
> app_reloads
> reload false
> app_reloads 0 5000
NODE|APP|OUTCOME|>GENERATION
n2|a|failed<bad>|1
n2|b|failed<bad>|-
error (invalid): app "a": broken; generation 1 is still running
error (invalid): app "b" is not running: missing
! n3 was not reloaded, because n2 failed.
exit 1
]]
end)

t.it("snapshot, quota, transfer and subscriptions print their results", function()
  local snapshot = { index = 7, term = 2, bytes = 99, age_ms = 1500, first_index = 3 }
  local cli = fake_cli.new {
    snapshot = snapshot,
    snapshot_resync = true,
    transfer = "n2",
    barrier = 9,
    status = {
      id = "n1",
      snapshot = snapshot,
      last_index = 9,
      subscriptions = { SUBSCRIPTION },
      state = { quota = { used_bytes = 1 << 20, limit_bytes = 4 << 20 } },
      problems = { problem "quota_low", problem "other", problem "memory_low" },
    },
    ["mk.quota set"] = {},
    ["kv unsubscribe"] = sequence({ more = true }, {}),
  }
  cli:run(
    "snapshot save",
    "snapshot save --output=simple",
    "snapshot status",
    "snapshot status --output=json",
    "snapshot resync",
    "snapshot resync --output=json",
    "snapshot drop"
  )
  snapshot.index, snapshot.saving, snapshot.installing, cli.core.endpoints =
    0, true, true, "a:1,b:1"
  cli:run("snapshot status", "snapshot resync", "quota set 1.5KiB")
  cli.replies.status.problems, cli.replies.status.grace_ms = {}, 600000
  cli:run(
    "quota show --output=json",
    "quota show --output=simple",
    "quota set 1x",
    "transfer",
    "transfer n2 --output=json",
    "subscriptions list",
    "subscriptions delete s",
    "subscriptions delete s --output=json",
    "subscriptions delete s --output=simple"
  )
  cli:expect [[
$ snapshot save
> snapshot 5000
saved snapshot up to entry 7 (term 2), 99 bytes
$ snapshot save --output=simple
> snapshot 5000
print: 7
$ snapshot status
n1: snapshot up to entry 7 (term 2), 99 bytes, 1.5 s old; the log begins at 3 and ends at 9
$ snapshot status --output=json
print: {age_ms=1500 bytes=99 first_index=3 index=7 term=2}
$ snapshot resync
> snapshot_resync
resync from another node started; check progress with moonkeeper status
$ snapshot resync --output=json
> snapshot_resync
print: {changed=true}
$ snapshot drop
usage: unknown snapshot subcommand "drop"; expected save, status or resync
exit 2
$ snapshot status
n1 has no snapshot yet; the log begins at 3 and ends at 9
a new snapshot is being saved
a snapshot from the leader is being installed
$ snapshot resync
usage: snapshot resync requires a single node: use --endpoints HOST:PORT
exit 2
$ quota set 1.5KiB
> barrier 5000
> propose mk.quota set {bytes=1536} {id=ID timeout_ms=5000}
QUOTA|USED|USE%
4.00 MiB|1.00 MiB|25%
! warning: quota_low. fix
! warning: memory_low. fix
$ quota show --output=json
print: {limit_bytes=4194304 used_bytes=1048576}
$ quota show --output=simple
print: 4194304
$ quota set 1x
usage: invalid size "1x": use a value such as 256MiB or 2GiB
exit 2
$ transfer
! running work may take up to 600 s to stop
> timeout 605000
> transfer nil 5000
n2 is now the leader
$ transfer n2 --output=json
! running work may take up to 600 s to stop
> timeout 605000
> transfer n2 5000
print: {changed=true leader=n2}
$ subscriptions list
> barrier 5000
SUBSCRIPTION|PREFIX|APP|>LAG|>AGE|>BYTES|>LIMIT|ON FULL|>DROPPED
s|"a/"|app|3|1.5 s|10|99|drop|1<warn>
$ subscriptions delete s
> propose kv unsubscribe {name=s} {id=ID timeout_ms=5000}
> propose kv unsubscribe {name=s} {id=ID timeout_ms=5000}
deleted subscription s
$ subscriptions delete s --output=json
> propose kv unsubscribe {name=s} {id=ID timeout_ms=5000}
print: {changed=true deleted=s}
$ subscriptions delete s --output=simple
> propose kv unsubscribe {name=s} {id=ID timeout_ms=5000}
]]
end)

t.it("events selects, formats and follows events", function()
  local function event(id, age_s, fields)
    local record = {
      id = id,
      kind = "kind",
      message = id,
      count = 1,
      nodes = { "n1", "n2" },
      time_ms = fake_cli.NOW_MS - 1000 * age_s,
    }
    for name, value in pairs(fields or {}) do
      record[name] = value
    end
    return record
  end
  local reply = {
    node = "n1",
    version = "1",
    events = {
      event("old", 90000),
      event("recent", 600, { app = "a" }),
      event("new", 1, { count = 4, first_ms = 0, severity = "error" }),
    },
  }
  local cli = fake_cli.new({ events = reply, status = status "n1" }, { color = true })
  cli:run(
    "events",
    "events --since=1d",
    "events --since=1m",
    "events --since=1-",
    "events --since=5",
    "events --app=a --output=json"
  )
  cli.replies.status.leader = ""
  cli.replies.events = sequence(
    { node = "n1", version = "1", events = { event("a", 1) } },
    failure "timeout",
    failure "timeout",
    { node = "n1", version = "1" },
    failure "unreachable",
    { node = "n1", version = "2", events = { event("a", 1), event("b", 1) } },
    failure "denied"
  )
  cli:run("events --follow", "events")
  cli:expect [[
$ events
> events null nil
2023-11-13T21:13:20Z  n1,n2     kind                old
2023-11-14T22:03:20Z  n1,n2     kind                recent
^[31m2023-11-14T22:13:19Z  n1,n2     kind                new (the latest of 4 similar events since
    1970-01-01T00:00:00Z)^[0m
$ events --since=1d
> events null nil
2023-11-14T22:03:20Z  n1,n2     kind                recent
^[31m2023-11-14T22:13:19Z  n1,n2     kind                new (the latest of 4 similar events since
    1970-01-01T00:00:00Z)^[0m
$ events --since=1m
> events null nil
^[31m2023-11-14T22:13:19Z  n1,n2     kind                new (the latest of 4 similar events since
    1970-01-01T00:00:00Z)^[0m
$ events --since=1-
> events null nil
$ events --since=5
usage: invalid --since "5": must be a duration such as 10m or 2d, or a UTC time such as "2026-03-29 02:30"
exit 2
$ events --app=a --output=json
> events null nil
{"app":"a","count":1,"id":"recent","kind":"kind","message":"recent","nodes":["n1","n2"],"time_ms":169999940000
    0}
$ events --follow
> events null nil
2023-11-14T22:13:19Z  n1,n2     kind                a
! n1 has no leader, so recent events of other nodes may be missing
> events null 1
! cannot read events; retrying: timeout
> events null 1
> events null 1
> events null 1
! cannot read events; retrying: unreachable
> events null 1
2023-11-14T22:13:19Z  n1,n2     kind                b
> events null 2
error (denied): denied
exit 1
$ events
> events null nil
error (denied): denied
exit 1
]]
end)

local function new_cli_with_declarations()
  local get = {
    name = "get",
    summary = "read",
    synopsis = "kv get KEY",
    actions = {},
    about = "Reads <KEY>\n.in *one* step:\n  kv get a\\b\n\nDone.",
    flags = { { name = "read", letter = "r", value_name = "LEVEL", help = "consistency" } },
  }
  local kv = {
    group = "Data",
    name = "kv",
    summary = "the node's keys",
    synopsis = "kv ...",
    about = "Keys.",
    flags = {},
    global_flags = { { name = "help", help = "show help" } },
    actions = { get },
  }
  local topic =
    { name = "errors", summary = "codes", rows = { { "io", "8", "disk" }, { "ok", "", "none" } } }
  return fake_cli.new({}, {
    subcommands = function()
      return { kv }
    end,
    topics = function()
      return { topic }
    end,
    version = function()
      return "1.0"
    end,
  })
end

-- tests/real/cli/bad_input.py runs the bash script.
t.it("completion quotes summaries and rejects other shells", function()
  local cli = new_cli_with_declarations()
  cli:run("completion zsh", "completion fish")
  local text = table.concat(cli.out.parts)
  for _, expected in ipairs {
    [['kv:the node'\''s keys']],
    "'moonkeeper kv') words_next='get'",
    "flags='--read' value_flags='--read -r'",
    'unsupported shell "fish"',
  } do
    t.ok(text:find(expected, 1, true), expected)
  end
end)

t.it("manual escapes text and preserves indented lines", function()
  local cli = new_cli_with_declarations()
  cli:run("manual roff", "manual markdown", "manual markdown errors", "manual html")
  cli:run("manual markdown eror", "manual roff errors")
  local text = table.concat(cli.out.parts)
  for _, expected in ipairs {
    ".PP\nReads <KEY>\n\\&.in *one* step:\n.PP\n.RS 2\n.nf\n  kv get a\\eb\n.fi\n.RE\n.PP\nDone.\n",
    ".TP\n\\fB\\-r, \\-\\-read LEVEL\\fR\nconsistency\n",
    ".TP\n\\fBio  8\\fR\ndisk\n.TP\n\\fBok\\fR\nnone\n",
    "- `kv get`: read\n\n#### kv get\n",
    "Reads &lt;KEY> .in \\*one\\* step:\n\n```text\n  kv get a\\b\n```\n\nDone.\n",
    "# Codes\n\nmoonkeeper help errors: codes\n\n- `io` (8): disk\n- `ok`: none\n",
    'unsupported format "html"',
    'unknown topic "eror"',
    "a topic requires the format markdown",
  } do
    t.ok(text:find(expected, 1, true), expected)
  end
end)
