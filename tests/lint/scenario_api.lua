-- Prints the functions, options and faults that the scenario API implements, for scenario_api.py.
local check = require "moonkeeper.test.check"
local faults = require "moonkeeper.test.faults"
local names = require "moonkeeper.util.names"
local t = require "moonkeeper.test"

-- Returns the options that the error for an unknown one lists.
local function list_expected(call)
  local _, err = pcall(call, { no_such_option = 1 })
  local options = {}
  for name in
    tostring(err):match "expected ([^\n]*)":gsub("one of ", ""):gsub(" or ", " "):gmatch "[%w_]+"
  do
    table.insert(options, name)
  end
  return options
end

local options = { it = list_expected(function(opts)
  t.it("a test", print, opts)
end) }

t.it("lists the API", function()
  local c <close> = t.cluster { n = 1 }
  local owners = { ["t."] = t, ["Cluster:"] = getmetatable(c), ["Node:"] = getmetatable(c:node(1)) }
  for prefix, owner in pairs(owners) do
    for name in pairs(owner) do
      if not name:find "^__" then
        print("defines " .. prefix .. name)
      end
    end
  end
  for method, known in pairs(check.OPTIONS) do
    options[method] = names.sorted_keys(known)
  end
  options.inject = list_expected(function(opts)
    c:inject(opts)
  end)
  options.wait_action = list_expected(function(opts)
    c:wait_action(opts)
  end)
  for method, known in pairs(options) do
    print(("options of %s: %s;"):format(method, table.concat(known, " ")))
  end
  for _, name in ipairs(faults.NAMES) do
    print("injects " .. name)
  end
end)
