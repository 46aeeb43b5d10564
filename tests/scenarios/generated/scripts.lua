-- Builds scripts from parts.lua. The result depends only on math.random, and therefore on the seed.
local parts = require "parts"

local LOADER = "tests/scenarios/scripts/generated.lua"

local scripts = {}

local function pick(list)
  return list[math.random(#list)]
end

local function indent(text, margin)
  return margin .. text:gsub("\n", "\n" .. margin)
end

local function pick_alternative(group)
  local alternatives = {}
  for alternative in group:sub(2, -2):gmatch "[^|]*" do
    table.insert(alternatives, alternative)
  end
  return pick(alternatives)
end

local function expand(template, next_name, check)
  local margin = template:match "^ *"
  local text = template:sub(#margin + 1):gsub("\n" .. margin, "\n")
  text = text:gsub("%$(%b())", pick_alternative)
  text = text:gsub("( *)%$check ([^\n]*)", function(check_margin, call)
    return indent(expand(check or pick(parts.CHECKS)):format(call), check_margin)
  end)
  return (text:gsub("%$(%a+)", { next = next_name, ms = pick { 100, 400, 1000 } }))
end

-- A script under construction. `templates` has its parts from the outermost to the innermost.
local Chain = {}
Chain.__index = Chain

local function new_chain(is_steady)
  return setmetatable({ templates = {}, traits = {}, is_steady = is_steady }, Chain)
end

function Chain:accepts(part)
  if part.interrupts and self.is_steady then
    return false
  end
  return not part.needs or self.traits[part.needs]
end

-- Appends `count` random parts of a list, by default one.
function Chain:add(list, count)
  for _ = 1, count or 1 do
    local part
    repeat
      part = pick(list)
    until self:accepts(part)
    table.insert(self.templates, part[1])
    self.traits = part.gives or self.traits
    self.fails_at_once = part.fails_at_once or self.fails_at_once
    self.has_ending = list == parts.ENDINGS or self.has_ending
    self.may_never_start = (self.fails_at_once and part.is_detached)
      or (self.has_ending and part.is_late)
      or self.may_never_start
    self.poke = part.poke or self.poke
  end
end

-- `check` is an optional template for all checks, except those of the top-level code.
function Chain:render(check)
  local blocks = { 'local mk = require "moonkeeper"' }
  for i = #self.templates, 2, -1 do
    local body = indent(expand(self.templates[i], "step" .. i, check), "  ")
    table.insert(blocks, ("local function step%d(arg)\n%s\n  return true\nend"):format(i - 1, body))
  end
  table.insert(blocks, expand(self.templates[1], "step1"))
  return table.concat(blocks, "\n")
end

local function make_app(source)
  return { name = "app", script = LOADER, config = { source = source } }
end

-- Completes a chain that is exclusive so far.
local function add_program(chain)
  chain:add(parts.HELPERS, math.random(0, 1))
  if not chain.is_steady then
    chain:add(parts.ENDINGS, math.random(0, 1))
  end
  chain:add(parts.HELPERS, math.random(0, 1))
  chain:add(parts.REGISTRATIONS, pick { 0, 0, 1 })
  chain:add(parts.PROGRAMS)
  return {
    apps = { make_app(chain:render()) },
    update = make_app(chain:render() .. "\n-- version 2"),
    poke = chain.poke,
    is_steady = chain.is_steady,
    has_lock = chain.traits.lock,
    may_never_start = chain.may_never_start,
  }
end

--- Returns a generated.Subject in which a callback runs a program under a lock.
function scripts.locked(is_steady)
  local chain = new_chain(is_steady)
  chain:add(parts.CALLBACKS)
  chain:add(parts.HELPERS, math.random(0, 1))
  if not is_steady then
    chain:add(parts.ENDINGS, pick { 0, 0, 1 })
  end
  chain:add(parts.LOCKS)
  return add_program(chain)
end

--- Returns a generated.Subject in which an exclusive callback runs a program.
function scripts.exclusive(is_steady)
  local chain = new_chain(is_steady)
  chain:add(parts.EXCLUSIVE_CALLBACKS)
  chain:add(parts.INNER_LOCKS, pick { 0, 0, 1 })
  return add_program(chain)
end

--- Returns a generated.Subject that delivers changes. Its update fails the trial.
function scripts.delivering()
  local chain = new_chain(false)
  chain:add(parts.CONSUMERS)
  local delivers = chain.traits.every_node and "every_node" or "once"
  chain:add(parts.LIMITS, pick { 0, 0, 1 })
  chain:add(parts.HELPERS, math.random(0, 2))
  chain:add(parts.SENDERS)
  -- A returned error is easier to lose than a raised one, but one random check would raise it.
  local source = chain:render(pick { parts.RETURN_CHECK, parts.RETURN_CHECK, false })
  local mistyped = source:gsub('"out", "in/"', pick { "%0", '"out", "im/"' })
  return {
    apps = { make_app(source) },
    update = make_app(mistyped .. '\nmk.timer.after(2500, function() error "planted" end)'),
    delivers = delivers,
  }
end

return scripts
