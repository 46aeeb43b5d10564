-- AWS Signature Version 4 for mk.http.
--
-- libcurl's implementation is not used, because version 7.88 neither sorts the query nor encodes
-- the path, so that AWS rejects many of its requests. A signature that is computed here also
-- reaches mock servers.
--
-- The client and AWS each reduce the request to the same *canonical* text. The signature is an HMAC
-- over a hash of that text, with a key derived from the secret and the *scope*,
-- DATE/REGION/SERVICE/aws4_request.
local core = require "moonkeeper.core"
local crypto = require "moonkeeper.api.crypto"
local names = require "moonkeeper.util.names"

local aws = {}

local ALGORITHM = "AWS4-HMAC-SHA256"
local OPTIONS = {
  region = "string",
  service = "string",
  access_key_id = "string",
  secret_access_key = "string",
  session_token = "string",
}
local S3_SERVICES =
  { s3 = true, s3express = true, ["s3-object-lambda"] = true, ["s3-outposts"] = true }
-- The client or a proxy may replace these headers.
local UNSIGNED = {
  connection = true,
  ["content-length"] = true,
  ["transfer-encoding"] = true,
  expect = true,
  ["user-agent"] = true,
}

-- The options include credentials, so the messages never quote a value.
local function check_options(opts)
  local message = names.option_error(opts, OPTIONS)
  if message then
    core.usage_error("aws: " .. message)
  end
  for _, name in ipairs { "region", "service", "access_key_id", "secret_access_key" } do
    if not opts[name] then
      core.usage_error(("aws: %s is missing"):format(name))
    end
  end
  for _, name in ipairs(names.sorted_keys(opts)) do
    if not opts[name]:find "^%g+$" then
      core.usage_error(("aws: %s must not be empty or contain spaces or line breaks"):format(name))
    end
  end
end

local function sha256_hex(data)
  return core.hex.encode(crypto.hash("sha256", data))
end

-- Returns the canonical percent-encoding of encoded text. A stray percent sign stands for itself.
local function reencode(text)
  local bytes = text:gsub("%%(%x%x)", core.hex.decode)
  return core.url.encode(bytes)
end

-- Returns the path to send and the path to sign.
local function canonical_path(path, service)
  if path == "" then
    return "/", "/"
  end
  if S3_SERVICES[service] then -- An object key may contain empty segments and dots.
    path = path:gsub("[^/]+", reencode)
    return path, path
  end
  local segments = {}
  for segment in path:gmatch "[^/]+" do
    if segment == ".." then
      segments[#segments] = nil
    elseif segment ~= "." then
      -- The other services expect a second encoding.
      segments[#segments + 1] = core.url.encode(segment)
    end
  end
  if path:find "/$" then
    segments[#segments + 1] = ""
  end
  return path, "/" .. table.concat(segments, "/")
end

-- Sorts and encodes the parameters: "b=x+y&a" becomes "a=&b=x%20y".
local function canonical_query(query)
  local parameters = {}
  for parameter in query:gsub("+", " "):gmatch "[^&]+" do
    local name, value = parameter:match "^([^=]*)=?(.*)$"
    -- A space sorts before all encoded text, which orders the parameters by name and then by value.
    parameters[#parameters + 1] = reencode(name) .. " " .. reencode(value)
  end
  table.sort(parameters)
  return (table.concat(parameters, "&"):gsub(" ", "="))
end

-- Returns the canonical values of the headers that are signed, by lowercase name.
local function canonical_values(fields)
  local values = {}
  for i = 1, #fields, 2 do
    local name = fields[i]:lower()
    local value = fields[i + 1]:gsub("[ \t]+", " "):gsub("^ ", ""):gsub(" $", "")
    if values[name] then
      values[name] = values[name] .. "," .. value
    elseif not UNSIGNED[name] then
      values[name] = value
    end
  end
  return values
end

local function append_header(fields, name, value)
  table.insert(fields, name)
  table.insert(fields, value)
end

-- Appends the headers that a signature requires to request.fields. Returns the result of
-- canonical_values.
local function add_headers(request, opts, host, time)
  local fields = request.fields
  local values = canonical_values(request.fields)
  local function add(name, value)
    append_header(fields, name, value)
    values[name] = value
  end
  for _, name in ipairs { "authorization", "x-amz-date", "x-amz-security-token" } do
    if values[name] then
      core.usage_error(("the header %s cannot be combined with aws"):format(name))
    end
  end
  add("x-amz-date", time)
  if not values.host then
    add("host", host)
  end
  if opts.session_token then
    add("x-amz-security-token", opts.session_token)
  end
  if S3_SERVICES[opts.service] and not values["x-amz-content-sha256"] then
    add("x-amz-content-sha256", sha256_hex(request.body))
  end
  return values
end

local function compute_signature(secret, scope, time, canonical_request)
  local key = "AWS4" .. secret
  for part in scope:gmatch "[^/]+" do
    key = crypto.hmac("sha256", key, part)
  end
  local text = table.concat({ ALGORITHM, time, scope, sha256_hex(canonical_request) }, "\n")
  return core.hex.encode(crypto.hmac("sha256", key, text))
end

-- Signs a request in place. `fields` alternates between header names and values. The URL is
-- rewritten so that the server cannot interpret it differently. A malformed URL is left for the
-- client to reject.
---@param request { method: string, url: string, fields: string[], body: string }
---@param opts mk.AwsOptions
---@param wall_ms integer Unix time of the request
function aws.sign(request, opts, wall_ms)
  check_options(opts)
  local scheme, host, path, query = request.url:match "^(%a+)://([^/?#%c]+)([^?#]*)%??([^#]*)"
  if not scheme then
    return
  end
  local sent_path, signed_path = canonical_path(path, opts.service)
  query = canonical_query(query)
  request.url = scheme .. "://" .. host .. sent_path
  if query ~= "" then
    request.url = request.url .. "?" .. query
  end

  local time = os.date("!%Y%m%dT%H%M%SZ", wall_ms // 1000)
  local values = add_headers(request, opts, host:lower(), time)
  local signed = names.sorted_keys(values)
  local lines = {}
  for i, name in ipairs(signed) do
    lines[i] = name .. ":" .. values[name] .. "\n"
  end
  local signed_list = table.concat(signed, ";")
  local canonical_request = table.concat({
    request.method,
    signed_path,
    query,
    table.concat(lines),
    signed_list,
    values["x-amz-content-sha256"] or sha256_hex(request.body),
  }, "\n")

  local date = time:sub(1, #"YYYYMMDD")
  local scope = table.concat({ date, opts.region, opts.service, "aws4_request" }, "/")
  local signature = compute_signature(opts.secret_access_key, scope, time, canonical_request)
  local authorization = ("%s Credential=%s/%s, SignedHeaders=%s, Signature=%s"):format(
    ALGORITHM,
    opts.access_key_id,
    scope,
    signed_list,
    signature
  )
  append_header(request.fields, "authorization", authorization)
end

return aws
