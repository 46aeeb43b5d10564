-- Parses IP addresses into a canonical form, so that all representations of an address map to the
-- same singleton.
local address = {}

local IPV6_GROUPS = 8
-- The first byte or group of an address tells its purpose.
local IPV4_LOOPBACK = 127
local IPV4_MULTICAST_MIN = 224
local IPV6_MULTICAST_MIN = 0xff00

-- Returns the value of up to three digits without a leading zero, or nil if they are invalid or
-- exceed `max`.
local function parse_decimal(text, max)
  if text ~= "0" and not text:find "^[1-9]%d?%d?$" then
    return nil
  end
  local value = tonumber(text)
  if value > max then
    return nil
  end
  return value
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

-- Returns the values of hexadecimal groups that are separated by single colons, or nil.
local function parse_groups(text)
  local groups = {}
  if text == "" then
    return groups
  end
  for group in (text .. ":"):gmatch "([^:]*):" do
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
  local groups = parse_groups(before or text)
  local tail = parse_groups(after or "")
  if not groups or not tail then
    return nil
  end
  if before then -- "::" stands for at least one zero group.
    local omitted = IPV6_GROUPS - #groups - #tail
    if omitted < 1 then
      return nil
    end
    for _ = 1, omitted do
      table.insert(groups, 0)
    end
  end
  table.move(tail, 1, #tail, #groups + 1, groups)
  return #groups == IPV6_GROUPS and groups or nil
end

-- Abbreviates the longest run of two or more zero groups, or the first such run if there is a tie
-- (RFC 5952).
local function format_ipv6(groups)
  -- With a colon at each end, every group is between two colons, wherever the run is.
  local text = (":%x"):rep(IPV6_GROUPS):format(table.unpack(groups)) .. ":"
  for length = IPV6_GROUPS, 2, -1 do
    local from, to = text:find((":0"):rep(length) .. ":", 1, true)
    if from then
      return text:sub(2, from - 1) .. "::" .. text:sub(to + 1, -2)
    end
  end
  return text:sub(2, -2)
end

-- Returns the canonical form of an address without a prefix length and whether it is a unicast
-- address that other hosts can reach. Returns nil if the text is not an address.
function address.normalize(text)
  local bytes = parse_ipv4(text)
  local groups = parse_ipv6(text)
  if bytes then
    local is_unicast = bytes[1] > 0 and bytes[1] ~= IPV4_LOOPBACK and bytes[1] < IPV4_MULTICAST_MIN
    return table.concat(bytes, "."), is_unicast
  end
  if groups then
    local is_unicast = groups[1] > 0 and groups[1] < IPV6_MULTICAST_MIN
    return format_ipv6(groups), is_unicast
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
  local prefix_bits = parse_decimal(length or "", bits)
  if not prefix_bits or prefix_bits == 0 then
    local usual_bits = is_ipv6 and 64 or 24
    local message = "'%s' needs a prefix length from 1 to %d, as in %s/%d"
    return nil, message:format(text, bits, ip, usual_bits)
  end
  return { ip = ip, cidr = ip .. "/" .. length, is_ipv6 = is_ipv6 }
end

-- Returns the reason why address.parse rejects the text, or nil.
function address.find_error(text)
  return (select(2, address.parse(text)))
end

return address
