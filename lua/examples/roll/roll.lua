-- Installs a release on two hosts at a time. You supply the program `restart-web`. It must install
-- the release, restart the service, and exit with 0 only once the service is healthy. It can be
-- called again for the same release.
--
--   host1$ moonkeeper apps deploy roll roll.lua
--   host1$ moonkeeper kv set release/web 1.2.0
--   host1$ moonkeeper kv list roll/            # shows the progress
--
-- A bad release stops at two hosts, which keep retrying it while `moonkeeper status` reports the
-- failure. Set the key to a working release, even the previous one, to repair them.
local mk = require "moonkeeper"

local LIMIT = 2
local id = mk.info().id
local down_key, done_key = "roll/down/" .. id, "roll/done/" .. id

local function get(key)
  local value, err = mk.kv.get(key)
  if err then
    error(err)
  end
  return value
end

local function mark_as_down()
  local has_room = get(down_key) or assert(mk.kv.count "roll/down/") < LIMIT
  return has_room and assert(mk.kv.set(down_key, true))
end

mk.timer.every(2000, function()
  local release = get "release/web"
  if not release or (release == get(done_key) and not get(down_key)) then
    return
  end
  if not mk.lock.with("roll", mark_as_down) then
    return
  end
  mk.exec.run({ "restart-web", release }, { timeout_ms = 60000, check = true })
  assert(mk.kv.txn {
    { op = "set", key = done_key, value = release },
    { op = "delete", key = down_key },
  })
end)
