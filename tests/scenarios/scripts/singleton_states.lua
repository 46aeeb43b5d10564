-- A singleton whose health check and function follow the keys "check" and "work".
local mk = require "moonkeeper"

mk.singleton("a", function(_, singleton)
  local work = mk.kv.get "work"
  mk.task.sleep(700)
  if work == "fail" then error("work failed", 0) end
  if work == "resign" then singleton:resign(2000) end
end, {
  check = function()
    local check = mk.kv.get "check"
    if check == "raise" then error("check failed", 0) end
    return check == nil, check or nil
  end,
})
