local t = require "moonkeeper.test"

local process_slots = {}

--- Uses up the process slots of a node with the program "hog". That takes two apps.
function process_slots.use_up(c, id)
  t.ok(c:deploy("filler", "tests/scenarios/scripts/filler.lua", { trial_ms = 0 }))
  t.ok(c:node(id):eval [[mk.emit "filler.start"
    return mk.task.spawn(function()
      repeat until not mk.exec.spawn({ "hog" }, { stdout = "drop", stderr = "drop" })
      mk.task.event():wait()
    end) and true]])
  c:run_for(1000)
end

return process_slots
