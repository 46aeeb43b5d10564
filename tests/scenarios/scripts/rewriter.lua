-- Answers each change of a key under "in/" with a write, through the API in the setting `via`. The
-- setting `rule` names that write, and `work_ms` is the duration of a call.
local mk = require "moonkeeper"

local RULES = {}

function RULES.same_key(key, value)
  return mk.kv.set(key, (value or 0) + 1)
end

function RULES.toggle(key, value)
  return mk.kv.txn { { op = value and "delete" or "set", key = key, value = not value and 1 or nil } }
end

function RULES.other_key(_, value)
  return mk.kv.set("in/" .. value + 1, value + 1)
end

function RULES.with_log(key, value)
  if key == "in/a" then
    assert(mk.kv.create("in/log/", value))
    return mk.kv.set(key, value + 1)
  end
  return true
end

function RULES.progress(key, value)
  return value ~= 1
    or mk.task.spawn(function()
      for percent = 2, 100 do
        mk.task.sleep(500)
        assert(mk.kv.set(key, percent))
      end
    end)
end

function RULES.total(key, value)
  return key == "in/total" or mk.kv.set("in/total", value)
end

function RULES.until_three(key, value)
  return value >= 3 or mk.kv.set(key, value + 1)
end

local function handle(key, value)
  mk.task.sleep(mk.config.get "work_ms")
  assert(RULES[mk.config.get "rule"](key, value))
end

if mk.config.get "via" == "subscribe" then
  mk.kv.subscribe("rewriter", "in/", function(changes)
    for _, change in ipairs(changes) do
      handle(change.key, change.value)
    end
  end)
else
  mk.task.spawn(mk.kv.follow, "in/", function(name, value)
    if name then
      handle("in/" .. name, value)
    end
  end)
end
