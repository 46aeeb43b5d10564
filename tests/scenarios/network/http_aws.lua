-- AWS Signature Version 4. The expected signatures are those that AWS publishes in its test suite
-- and in the S3 API reference.
local t = require "moonkeeper.test"
local aws = require "moonkeeper.api.http.aws"

local SIM = { modes = { "sim" } }
local SUITE = {
  access_key_id = "AKIDEXAMPLE",
  secret_access_key = "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY",
  region = "us-east-1",
  service = "service",
}
local S3 = {
  access_key_id = "AKIDEXAMPLE",
  secret_access_key = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY",
  region = "us-east-1",
  service = "s3",
}
local ORIGINS =
  { service = "https://example.amazonaws.com", s3 = "https://examplebucket.s3.amazonaws.com" }
local TIMES_MS = { service = 1440938160000, s3 = 1369353600000 }

-- Returns the signature and the target that would be sent.
local function sign(opts, method, target, fields, body)
  local origin = ORIGINS[opts.service]
  local request =
    { method = method, url = origin .. target, fields = fields or {}, body = body or "" }
  aws.sign(request, opts, TIMES_MS[opts.service])
  return request.fields[#request.fields]:match "Signature=(%x+)$", request.url:sub(#origin + 1)
end

t.describe("an AWS signature", function()
  t.it("matches the test suite", function()
    for _, target in ipairs { "", "/", "//", "/./", "/example/..", "/example1/example2/../.." } do
      t.eq(
        sign(SUITE, "GET", target),
        "5fa00fa31553b73ebf1942676e86291e8372ff2a2260956d9b8aae1d763fbf31"
      )
    end
    t.eq(
      sign(SUITE, "POST", "/"),
      "5da7c1a2acd57cee7505fc6676e4e544621c30862966e37dddb68e92efbe5d6b"
    )
    t.eq(
      sign(SUITE, "GET", "/?Param2=value2&Param1=value1"),
      "b97d918cfa904a5beff61c982a1b6f458b799221646efd99d3219ec94cdf2500"
    )
    t.eq(
      sign(SUITE, "GET", "//example//"),
      "9a624bd73a37c9a373b5312afbebe7a714a789de108f0bdfe846570885f57e84"
    )
    t.eq(
      sign(SUITE, "GET", "/example space/"),
      "652487583200325589f1fba4c7e578f72c47cb61beeca81406b39ddec1366741"
    )
    t.eq(
      sign(
        SUITE,
        "GET",
        "/",
        { "My-Header1", "value2", "My-Header1", "value2", "My-Header1", "value1" }
      ),
      "c9d5ea9f3f72853aea855b47ea873832890dbdd183b4468f858259531a5138ea"
    )
    t.eq(
      sign(SUITE, "GET", "/", { "My-Header1", " value1", "My-Header2", ' "a   b   c"' }),
      "acc3ed3afb60bb290fc8d2dd0098b9911fcaa05412b367055dee359757a9c736"
    )
    t.eq(
      sign(
        SUITE,
        "POST",
        "/",
        { "Content-Type", "application/x-www-form-urlencoded" },
        "Param1=value1"
      ),
      "ff11897932ad3f4e8b18135d722051e5ac45fc38421b1da7b9d196a0fe09473a"
    )
  end, SIM)

  t.it("matches the examples for S3", function()
    t.eq(
      sign(S3, "GET", "/test.txt", { "Range", "bytes=0-9" }),
      "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41"
    )
    t.eq(
      sign(S3, "GET", "/?lifecycle"),
      "fea454ca298b7da1c68078a5d1bdbfbbe0d65c699e0f91ac7a200a0136783543"
    )
    t.eq(
      sign(S3, "GET", "/?prefix=J&max-keys=2"),
      "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7"
    )
    local fields =
      { "Date", "Fri, 24 May 2013 00:00:00 GMT", "x-amz-storage-class", "REDUCED_REDUNDANCY" }
    t.eq(
      { sign(S3, "PUT", "/test$file.text", fields, "Welcome to Amazon S3.") },
      { "98ad721746da40c64f1a55b78f14c238d841ea1380cd77a1b5971af0ece108bd", "/test%24file.text" }
    )
  end, SIM)

  t.it("covers a canonical target, which is also sent", function()
    t.eq(
      select(2, sign(S3, "GET", "/a%2fb//../c=%?q.x=1&q=b+c&q=%7e&&q=a/=#fragment")),
      "/a%2Fb//../c%3D%25?q=a%2F%3D&q=b%20c&q=~&q.x=1"
    )
  end, SIM)

  t.it("can be verified from the request that a server receives", function(mode)
    local c <close> = t.cluster { n = 1, mode = mode }
    c:http_server("http://ec2.example/", {})
    c:start()
    local opts = {
      access_key_id = "id",
      secret_access_key = "secret",
      session_token = "token",
      region = "r",
      service = "ec2",
    }
    t.eq(
      c:node(1):eval(
        [[return assert(mk.http.post("http://ec2.example/a%20b?z=1",
      { aws = ..., query = { a = "x y" }, json = { 1 } })).status]],
        opts
      ),
      200
    )
    local got = c:http_requests()[1]
    t.eq(got.url, "http://ec2.example/a%20b?a=x%20y&z=1")
    t.eq(got.headers["x-amz-security-token"], "token")
    local y, m, d, h, min, s = got.headers["x-amz-date"]:match "^(....)(..)(..)T(..)(..)(..)Z$"
    local now_s = c:node(1):eval "return mk.time.wall_ms() // 1000"
    while os.date("!%Y%m%d%H%M%S", now_s) > y .. m .. d .. h .. min .. s do
      now_s = now_s - 1
    end
    local expected = {
      method = got.method,
      url = got.url,
      body = got.body,
      fields = { "content-type", got.headers["content-type"], "host", got.headers.host },
    }
    aws.sign(expected, opts, now_s * 1000)
    t.eq(got.headers.authorization, expected.fields[#expected.fields])
    t.match(
      got.headers.authorization,
      "Headers=content%-type;host;x%-amz%-date;x%-amz%-security%-token,"
    )
  end, { modes = { "sim", "real" } })

  t.it("rejects invalid options without quoting them", function()
    local function rejection(secret, fields)
      local opts =
        { access_key_id = "id", secret_access_key = secret, region = "r", service = "s3" }
      return select(2, pcall(sign, opts, "GET", "/", fields)):match ": (.*)"
    end
    t.eq(rejection(nil), "aws: secret_access_key is missing")
    t.eq(
      rejection "hunter2\n",
      "aws: secret_access_key must not be empty or contain spaces or line breaks"
    )
    t.eq(
      rejection("key", { "Authorization", "x" }),
      "the header authorization cannot be combined with aws"
    )
  end, SIM)
end)
