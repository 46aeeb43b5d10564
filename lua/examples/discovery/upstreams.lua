-- Settings of bundled:template. Port 8000 of every host leads to the backends that register.lua has
-- registered. The runner socket gives every administrator of the cluster root access to the host.
--
--   each$  systemctl enable --now nginx moonkeeper-runner@root.socket
--   host1$ moonkeeper apps deploy nginx bundled:template --config upstreams.lua
--
-- To preview the file, which skips the invalid address:
--
--   $ moonkeeper dev
--   $ moonkeeper kv set services/web/n1 10.0.0.1:8080
--   ...
--   $ moonkeeper kv set services/web/typo 10.0.0.2:80000
--   ...
--   $ moonkeeper template render upstreams.lua
--   upstream web {
--     server 10.0.0.1:8080;
--   }
--   server { listen 8000; location / { proxy_pass http://web; } }
return {
  templates = {
    {
      destination = "/etc/nginx/conf.d/web.conf",
      user = "root",
      unit = "nginx.service",
      prefixes = { "services/web/" },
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
upstream web {
<% local count = 0 %>
<% for _, service in ipairs(list "services/web/") do %>
  <% if parse(service.value) then count = count + 1 %>
  server <%= parse(service.value) %>;
  <% end %>
<% end %>
<% assert(count > 0, "no backend is registered") %>
}
server { listen 8000; location / { proxy_pass http://web; } }
]=],
    },
  },
}
