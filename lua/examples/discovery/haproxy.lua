-- Settings of bundled:template. HAProxy balances between the backends that register.lua has
-- registered. A malformed registration becomes a comment in the file. The runner socket gives every
-- administrator of the cluster root access to the host.
--
--   each$  systemctl enable --now moonkeeper-runner@root.socket
--   host1$ moonkeeper apps deploy haproxy bundled:template --config haproxy.lua
--
-- Choose a port that is free; Debian's nginx also listens on port 80.
return {
  templates = {
    {
      destination = "/etc/haproxy/haproxy.cfg",
      user = "root",
      prefixes = { "services/web/" },
      check = { "haproxy", "-c", "-f", "{file}" },
      unit = "haproxy.service",
      reload = {
        "sh",
        "-c",
        [[
    old=$(pgrep -nx haproxy)
    systemctl reload haproxy || exit
    for i in $(seq 50); do new=$(pgrep -nx haproxy) && [ "$new" != "$old" ] && exit; sleep 0.1; done
    echo "haproxy has started no new worker; see its log"; exit 1
  ]],
      },
      serial = true,
      template = [=[
<%
-- Returns nil unless the value is IPV4:PORT, so that no key can inject directives or break the file.
local function parse(value)
  local a, b, c, d, port = tostring(value):match "^(%d+)%.(%d+)%.(%d+)%.(%d+):([1-9]%d*)$"
  if port and math.max(a + 0, b + 0, c + 0, d + 0) <= 255 and port + 0 <= 65535 then
    return ("%d.%d.%d.%d:%d"):format(a, b, c, d, port)
  end
end
%>
defaults
  mode http
  timeout connect 2s
  timeout client 30s
  timeout server 30s
listen web
  bind :80
  balance roundrobin
<% local count = 0 %>
<% for _, service in ipairs(list "services/web/") do %>
  <% if service.name:find "^[%w_.-]+$" and parse(service.value) then count = count + 1 %>
  server <%= service.name %> <%= parse(service.value) %> check
  <% else %>
  # malformed: <%= service.key:gsub("[^%w/_.-]", "?") %>
  <% end %>
<% end %>
<% assert(count > 0, "no service is registered") %>
]=],
    },
  },
}
