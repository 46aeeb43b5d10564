-- A long-running program that answers each request with one line. It replaces a command that a task
-- repeats often, because starting a supervised process costs far more than a request.
--
-- It is only an optimization. After any failure, the caller runs the command, which also explains
-- the error.
local mk = require "moonkeeper"

local REPLY_MS = 500
local START_DELAY_MS = 2000 -- The first start must not slow down a failover.
local RESTART_DELAY_MS = 30000

---@class service.Coprocess
---@field argv string[]
---@field user string?
---@field env table<string, string>?
---@field start_ms number Earliest time for the next start.
---@field process mk.Process? nil while the program is not running.
local Coprocess = {}
Coprocess.__index = Coprocess

--- Sends a request, and first starts the program if that is due. Returns true if the program has
--- answered. Otherwise, it is not running, and the request may have taken effect. The program
--- belongs to the calling task, which must always be the same.
function Coprocess:ask(request)
  if not self.process and mk.time.now_ms() >= self.start_ms then
    self.start_ms = mk.time.now_ms() + RESTART_DELAY_MS
    self.process = mk.exec.spawn(self.argv, {
      user = self.user,
      env = self.env,
      stdin = true,
      stdout = "capture",
      stderr = "drop",
      stop_signal = "KILL",
    })
  end
  if not self.process then
    return false
  end
  if self.process:write(request) and self.process:read_line(REPLY_MS) then
    return true
  end
  self.process:stop()
  self.process = nil
  return false
end

-- Returns a service.Coprocess whose program has not started yet.
return function(argv, user, env)
  return setmetatable(
    { argv = argv, user = user, env = env, start_ms = mk.time.now_ms() + START_DELAY_MS },
    Coprocess
  )
end
