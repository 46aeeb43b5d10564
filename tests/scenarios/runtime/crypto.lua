-- mk.crypto and the text encodings.
local t = require "moonkeeper.test"
local mk = require "moonkeeper"

local SIM = { modes = { "sim" } }

local function hash(algorithm, data)
  return mk.hex.encode(mk.crypto.hash(algorithm, data))
end
local function hmac(algorithm, key, data)
  return mk.hex.encode(mk.crypto.hmac(algorithm, key, data))
end

local function raised(fn, ...)
  local ok, err = pcall(fn, ...)
  t.eq(ok, false)
  return tostring(err)
end

t.describe("mk.crypto", function()
  t.it("hashes match the examples of FIPS 180", function()
    t.eq(hash("sha1", "abc"), "a9993e364706816aba3e25717850c26c9cd0d89d")
    t.eq(hash("sha224", "abc"), "23097d223405d8228642a477bda255b32aadbce4bda0b3f7e36c9da7")
    t.eq(hash("sha256", "abc"), "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad")
    t.eq(
      hash("sha384", "abc"),
      "cb00753f45a35e8bb5a03d699ac65007272c32ab0eded1631a8b605a43ff5bed"
        .. "8086072ba1e7cc2358baeca134c825a7"
    )
    t.eq(
      hash("sha512", "abc"),
      "ddaf35a193617abacc417349ae20413112e6fa4e89a97ea20a9eeee64b55d39a"
        .. "2192992a274fc1a836ba3c23a3feebbd454d4423643ce80e2a9ac94fa54ca49f"
    )
    t.eq(hash("sha256", ""), "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855")
    local million = ("a"):rep(1000000) -- This input needs several steps.
    t.eq(hash("sha1", million), "34aa973cd4c4daa4f61eeb2bdbad27316534016f")
    t.eq(
      hash("sha256", million),
      "cdc76e5c9914fb9281a1c7e284d73e67f1809a48a497200e046d39ccc7112cd0"
    )
  end, SIM)

  t.it("HMACs match the test cases of RFC 2202 and RFC 4231", function()
    local question = "what do ya want for nothing?"
    t.eq(hmac("sha1", "Jefe", question), "effcdf6ae5eb2fa2d27416d5f184df9c259a7c79")
    t.eq(
      hmac("sha256", "Jefe", question),
      "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843"
    )
    t.eq(
      hmac("sha512", "Jefe", question),
      "164b7a7bfcf819e2e395fbe73b56e0a387bd64222e831fd610270cd7ea250554"
        .. "9758bf75c05a994a6d034f65f8f0e6fdcaeab1a34d4a6b4b636e070a38bce737"
    )
    t.eq(
      hmac("sha256", ("\xaa"):rep(131), "Test Using Larger Than Block-Size Key - Hash Key First"),
      "60e431591ee0b67f0d8a26aacbf5b77f8e0bc6213728c5140546040f0ee37f54"
    )
  end, SIM)

  t.it("an HMAC with an empty key and a long input follows the definition", function()
    local data = ("0123456"):rep(30000)
    local inner = mk.crypto.hash("sha256", ("\x36"):rep(64) .. data)
    t.eq(hmac("sha256", "", data), hash("sha256", ("\x5c"):rep(64) .. inner))
  end, SIM)

  t.it("MD5 and PBKDF2 match the test cases of RFC 1321 and RFC 6070", function()
    local function derive(...)
      return mk.hex.encode(mk.crypto.pbkdf2("sha1", ...))
    end
    t.eq(hash("md5", "abc"), "900150983cd24fb0d6963f7d28e17f72")
    t.eq(derive("password", "salt", 1, 20), "0c60c80f961f0e71f3a9b524af6012062fe037a6")
    t.eq(
      derive("passwordPASSWORDpassword", ("saltSALT"):rep(4) .. "salt", 4096, 25),
      "3d2eec4fe41c849b80c8d83662c0e44a8b291a964cf2f07038"
    )
    t.match(raised(derive, "password", "salt", 0, 20), "must be positive integers")
  end, SIM)

  t.it("equal compares all bytes and the lengths", function()
    t.ok(mk.crypto.equal("", "") and mk.crypto.equal("a\0b", "a\0b"))
    for _, other in ipairs { "", "a", "a\0c", "b\0b", "a\0b\0" } do
      t.eq(mk.crypto.equal("a\0b", other), false)
    end
  end, SIM)

  t.it("invalid arguments raise errors that do not quote them", function()
    local message = raised(mk.crypto.hmac, "hunter2", "sha256", "data")
    t.match(message, "algorithm must be")
    t.eq(message:find "hunter2", nil)
    t.match(raised(mk.crypto.hmac, "sha256", nil, "data"), "key must be a string, got nil")
    t.match(raised(mk.crypto.hmac, "sha256", ("k"):rep(65537), ""), "must not exceed 64 KiB")
    t.match(raised(mk.crypto.hash, "sha256", 1), "data must be a string, got number")
    t.match(raised(mk.crypto.equal, nil, nil), "string expected")
    for _, count in ipairs { -1, 65537 } do
      t.match(raised(mk.crypto.random_bytes, count), "between 0")
    end
  end, SIM)

  t.it("random bytes differ between calls and nodes", function()
    local c <close> = t.cluster { n = 2 }
    c:start()
    local code = "return mk.hex.encode(mk.crypto.random_bytes(16))"
    local first = c:node(1):eval(code)
    t.eq(#first, 32)
    for id = 1, 2 do
      t.ne(c:node(id):eval(code), first)
    end
    print(first) -- same_trace.sh verifies that the seed determines the bytes.
  end, SIM)

  t.it("hashing and encoding count toward the CPU budget", function()
    local c <close> = t.cluster { n = 1, limits = { script_budget_ms = 10 } }
    c:start()
    for _, call in ipairs { "crypto.hash('sha1', s)", "crypto.equal(s, s)", "hex.encode(s)" } do
      local code = "local s = ('x'):rep(1 << 20) for _ = 1, ... do mk."
        .. call
        .. " end return true"
      t.eq(c:node(1):eval(code, 1), true)
      t.match(tostring(select(2, c:node(1):eval(code, 20))), "exceeded the CPU time limit")
    end
  end, SIM)
end)

t.describe("encodings", function()
  t.it("match the test vectors of RFC 4648", function()
    for i, text in ipairs { "", "Zg==", "Zm8=", "Zm9v", "Zm9vYg==", "Zm9vYmE=", "Zm9vYmFy" } do
      local bytes = ("foobar"):sub(1, i - 1)
      t.eq(mk.base64.encode(bytes), text)
      t.eq(mk.base64.encode_url(bytes), text:match "[^=]*")
      t.eq(mk.hex.decode(("666F6F626172"):sub(1, 2 * #bytes)), bytes)
    end
    t.eq(mk.base64.encode_url "\xfb\xff", "-_8")
  end, SIM)

  t.it("mk.base64.decode accepts the common variants of base64", function()
    local decode = mk.base64.decode
    for _, text in ipairs { "+/8=", "+/8", "-_8", "+/8=\n", "+/\r\n8" } do
      t.eq(decode(text), "\xfb\xff")
    end
    for _, text in ipairs { "a", "aa=", "a===", "+/ 8", "+/8=+/8=" } do
      t.err("invalid", decode(text))
    end
  end, SIM)

  t.it("every byte is encoded and decoded", function()
    for code = 0, 255 do
      local byte = string.char(code)
      local escaped = byte:gsub("[^%w._~-]", ("%%%%%02X"):format(code))
      t.eq({ mk.hex.encode(byte), mk.url.encode(byte) }, { ("%02x"):format(code), escaped })
      t.eq(mk.url.decode(escaped), byte)
      t.eq(mk.hex.decode("0" .. byte) ~= nil, byte:find "%x" ~= nil)
    end
  end, SIM)

  t.it("incomplete input is rejected", function()
    t.err("invalid", mk.hex.decode "abc")
    for _, text in ipairs { "%", "a%2", "%g0" } do
      t.err("invalid", mk.url.decode(text))
    end
    t.eq(mk.url.decode "a+b%2f", "a+b/")
  end, SIM)

  t.it("a query is sorted by name", function()
    t.eq(
      mk.url.encode_query { b = { 2, 1 }, ["a b"] = "&=", c = false },
      "a%20b=%26%3D&b=2&b=1&c=false"
    )
  end, SIM)

  t.it("the error for an invalid URL reveals no secret", function()
    local c <close> = t.cluster { n = 1 }
    c:start()
    for url, quoted in pairs {
      ["htp://host/secret"] = "htp://host...",
      ["host?key=secret"] = "host...",
      ["http://host:0/?key=secret"] = "http://host:0...",
      ["http://me:secret/1@host/"] = "http://...",
      ["me:secret@host"] = "...",
      ["secret@host/"] = "...",
      host = "host",
    } do
      t.eq(c:node(1):eval("return select(2, mk.http.get(...)).message", url):match '"(.*)"', quoted)
    end
  end, SIM)
end)
