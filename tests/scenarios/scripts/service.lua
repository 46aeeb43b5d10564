-- Runs "work" as a singleton with the cleanup command "undo". The configuration holds the
-- singleton's options. The keys sick/NODE and broken/NODE make the health check and the singleton's
-- function fail, respectively.
local mk = require "moonkeeper"

local function flag(name)
  return mk.kv.get(name .. "/" .. mk.info().id, { read = "local" })
end

local opts = mk.config.get("options", {})
if mk.config.get("checks", false) then
  function opts.check()
    local how = flag "sick"
    if how == "hang" then
      mk.task.sleep(60000)
    end
    assert(how ~= "raise", "check error")
    return how ~= "fail"
  end
end

mk.singleton("web", function(held)
  mk.exec.defer { "undo", held.token }
  mk.exec.spawn { "work", held.token }
  assert(not flag "broken", "service error")
  mk.timer.every(200, function()
    mk.emit("web.tick", held.token)
  end)
end, opts)
