-- Validates a value before it is stored. The prefix is protected, so that `--write` does not cover
-- it, and this route makes the writes.
--
--   $ moonkeeper dev limits.lua
--   $ moonkeeper propose kv protect '{"prefix": "limits/"}'
--   ...
--   $ umask 077; moonkeeper users add ci --write '' --route /limits/ > token
--   ...
--   $ moonkeeper kv set limits/api 0 --token-file token
--   moonkeeper kv set: ...permission...
--   $ curl -s -X PUT -d 0 -H "Authorization: Bearer $(cat token)" localhost:7119/limits/api
--   expected an integer from 1 to 1000
--   $ curl -s -X PUT -d 50 -H "Authorization: Bearer $(cat token)" localhost:7119/limits/api
--   $ moonkeeper kv get limits/api
--   50
local mk = require "moonkeeper"

mk.http.route("PUT", "/limits/:name", function(req)
  local limit = math.tointeger(mk.json.decode(req.body))
  if not limit or limit < 1 or limit > 1000 then
    return { status = 422, body = "expected an integer from 1 to 1000" }
  end
  assert(mk.kv.set("limits/" .. req.params.name, limit))
  return { status = 204 }
end)
