-- Copies the balances of bank.sm.lua to SQLite on every host.
--
--   moonkeeper apps deploy mirror mirror.lua
--
-- A hook can receive an entry twice, so it must not add amounts. This one copies the current values
-- of the rows that a command names. It copies all rows when the app starts, after a gap, and for an
-- unknown command, which an old hook can receive during a rollout or after a rollback. It also does
-- so periodically, because a migration or a newer version of a command can change other rows.
local mk = require "moonkeeper"

local COLUMNS = "(name TEXT PRIMARY KEY, balance)"

local function sqlite(sql)
  local argv = { "sqlite3", "-bail", "-cmd", ".timeout 5000", "/var/lib/moonkeeper/bank.db" }
  return mk.exec.run(argv, { stdin = sql, check = true }).stdout
end

local function quote(text)
  return ("CAST(x'%s' AS TEXT)"):format(mk.hex.encode(text))
end

local function copy(names) -- nil for all
  local sql = { "BEGIN;" }
  if names then
    for _, name in ipairs(names) do -- A command may have deleted the row.
      sql[#sql + 1] = ("DELETE FROM accounts WHERE name = %s;"):format(quote(name))
    end
  elseif sqlite(".schema accounts"):find(COLUMNS, 1, true) then
    sql[2] = "DELETE FROM accounts;"
  else -- The table is missing, or another version of the app has created other columns.
    sql[2] = ("DROP TABLE IF EXISTS accounts; CREATE TABLE accounts %s;"):format(COLUMNS)
  end
  for name, balance in pairs(assert(mk.raft.query("bank", "balances", { names = names }))) do
    sql[#sql + 1] = ("INSERT INTO accounts VALUES (%s, %s);"):format(quote(name), balance)
    mk.task.checkpoint()
  end
  sqlite(table.concat(sql, "\n") .. "COMMIT;")
end

local turn = mk.task.channel() -- An older copy must not overwrite a newer one.
local function copy_in_turn(names)
  turn:recv()
  mk.task.defer(function()
    turn:send(true)
  end)
  copy(names)
end
local function copy_all()
  copy_in_turn()
end

mk.on("commit", function(events)
  local names = {}
  for _, ev in ipairs(events) do
    if ev.cmd ~= "transfer" then
      return copy_all()
    end
    table.insert(names, ev.args.from)
    table.insert(names, ev.args.to)
  end
  copy_in_turn(names)
end, { name = "mirror", machine = "bank", batch = 1000, on_gap = copy_all })
mk.timer.every(60000, copy_all)
assert(mk.machine.load "bank.sm.lua")
copy()
turn:send(true)
