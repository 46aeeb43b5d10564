-- Leader-only work that runs `beat`, and uses memory in the way that the setting `leak` names.
local mk = require "moonkeeper"
local kept = {}

local function add_chunks()
  for i = 1, 50 do
    kept = { kept, ("x"):rep(900) .. i }
  end
end

local leaks = { chunks = add_chunks }

function leaks.caught()
  pcall(add_chunks)
end

function leaks.array()
  for i = 1, 5000 do
    kept[#kept + 1] = i
  end
end

function leaks.caught_array()
  pcall(leaks.array)
end

function leaks.oversized()
  pcall(string.rep, "x", 1 << 24)
end

function leaks.rare()
  mk.task.sleep(400000)
  local s = kept[1]:rep(3)
  pcall(function()
    return s .. s .. s .. s .. s .. s .. s .. s
  end)
end

function leaks.temporary()
  local list = {}
  while true do
    list = { list, ("x"):rep(90000) }
  end
end

function leaks.sudden()
  while true do
    add_chunks()
  end
end

function leaks.quoted()
  error "the database replied: not enough memory"
end

function leaks.scratch()
  return ("x"):rep(1000000)
end

function leaks.none() end

mk.http.route("POST", "/keep", function(request)
  kept = {}
  for i = 1, tonumber(request.body) do
    kept[i] = ("x"):rep(100000)
  end
  return { status = 200 }
end)
mk.http.route("POST", "/waste", leaks.temporary)
mk.http.route("POST", "/wait", function()
  mk.task.sleep(3000)
  return { status = 200 }
end)
mk.http.route("POST", "/hold", function()
  local list = {}
  for i = 1, 28 do
    list[i] = ("x"):rep(100000)
  end
  mk.task.sleep(2000)
  return { body = tostring(#list) }
end)
mk.http.route("POST", "/output", function()
  mk.task.spawn(function()
    mk.task.sleep(31000) -- A younger request would excuse any task.
    mk.exec.run({ "talk" }, { on_output = leaks.temporary })
  end)
  return { status = 200 }
end)
mk.http.route("POST", "/capture", function()
  mk.exec.run({ "dump" }, { check = true, stderr = "capture" })
  return { status = 200 }
end)

local function leak_forever()
  while true do
    mk.task.sleep(100)
    leaks.array()
  end
end

mk.http.route("POST", "/start/timer", function()
  mk.timer.after(0, function()
    mk.task.spawn_daemon(leak_forever)
  end)
  return { status = 200 }
end)
mk.http.route("POST", "/start/singleton", function()
  mk.singleton("leak", leak_forever)
  return { status = 200 }
end)

mk.on_reload(function()
  error "the leak must not be handed over"
end)

mk.while_leader("work", function()
  while true do
    mk.exec.run { "beat" }
    leaks[mk.config.get "leak"]()
  end
end)
