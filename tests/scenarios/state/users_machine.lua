-- The mk.users state machine. tests/real/security/permissions.py and tokens.py cover its use for
-- authentication.
local start_machine = require "lib.machine"
local t = require "moonkeeper.test"

t.requires "sim"

local function hash(letter)
  return letter:rep(32)
end

local function user(name, overrides)
  local args = { name = name, hash = hash "a", permissions = { "read a/" } }
  for field, value in pairs(overrides or {}) do
    args[field] = value
  end
  return args
end

local function rotate(m, name, letter, grace_ms)
  t.eq(
    m:propose("rotate", { name = name, hash = hash(letter), grace_ms = grace_ms }),
    { name = name }
  )
end

-- Returns the first letters of the valid tokens, by user.
local function tokens(m)
  local letters = {}
  for _, row in ipairs(t.ok(m:query("list", { hashes = true })).users) do
    letters[row.name] = row.token.hash:sub(1, 1)
      .. (row.old_token and row.old_token.hash:sub(1, 1) or "")
  end
  return letters
end

t.describe("mk.users", function()
  t.it("rejects invalid arguments", function()
    local m <close> = start_machine "users.sm.lua"
    local too_many = {}
    for i = 1, 65 do
      too_many[i] = "read " .. i
    end
    for _, case in ipairs {
      { "user name", { name = 7 } },
      { "user name", { name = "a b" } },
      { "user name", { name = ("a"):rep(65) } },
      { "list of at most 64", { permissions = "admin" } },
      { "list of at most 64", { permissions = too_many } },
      { "must be a string", { permissions = { 1 } } },
      { "4096 bytes", { permissions = { ("a"):rep(4000), ("b"):rep(97) } } },
      { "hash must be 32", { hash = "short" } },
      { "hash must be 32", { hash = 7 } },
      { "login_key must be 32", { login_key = "short" } },
      { "login_key must be 32", { login_key = 7 } },
      { "typo", { typo = 1 } },
    } do
      m:rejects("rejected", case[1], "add", user("ann", case[2]))
    end
    t.ok(m:propose("add", user "ann"))
    m:rejects("exists", "ann already exists", "add", user "ann")
    m:rejects("not_found", "no such user: bob", "remove", { name = "bob" })
    m:rejects("not_found", "no such user: bob", "update", { name = "bob", permissions = {} })
    m:rejects("rejected", "must be a string", "update", { name = "ann", permissions = { 1 } })
    m:rejects("rejected", "user name", "remove", { name = "a b" })
    for _, grace_ms in ipairs { -1, 0.5, 367 * 24 * 3600 * 1000 } do
      m:rejects(
        "rejected",
        "grace period",
        "rotate",
        { name = "ann", hash = hash "b", grace_ms = grace_ms }
      )
    end
    for _, command in ipairs { "remove", "rotate", "update" } do
      m:rejects("rejected", "typo", command, { name = "ann", typo = 1 })
    end
    t.err("rejected", m:query("list", { typo = 1 }))
    t.err("rejected", m:query("list", { after = "a b" }))
  end)

  t.it("keeps a replaced token until its grace period ends", function()
    local m <close> = start_machine "users.sm.lua"
    for _, name in ipairs { "ann", "bob", "eve" } do
      t.ok(m:propose("add", user(name)))
    end
    rotate(m, "ann", "b", 300)
    rotate(m, "ann", "c", 1000)
    rotate(m, "bob", "b", 500)
    rotate(m, "eve", "b", 300)
    t.ok(m:propose("remove", { name = "eve" }))
    t.ok(m:propose("add", user "eve"))
    t.eq(tokens(m), { ann = "cb", bob = "ba", eve = "a" })
    m.cluster:run_for(700)
    t.eq(tokens(m), { ann = "cb", bob = "b", eve = "a" })
    rotate(m, "ann", "d", 0)
    t.eq(tokens(m), { ann = "d", bob = "b", eve = "a" })
    t.eq(t.ok(m:query("list", {})).users[1].token, nil, "hashes are listed only on request")
  end)

  t.it("lists users in pages and limits their number [slow]", function()
    local m <close> = start_machine "users.sm.lua"
    for i = 1, 1000 do
      t.ok(m:propose("add", user(("u%04d"):format(i))))
    end
    m:rejects("rejected", "more than 1000 users", "add", user "ann")
    local page = t.ok(m:query("list", { after = "u0850" }))
    t.eq({ #page.users, page.users[1].name, page.next }, { 100, "u0851", "u0950" })
    page = t.ok(m:query("list", { after = page.next }))
    t.eq({ #page.users, page.next }, { 50 })
    t.ok(m:propose("remove", { name = "u0001" }))
    t.ok(m:propose("add", user "ann"))
  end)
end)
