-- Runs the static check of scripts (lua/moonkeeper/runtime/lint.lua) on a text.
local core = require "moonkeeper.core"
local t = require "moonkeeper.test"
local transcript = require "lib.transcript"

local function lint(text, is_strict)
  t.ok(load(text:gsub("^\239\187\191", ""):gsub("^#[^\n]*", ""), "=input"))
  local check =
    t.ok(load(t.ok(core.request("read_source", "lua/moonkeeper/runtime/lint.lua")), "=lint"))
  local searchers = table.move(package.searchers, 1, #package.searchers, 1, {})
  local warnings = {}
  local add_lint_warning = core.add_lint_warning
  function core.add_lint_warning(warning)
    table.insert(warnings, warning:match "^[^;]*")
  end
  local _, result = pcall(check, function()
    return warnings[1] and table.concat(warnings, ", ") or "ok"
  end, function()
    return { a = text }
  end, is_strict)
  core.add_lint_warning = add_lint_warning
  table.move(searchers, 1, #searchers, 1, package.searchers)
  return (result:gsub("; expected one of.*", "; expected ..."))
end

-- Each command is a script, followed by the results of a node's check and of the strict check.
local function check(name, text)
  t.it(name, function()
    transcript.check(text, function(out, command)
      local script = 'local mk = require "moonkeeper" ' .. command
      local lenient, strict = lint(script, false), lint(script, true)
      out:add(
        lenient == strict and "both: " .. strict or ("node: %s, strict: %s"):format(lenient, strict)
      )
    end)
  end)
end

return { run = lint, check = check }
