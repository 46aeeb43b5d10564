-- Registers this host's web server under services/web/ while it answers /health. A backend is
-- removed after three failed checks, or about 10 s after its host fails, and is added again when it
-- recovers. Start the backends, and then run:
--
--   each$  echo 10.0.0.1:8080 > /etc/moonkeeper/web-address    # this host's own backend
--   host1$ moonkeeper apps deploy register register.lua --config web.lua
local mk = require "moonkeeper"

local address = assert(mk.config.get "address", "set address to the IPV4:PORT of the service")
local failures, lease = 0, nil

local function register()
  local new, err = mk.lease.grant(10000) -- renewed automatically
  if not new then
    return nil, err
  end
  local done, set_err = mk.kv.set("services/web/" .. mk.info().id, address, { lease = new.id })
  if done then
    return new
  end
  new:revoke()
  return nil, set_err
end

local function check()
  local response = mk.http.get(
    "http://" .. address .. "/health",
    { timeout_ms = 1000, headers = { connection = "close" } }
  ) -- connects as a new client would
  if response and response.status == 200 then
    failures = 0
  else
    failures = failures + 1
  end
  if failures == 0 and not (lease and lease:is_valid()) then
    local err
    lease, err = register()
    if not lease then
      mk.log.warn("cannot register the service", { err = tostring(err) })
    end
  elseif failures >= 3 and lease then
    lease:revoke()
    lease = nil
  end
end

mk.task.spawn(function()
  while true do
    check()
    mk.task.sleep(1000)
  end
end)
