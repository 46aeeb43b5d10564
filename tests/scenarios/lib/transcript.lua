-- Collects lines of output and compares them with the complete expected text.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

local COLUMNS = 110

local Transcript = {}
Transcript.__index = Transcript

local transcript = {}

function transcript.new()
  return setmetatable({ parts = {} }, Transcript)
end

-- Formats a value on one line, with sorted keys and without quotes.
function transcript.show(value)
  if value == mk.null then
    return "null"
  end
  if value == "" then
    return '""'
  end
  if type(value) ~= "table" then
    return tostring(value)
  end
  local parts, fields = {}, {}
  for i, element in ipairs(value) do
    parts[i] = transcript.show(element)
  end
  for key, element in pairs(value) do
    if not parts[key] then
      fields[#fields + 1] = key .. "=" .. transcript.show(element)
    end
  end
  table.sort(fields)
  return "{" .. table.concat(table.move(fields, 1, #fields, #parts + 1, parts), " ") .. "}"
end

function Transcript:write(text)
  table.insert(self.parts, text)
end

-- Adds a line that shows the values.
function Transcript:add(...)
  local words = table.pack(...)
  for i = 1, words.n do
    words[i] = transcript.show(words[i])
  end
  self:write(table.concat(words, " ") .. "\n")
end

local function wrap(line)
  line = line:gsub("%s+$", "")
  if #line <= COLUMNS then
    return line
  end
  local head = line:sub(1, COLUMNS + 1):match "^(.........*%S) " or line:sub(1, COLUMNS)
  return head .. "\n" .. wrap("    " .. line:sub(#head + 1):gsub("^ +", ""))
end

-- Fails unless the transcript, with long lines wrapped, equals the text. A failure prints the
-- transcript.
function Transcript:expect(text)
  local actual = table.concat(self.parts):gsub("[^\n]+", wrap)
  self.parts = {}
  if actual ~= text then
    for line in actual:gmatch "([^\n]*)\n" do
      print("| " .. line)
    end
  end
  t.eq(actual, text)
end

-- Checks a text that consists of commands and their output. A command starts with "> " and
-- continues on lines that start with ">> ". run(out, command) adds the output to the transcript
-- `out`.
function transcript.check(text, run)
  local out, command = transcript.new(), nil
  for line in (text .. "\n"):gmatch "([^\n]*)\n" do
    if command and not line:find "^>> " then
      run(out, command)
      command = nil
    end
    if line:find "^>>? " then
      out:write(line .. "\n")
      command = (command and command .. "\n" or "") .. line:match " (.*)"
    end
  end
  out:expect(text)
end

-- Evaluates an expression or statements. The chunk name is "test", so an error that is attributed
-- to the caller starts with "test:1:".
local EVALUATE = [[
  local environment = setmetatable({ mk = mk }, { __index = _G, __newindex = _G })
  local chunk = load("return table.pack(" .. ... .. ")", "=test", "t", environment)
  local ok, results = pcall(chunk or assert(load(..., "=test", "t", environment)))
  if not ok then return "raises " .. tostring(results) end
  if not chunk then results = { results, n = results == nil and 0 or 1 } end
  for i = 1, results.n do
    local value = results[i]
    if type(value) == "table" and (getmetatable(value) or {}).__tostring then results[i] = tostring(value) end
  end
  return table.unpack(results, 1, results.n)
]]

-- Adds the results of Lua code on a node, if there are any. Global variables persist between calls.
function Transcript:evaluate(node, source)
  local results = table.pack(node:eval(EVALUATE, source))
  if results.n > 0 then
    self:add(table.unpack(results, 1, results.n))
  end
end

-- Like check(), with commands that are Lua code for a node.
function transcript.check_lua(node, text)
  transcript.check(text, function(out, source)
    out:evaluate(node, source)
  end)
end

return transcript
