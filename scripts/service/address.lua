-- Parses IP addresses into a canonical form, so that all representations of an address map to the same
-- singleton.
local address = {}

local function parse_decimal(text, max)
  local value = (text == "0" or text:find "^[1-9]%d?%d?$") and tonumber(text)
  return value and value <= max and value or nil
end

-- Returns the four bytes of an IPv4 address as a list, or nil.
local function parse_ipv4(text)
  local bytes = { text:match "^(%d+)%.(%d+)%.(%d+)%.(%d+)$" }
  for i = 1, 4 do
    bytes[i] = bytes[i] and parse_decimal(bytes[i], 255)
    if not bytes[i] then
      return nil
    end
  end
  return bytes
end

local function parse_groups(text)
  local groups = {}
  for group in (text == "" and "" or text .. ":"):gmatch "([^:]*):" do
    if not group:find "^%x%x?%x?%x?$" then
      return nil
    end
    groups[#groups + 1] = tonumber(group, 16)
  end
  return groups
end

-- Returns the eight 16-bit groups of an IPv6 address as a list, or nil.
local function parse_ipv6(text)
  local before, after = text:match "^(.-)::(.*)$"
  local groups, tail = parse_groups(before or text), parse_groups(after or "")
  if not groups or not tail or before and #groups + #tail > 7 then
    return nil
  end
  while before and #groups + #tail < 8 do
    groups[#groups + 1] = 0
  end
  table.move(tail, 1, #tail, #groups + 1, groups)
  return #groups == 8 and groups or nil
end

-- Abbreviates the longest run of two or more zero groups, or the first such run if there is a tie (RFC 5952).
local function format_ipv6(groups)
  local text = (":%x"):rep(8):format(table.unpack(groups)) .. ":"
  for length = 8, 2, -1 do
    local from, to = text:find((":0"):rep(length) .. ":", 1, true)
    if from then
      return text:sub(2, from - 1) .. "::" .. text:sub(to + 1, -2)
    end
  end
  return text:sub(2, -2)
end

-- Returns the canonical form of an address without a prefix length and whether it is a unicast address
-- that other hosts can reach. Returns nil if the text is not an address.
function address.normalize(text)
  local bytes, groups = parse_ipv4(text), parse_ipv6(text)
  if bytes then
    return table.concat(bytes, "."), bytes[1] > 0 and bytes[1] ~= 127 and bytes[1] < 224
  end
  if groups then
    return format_ipv6(groups), groups[1] > 0 and groups[1] < 0xff00
  end
end

-- Parses "ADDRESS/LENGTH". Returns { ip, cidr, is_ipv6 }, or nil and a message.
function address.parse(text)
  local host, length = text:match "^(.*)/(.*)$"
  local ip, is_unicast = address.normalize(host or text)
  if not ip then
    return nil, ("'%s' is not an IP address such as 10.0.0.100/24 or 2001:db8::100/64"):format(text)
  end
  if not is_unicast then
    return nil, ip .. " is a multicast, loopback or reserved address"
  end
  local is_ipv6 = ip:find ":" ~= nil
  local bits = is_ipv6 and 128 or 32
  if not length or (parse_decimal(length, bits) or 0) == 0 then
    return nil,
      ("'%s' needs a prefix length from 1 to %d, as in %s/%d"):format(
        text,
        bits,
        ip,
        is_ipv6 and 64 or 24
      )
  end
  return { ip = ip, cidr = ip .. "/" .. length, is_ipv6 = is_ipv6 }
end

-- Returns the reason why address.parse rejects the text, or nil.
function address.find_error(text)
  return (select(2, address.parse(text)))
end

return address
