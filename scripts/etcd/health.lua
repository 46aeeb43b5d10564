-- The standard gRPC health service, grpc.health.v1. Like /health, it reports whether the node is
-- ready.
local codes = require "etcd.codes"
local messages = require "etcd.messages"
local mk = require "moonkeeper"

local health = {}

local SERVING = 1
local NOT_SERVING = 2
local SERVICE_UNKNOWN = 3
local POLL_MS = 500
local ANONYMOUS_WATCHES_MAX = 256

function health.is_ready()
  local status = mk.health.status()
  return status ~= nil and status.ready
end

local function read_status()
  return health.is_ready() and SERVING or NOT_SERVING
end

-- As in etcd, the only service is the empty name, which stands for the whole server.
local function is_known(request)
  return (request.service or "") == ""
end

function health.check(request)
  if not is_known(request) then
    messages.fail(codes.NOT_FOUND, "unknown service")
  end
  return { status = read_status() }
end

-- All watches share one request to the node, so that their number does not affect it.
local latest -- the status from the last poll, which is reused until expires_ms
local expires_ms = 0
local is_polling = false
local polled = mk.task.event()
-- is_polling and `polled` form a mutex, which closing this value releases. A channel could not
-- serve as the mutex, because a canceled task must release it too, and cannot use a channel.
local POLLING = setmetatable({}, {
  __close = function()
    is_polling = false
    polled:set()
  end,
})

local function poll_status()
  while is_polling do
    polled:clear()
    polled:wait()
  end
  if mk.time.now_ms() >= expires_ms then
    is_polling = true
    local _ <close> = POLLING
    latest = read_status()
    expires_ms = mk.time.now_ms() + POLL_MS
  end
  return latest
end

local anonymous_watches = 0

-- Unauthenticated clients must not use up the capacity for streams.
local function admit_anonymous()
  if anonymous_watches >= ANONYMOUS_WATCHES_MAX then
    messages.raise {
      code = "busy",
      message = "cannot watch the health: too many clients without a token",
    }
  end
  anonymous_watches = anonymous_watches + 1
  mk.task.defer(function()
    anonymous_watches = anonymous_watches - 1
  end)
end

---@param stream etcd.Stream
function health.watch(stream)
  if not stream.req.authenticated then
    admit_anonymous()
  end
  local is_known_service = is_known(stream.receive() or {})
  local sent
  while true do
    local status = is_known_service and poll_status() or SERVICE_UNKNOWN
    if status ~= sent then
      stream:send { status = status }
    end
    sent = status
    mk.task.sleep(POLL_MS)
  end
end

return health
