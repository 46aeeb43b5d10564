-- Decides whether this node can hold an address. Each step returns a true value, or nil and a message.
local mk = require "moonkeeper"
local address = require "vip.address"
local interface = require "vip.interface"
local run = require "vip.command"

local check = {}

-- Configuration rule for the `check` setting.
check.rule = { type = "table", fields = {
  http = { type = "string", check = function(url)
    return not url:find "^https?://[^/%s]%S*$" and "must be a URL such as http://127.0.0.1:8080/health"
  end },
  argv = { type = "table", min = 1, items = { type = "string" } },
}, check = function(service)
  return (service.http == nil) == (service.argv == nil) and "must have exactly one of http and argv"
end }

-- Fails if the virtual IP address is also a member's peer address. Such an address would be removed as stale,
-- which would disconnect the member.
local function check_members(vip)
  local members, err = mk.cluster.members()
  if not members then return nil, "cannot list the members: " .. tostring(err) end
  for _, member in ipairs(members) do
    if address.normalize(member.addr:match "^%[?(.-)%]?:%d+$" or "") == vip.ip then
      return nil, ("%s is the peer address of %s"):format(vip.ip, member.id)
    end
  end
  return true
end

-- The message omits the URL, which can contain credentials.
local function check_http(url)
  local response, err = mk.http.get(url)
  if not response then return nil, "the HTTP check failed: " .. err.code end
  if response.status // 100 ~= 2 then return nil, "the HTTP check returned status " .. response.status end
  return true
end

local function check_service(service)
  if service.http then return check_http(service.http) end
  return run(("`%s`"):format(service.argv[1]), service.argv)
end

-- Runs the checks that must succeed once before this node is eligible to hold the address. Otherwise, a
-- preferred node without permission to configure the interface would repeatedly take the address from a
-- healthy holder.
local function prepare(vip)
  for _, step in ipairs { check_members, interface.check_permission, interface.remove_stale } do
    local ok, reason = step(vip)
    if not ok then return nil, reason end
  end
  return true
end

-- Returns a health check function for mk.singleton. The timeout is enforced by mk.singleton. `service` is the
-- value of the `check` setting, or nil.
function check.new(vip, service)
  local is_prepared = false
  return function()
    local ok, reason = true, nil
    if not is_prepared then ok, reason = prepare(vip) end
    is_prepared = ok
    if ok then ok, reason = interface.check_link(vip) end
    if ok and service then ok, reason = check_service(service) end
    return ok, reason
  end
end

return check
