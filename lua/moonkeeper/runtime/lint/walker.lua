-- Walks the syntax of a Lua file (Lua 5.4 manual, section 9) and follows values through variables. The text
-- must already be known to compile. No tree is built, so large files need little memory.
--
-- A value is a table that holds what is known about an expression. The walker creates these values, and
-- the rules create all others:
--   { at, string }  a string literal, where `at` is its byte offset in the text
--   { at, keys }    a table constructor, with { name, at, value } for each key that is a constant string,
--                   and its other string literals in `words`
--   { returns }     a function, with the first value of each of its return statements
--   UNKNOWN         anything else
--
-- In `local a, b = f()`, `b` has the value in the field `second` of the call's value, if there is one.
--
-- A method that is named after a part of the grammar consumes that part.
--
-- The rules are the caller's functions (lint.Rules). For `local x = a.b(1)`, the walker calls
-- global("a"), index for `b`, open_call, close_call and finally bind, whose result is the value of
-- each later use of `x`.
local core = require "moonkeeper.core"
local read_token = require "moonkeeper.runtime.lint.lexer"

---@class lint.Rules
---@field global fun(name: string): table? Returns the value of a global variable.
---@field bind fun(value: table): table Returns the value of a variable that is initialized with `value`.
---@field index fun(value: table, name: string, at: integer, is_method: boolean): table? Returns a field.
---@field open_call fun(callee: table): table<integer, table[]>? Returns callback parameters by position.
---@field close_call fun(callee: table, arguments: table[], at: integer): table? Returns the first result.
---@field discard fun(value: table) Receives the first result of a call that is a statement.
---@field test fun(value: table) Receives a condition, or an operand of any operator but `#`.
---@field read fun(value: table) Receives the `t` of `t[key]` and `#t`.

---@class lint.Assignments The targets of the assignments in a file.
---@field variables table<integer|string, true> Locals by the position of their declaration, globals by name.
---@field fields table<string, true> By name, regardless of the table.

local UNKNOWN = {}

local function set_of(words)
  local set = {}
  for word in words:gmatch "%S+" do
    set[word] = true
  end
  return set
end

local UNARY = set_of "not - # ~"
local BINARY = set_of "+ - * / // % ^ .. == ~= < <= > >= and or & | ~ << >>"
local CONSTANTS = set_of "nil true false number ..."
local ARGUMENTS = set_of "( { string"
local BLOCK_ENDS = set_of "end else elseif until eof"

---@class lint.Walker
---@field text string
---@field rules lint.Rules
---@field kind string Of the current token: "name", "string", "number", "eof", a keyword or an operator.
---@field at integer Its position.
---@field past integer The position after it.
---@field value string? Its value.
---@field scope table The innermost scope, { variables, outer }, with { at, value } for each variable's name.
---@field current_function table The value of the innermost function.
---@field assigned lint.Assignments Assignments found by an earlier walk.
---@field found lint.Assignments Assignments found by this walk.
local Walker = {}
Walker.__index = Walker

-- Tokens and scopes -------------------------------------------------------------------------------

-- Consumes the current token and returns its value and position.
function Walker:take()
  local value = self.value
  local at = self.at
  core.reset_budget() -- A large file must not exceed the limit on CPU time without yielding.
  self.kind, self.at, self.past, self.value = read_token(self.text, self.past)
  return value, at
end

-- Consumes the current token if it is of that kind.
function Walker:accept(kind)
  if self.kind ~= kind then
    return false
  end
  self:take()
  return true
end

function Walker:open_scope()
  self.scope = { variables = {}, outer = self.scope }
end

function Walker:close_scope()
  self.scope = self.scope.outer
end

-- A variable that is assigned anywhere has no known value, even before the assignment.
function Walker:declare(name, at, value)
  local variable = { at = at, value = UNKNOWN }
  if value and not self.assigned.variables[at] then
    variable.value = self.rules.bind(value)
  end
  self.scope.variables[name] = variable
end

function Walker:find_local(name)
  local scope = self.scope
  while scope and not scope.variables[name] do
    scope = scope.outer
  end
  return scope and scope.variables[name]
end

-- Expressions -------------------------------------------------------------------------------------

