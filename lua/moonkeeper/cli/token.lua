-- Builds token strings: SECRET@HOST:PORT,...#KEY,... (src/auth/token.h).
local token = {}

local function join_field(members, field)
  local values = {}
  for _, member in ipairs(members) do
    if member[field] ~= "" then
      values[#values + 1] = member[field]
    end
  end
  if #values == 0 then
    return nil
  end
  return table.concat(values, ",")
end

-- Returns the comma-separated client addresses and key hashes of the members. An empty list yields
-- nil.
function token.nodes(members)
  return join_field(members, "client"), join_field(members, "key")
end

-- Builds a token from a secret and the member list returned by the `members` method.
function token.format(secret, members)
  local addresses, keys = token.nodes(members)
  local text = secret
  if addresses then
    text = text .. "@" .. addresses
  end
  if keys then
    text = text .. "#" .. keys
  end
  return text
end

return token
