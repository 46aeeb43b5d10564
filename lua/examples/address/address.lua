-- Keeps a cloud address on the leader, by comparing the provider's state with the desired one. A
-- late request can misdirect the address for 5 s plus the time to read and move it.
--
--   moonkeeper apps deploy address address.lua
local mk = require "moonkeeper"

local URL = "https://cloud.example/addresses/web"

mk.while_leader("address", function(holder)
  local id = mk.info().id
  while true do
    local response = mk.http.get(URL, { check = true })
    if assert(mk.json.decode(response.body)).host ~= id and holder:is_valid() then
      mk.http.post(URL, { json = { host = id }, timeout_ms = 30000, check = true })
    end
    mk.task.sleep(5000)
  end
end)