function Walker:function_body(parameters, is_method)
  local outer = self.current_function
  local result = { returns = {}, uses = 0, parameter = { uses = 0, reads = {} } }
  parameters = parameters or { result.parameter }
  self.current_function = result
  self:open_scope()
  if is_method then
    self:declare("self", self.at)
  end
  self:take() -- (
  local position = 1
  while not self:accept ")" do
    local name, at = self:take()
    if name then
      self:declare(name, at, parameters[position])
    end
    self:accept ","
    position = position + 1
  end
  self:block()
  self:take() -- end
  self:close_scope()
  self.current_function = outer
  return result
end

function Walker:table_constructor()
  local result = { at = self.at, keys = {}, words = {} }
  self:take() -- {
  while not self:accept "}" do
    local name, at
    if self:accept "[" then
      at = self.at
      name = self:expression().string
      self:take() -- ]
    elseif self.kind == "name" and read_token(self.text, self.past) == "=" then
      name, at = self:take()
    end
    self:accept "="
    local value = self:expression()
    if name then
      table.insert(result.keys, { name = name, at = at, value = value })
    elseif value.string then
      table.insert(result.words, value.string)
    end
    if not self:accept "," then
      self:accept ";"
    end
  end
  return result
end

-- If the expression at position i is a function, callbacks[i] has the values of its parameters.
function Walker:expression_list(callbacks)
  local values = {}
  repeat
    values[#values + 1] = self:expression(callbacks and callbacks[#values + 1])
  until not self:accept ","
  return values
end

function Walker:call(callee)
  local at = self.at
  local callbacks = self.rules.open_call(callee)
  local arguments = {}
  if self:accept "(" then
    if self.kind ~= ")" then
      arguments = self:expression_list(callbacks)
    end
    self:take() -- )
  else
    arguments[1] = self:operand()
  end
  return self.rules.close_call(callee, arguments, at) or UNKNOWN
end

-- Reads a name or a parenthesized expression with its fields and calls. The second result describes the
-- expression as the target of an assignment: { variable } or { field, read }, with a key of lint.Assignments.
function Walker:suffixed_expression()
  local value, target
  if self:accept "(" then
    value = self:expression()
    self:take() -- )
  else
    local name = self:take()
    local variable = self:find_local(name)
    if variable then
      value = variable.value
      target = { variable = variable.at }
      if value.uses then
        value.uses = value.uses + 1
      end
    else
      value = self.rules.global(name) or UNKNOWN
      target = { variable = name }
    end
  end
  while true do
    if self.kind == "." or self.kind == ":" then
      local is_method = self.kind == ":"
      self:take()
      local name, at = self:take()
      target = { field = name }
      if value.reads then
        target.read = { name = name, at = at }
        table.insert(value.reads, target.read)
      end
      if self.assigned.fields[name] then
        value = UNKNOWN
      else
        value = self.rules.index(value, name, at, is_method) or UNKNOWN
      end
    elseif self:accept "[" then
      self.rules.read(value)
      value = UNKNOWN
      target = { field = self:expression().string }
      self:take() -- ]
    elseif ARGUMENTS[self.kind] then
      value = self:call(value)
    else
      return value, target
    end
  end
end

-- `parameters` holds the values of the parameters in case the operand is a function.
function Walker:operand(parameters)
  if self.kind == "string" then
    local text, at = self:take()
    return { at = at, string = text }
  elseif self.kind == "{" then
    return self:table_constructor()
  elseif self:accept "function" then
    return self:function_body(parameters)
  elseif CONSTANTS[self.kind] then
    self:take()
  else
    return (self:suffixed_expression())
  end
  return UNKNOWN
end

-- Precedence does not matter, because the result of every operator is unknown.
function Walker:expression(parameters)
  local has_operator = false
  while true do
    local unary
    while UNARY[self.kind] do
      unary = self.kind
      self:take()
    end
    local value = self:operand(parameters)
    has_operator = has_operator or unary or BINARY[self.kind]
    if not has_operator then
      return value
    end
    if unary == "#" then
      self.rules.read(value)
    else
      self.rules.test(value)
    end
    if not BINARY[self.kind] then
      return UNKNOWN
    end
    self:take()
  end
end

-- Statements --------------------------------------------------------------------------------------

