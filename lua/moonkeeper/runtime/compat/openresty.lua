-- The parts of OpenResty and LuaJIT that client libraries use.
local core = require "moonkeeper.core"
local crypto = require "moonkeeper.api.crypto"
local sockets = require "moonkeeper.runtime.compat.sockets"
local unsupported = require("moonkeeper.runtime.compat").unsupported
local url = require "moonkeeper.api.url"

local TIMEOUT_MS = 60000

-- ---- sockets ------------------------------------------------------------------------------------

-- A timeout that is nil or 0 selects the default.
---@param self compat.Socket
local function settimeouts(self, ...)
  for i, kind in ipairs { "connect", "send", "receive" } do
    local ms = tonumber(select(i, ...) or 0)
    self.timeouts_ms[kind] = ms ~= 0 and ms or TIMEOUT_MS
  end
end

---@param self compat.Socket
local function settimeout(self, ms)
  settimeouts(self, ms, ms, ms)
end

local Tcp, new_tcp = sockets.class("tcp", settimeout, TIMEOUT_MS)
local _, new_udp = sockets.class("udp", settimeout, TIMEOUT_MS)
unsupported("tcp:", "bind setclientcert", Tcp)
Tcp.settimeouts = settimeouts

-- Some clients call this method whenever it exists. The version from unsupported() is therefore
-- called only if they pass a certificate.
local reject_certificate = Tcp.setclientcert
function Tcp.setclientcert(_, certificate)
  if certificate then
    reject_certificate()
  end
  return true
end

-- There is no pool, because a connection must not outlive the task or the lease that it belongs to.
Tcp.setkeepalive = Tcp.close
function Tcp.getreusedtimes()
  return 0
end

function Tcp:receiveany(size)
  return sockets.call(self, "receive", "receiveany", size)
end

function Tcp:receiveuntil(delimiter, opts)
  local read = self.socket:receiveuntil(delimiter, opts)
  return function(size)
    sockets.use_timeout(self, "receive")
    return sockets.convert(read(size))
  end
end

-- The first argument is a TLS session to reuse, which is ignored.
function Tcp:sslhandshake(_, server_name, verify)
  local started, err = sockets.call(
    self,
    "connect",
    "starttls",
    { server_name = server_name or nil, verify = verify and true or false }
  )
  return started and true, err
end

-- ---- ngx ----------------------------------------------------------------------------------------

-- Reading any dictionary of ngx.shared raises an error, because __index is an unsupported function.
local SharedDictionaries = { __index = unsupported("ngx.", "shared").shared }

local ngx =
  unsupported("ngx.", "crc32_long crc32_short decode_args exit flush print redirect say utctime", {
    null = core.null,
    config = { ngx_lua_version = 10025, nginx_version = 1021004, subsystem = "http", debug = false },
    socket = { tcp = new_tcp, udp = new_udp },
    re = unsupported("ngx.re.", "find gmatch gsub match sub"),
    req = unsupported(
      "ngx.req.",
      "get_body_data get_headers get_method get_uri_args read_body socket"
    ),
    thread = unsupported("ngx.thread.", "kill spawn wait"),
    timer = unsupported("ngx.timer.", "at every"),
    worker = unsupported("ngx.worker.", "count exiting id pid"),
    shared = setmetatable({}, SharedDictionaries),
    encode_args = url.encode_query,
    STDERR = 0,
    EMERG = 1,
    ALERT = 2,
    CRIT = 3,
    ERR = 4,
    WARN = 5,
    NOTICE = 6,
    INFO = 7,
    DEBUG = 8,
  })

local LOG_LEVELS =
  { [ngx.WARN] = "warn", [ngx.NOTICE] = "info", [ngx.INFO] = "info", [ngx.DEBUG] = "debug" }
local SQL_ESCAPES = {
  ["\0"] = "\\0",
  ["\b"] = "\\b",
  ["\n"] = "\\n",
  ["\r"] = "\\r",
  ["\t"] = "\\t",
  ["\26"] = "\\Z",
  ["\\"] = "\\\\",
  ["'"] = "\\'",
  ['"'] = '\\"',
}

-- Converts nil and numbers. Unlike tostring, raises an error for a value such as a table.
local function to_text(value)
  return (value or "") .. ""
end

-- OpenResty has no sockets in this phase, so a library with several backends selects LuaSocket.
-- That backend can name its certificate files, whereas OpenResty takes them from nginx.conf.
function ngx.get_phase()
  return "init"