function Walker:note_assignment(target)
  if target.variable then
    self.found.variables[target.variable] = true
  end
  if target.field then
    self.found.fields[target.field] = true
  end
  if target.read then
    target.read.is_assignment = true
  end
end

function Walker:call_or_assignment()
  repeat
    local value, target = self:suffixed_expression()
    if self.kind == "," or self.kind == "=" then
      self:note_assignment(target)
    else
      self.rules.discard(value)
    end
  until not self:accept ","
  if self:accept "=" then
    self:expression_list()
  end
end

function Walker:scoped_block()
  self:open_scope()
  self:block()
  self:close_scope()
end

-- Reads the names that `local` or `for` declares, and the expressions after them.
function Walker:declaration()
  local variables = {}
  repeat
    local name, at = self:take()
    table.insert(variables, { name = name, at = at })
    if self:accept "<" then
      self:take() -- const or close
      self:take() -- >
    end
  until not self:accept ","
  if self:accept "=" or self:accept "in" then
    return variables, self:expression_list()
  end
  return variables, {}
end

-- Each function is called after its first token has been consumed.
---@type table<string, fun(self: lint.Walker)>
local statements = {}

statements[";"] = function() end
statements["break"] = function() end
statements["goto"] = Walker.take

statements["::"] = function(self)
  self:take() -- the label
  self:take() -- ::
end

statements["return"] = function(self)
  if not BLOCK_ENDS[self.kind] and self.kind ~= ";" then
    table.insert(self.current_function.returns, self:expression_list()[1])
  end
end

statements["do"] = function(self)
  self:scoped_block()
  self:take() -- end
end

-- The body is read as a `do` statement.
statements["while"] = function(self)
  self:expression()
end

statements["repeat"] = function(self)
  self:open_scope()
  self:block()
  self:take() -- until
  self:expression()
  self:close_scope()
end

statements["if"] = function(self)
  repeat
    self.rules.test(self:expression())
    self:take() -- then
    self:scoped_block()
  until not self:accept "elseif"
  if self:accept "else" then
    self:scoped_block()
  end
  self:take() -- end
end

statements["for"] = function(self)
  local variables = self:declaration()
  self:take() -- do
  self:open_scope()
  for _, variable in ipairs(variables) do
    self:declare(variable.name, variable.at)
  end
  self:block()
  self:close_scope()
  self:take() -- end
end

statements["function"] = function(self)
  local name = self:take()
  local variable = self:find_local(name)
  local target = { variable = variable and variable.at or name }
  local is_method = false
  while self.kind ~= "(" do
    is_method = self.kind == ":"
    self:take()
    target = { field = (self:take()) }
  end
  self:note_assignment(target)
  local UNKNOWN_PARAMETERS <const> = nil
  self:function_body(UNKNOWN_PARAMETERS, is_method)
end

statements["local"] = function(self)
  if self:accept "function" then
    local name, at = self:take()
    self:declare(name, at) -- The body can refer to the function.
    return self:declare(name, at, self:function_body())
  end
  local variables, values = self:declaration()
  if #variables == 2 and #values == 1 then
    values[2] = values[1].second
  end
  for i, variable in ipairs(variables) do
    self:declare(variable.name, variable.at, values[i])
  end
end

function Walker:block()
  while not BLOCK_ENDS[self.kind] do
    local statement = statements[self.kind]
    if statement then
      self:take()
      statement(self)
    else
      self:call_or_assignment()
    end
  end
end

-- Walks `text` and returns the targets of its assignments. Pass the result of one walk as `assigned` to the
-- next, so that those targets are treated as unknown.
---@param rules lint.Rules
---@param assigned lint.Assignments?
---@return lint.Assignments
return function(text, rules, assigned)
  -- Like the compiler, skip a byte order mark and a "#!" line.
  local start = text:match "^\239\187\191()" or 1
  local self = setmetatable({
    text = text,
    rules = rules,
    current_function = { returns = {} },
    past = text:match("^#[^\n]*()", start) or start,
    assigned = assigned or { variables = {}, fields = {} },
    found = { variables = {}, fields = {} },
  }, Walker)
  self:take() -- Reads the first token.
  self:scoped_block()
  return self.found
end