end

function ngx.socket.connect(host, port)
  return sockets.connect(new_tcp(), host, port)
end

function ngx.now()
  return core.wall_ms() / 1000
end

function ngx.time()
  return core.wall_ms() // 1000
end

function ngx.update_time() end -- The time is not cached.
function ngx.sleep(seconds)
  core.sleep(seconds * 1000)
end

function ngx.md5_bin(data)
  return crypto.hash("md5", to_text(data))
end

function ngx.md5(data)
  return core.hex.encode(ngx.md5_bin(data))
end

function ngx.sha1_bin(data)
  return crypto.hash("sha1", to_text(data))
end

function ngx.hmac_sha1(key, data)
  return crypto.hmac("sha1", key, data)
end

function ngx.decode_base64(text)
  return (core.base64.decode(text))
end

function ngx.escape_uri(text)
  return url.encode(to_text(text))
end

function ngx.unescape_uri(text)
  return (to_text(text):gsub("%+", " "):gsub("%%(%x%x)", core.hex.decode))
end

function ngx.quote_sql_str(text)
  return "'" .. string.gsub(text, "[%c\\'\"]", SQL_ESCAPES) .. "'"
end

function ngx.encode_base64(data, omits_padding)
  local text = core.base64.encode(to_text(data))
  return omits_padding and text:match "^[^=]*" or text
end

function ngx.log(level, ...)
  local parts = table.pack(...)
  for i = 1, parts.n do
    parts[i] = tostring(parts[i])
  end
  core.log(LOG_LEVELS[level] or "error", table.concat(parts))
end

-- ---- LuaJIT -------------------------------------------------------------------------------------

local WORD_MASK <const> = 0xffffffff
local SIGN_BIT <const> = 0x80000000
local SHIFT_MASK <const> = 31
local WORD_HEX_DIGITS <const> = 8

-- `bit` accepts any number, which it rounds and reduces to 32 bits, and returns signed 32-bit
-- integers.
local function unsigned(x)
  local integer = math.tointeger(x) or math.floor(x % 2 ^ 32 + 0.5)
  return integer & WORD_MASK
end

local function signed(x)
  -- Extends the sign: 0xffffffff becomes 0x7fffffff - 0x80000000 = -1.
  return (unsigned(x) ~ SIGN_BIT) - SIGN_BIT
end

-- Extends an operation on two numbers to any number of arguments.
local function variadic(operation)
  local function fold(a, ...)
    if select("#", ...) == 0 then
      return signed(a)
    end
    return operation(signed(a), fold(...))
  end
  return fold
end

local bit = {
  tobit = signed,
  band = variadic(function(a, b)
    return a & b
  end),
  bor = variadic(function(a, b)
    return a | b
  end),
  bxor = variadic(function(a, b)
    return a ~ b
  end),
}

function bit.bnot(x)
  return ~signed(x)
end

function bit.lshift(x, n)
  return signed(unsigned(x) << (n & SHIFT_MASK))
end

function bit.rshift(x, n)
  return signed(unsigned(x) >> (n & SHIFT_MASK))
end

-- Lua's shift is logical, but signed() has copied the sign into the upper 32 bits, from where it
-- moves in.
function bit.arshift(x, n)
  return signed(signed(x) >> (n & SHIFT_MASK))
end

-- A shift count is taken modulo 32, so -n stands for 32 - n.
function bit.rol(x, n)
  return bit.lshift(x, n) | bit.rshift(x, -n)
end

function bit.ror(x, n)
  return bit.rol(x, -n)
end

function bit.bswap(x)
  return ((">i4"):unpack(("<i4"):pack(signed(x))))
end

-- Returns the last digits of x. A negative number of digits selects uppercase.
function bit.tohex(x, digits)
  digits = digits or WORD_HEX_DIGITS
  local template = digits < 0 and "%08X" or "%08x"
  local text = template:format(unsigned(x))
  return text:sub(math.max(1, WORD_HEX_DIGITS + 1 - math.abs(digits)))
end

local function count_keys(t)
  local count = 0
  for _ in pairs(t) do
    count = count + 1
  end
  return count
end

return {
  ngx = ngx,
  bit = bit,
  ["table.nkeys"] = count_keys,
  ["table.new"] = function()
    return {}
  end,
  ["table.clear"] = function(t)
    for key in pairs(t) do
      rawset(t, key, nil)
    end
  end,
}
