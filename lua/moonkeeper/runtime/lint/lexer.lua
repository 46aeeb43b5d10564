-- Splits Lua source text into tokens. The text must already be known to compile.
local KEYWORDS = {}
for word in
  ([[and break do else elseif end false for function goto if in local nil not or repeat return
  then true until while]]):gmatch "%a+"
do
  KEYWORDS[word] = true
end
local LONG_OPERATORS = {
  ["=="] = true,
  ["~="] = true,
  ["<="] = true,
  [">="] = true,
  ["<<"] = true,
  [">>"] = true,
  ["//"] = true,
  ["::"] = true,
  [".."] = true,
}

-- Returns the position after the long bracket that opens at `at`, or nil if none does.
local function skip_long_bracket(text, at)
  local level = text:match("^%[(=*)%[", at)
  if not level then
    return nil
  end
  local _, last = text:find("]" .. level .. "]", at, true)
  return last + 1
end

local function skip_comment(text, at)
  local past = skip_long_bracket(text, at + #"--")
  if past then
    return past
  end
  return text:find("[\r\n]", at) or #text + 1
end

local function skip_space_and_comments(text, at)
  at = text:match("^%s*()", at)
  while text:find("^%-%-", at) do
    at = text:match("^%s*()", skip_comment(text, at))
  end
  return at
end

local function skip_quoted(text, at, quote)
  local stop = "[\\" .. quote .. "]"
  at = text:find(stop, at + 1)
  while text:sub(at, at) ~= quote do
    at = text:find(stop, at + 2) -- Skips a backslash and the character that it escapes.
  end
  return at + 1
end

local function skip_number(text, at)
  local signed_exponent = text:find("^0[xX]", at) and "^[pP][+-]" or "^[eE][+-]"
  at = text:match("^[%w.]*()", at)
  -- The match has stopped at the sign of an exponent, as in 1e-3, if its last character begins one.
  if text:find(signed_exponent, at - 1) then
    return text:match("^%d*()", at + 1)
  end
  return at
end

-- Reads the first token at or after `at`. Returns its kind, its position, the position after it and
-- its value. The kind is "name", "string", "number", "eof", or the keyword or operator itself. Only
-- names, numbers and quoted strings without escape sequences have a value.
return function(text, at)
  at = skip_space_and_comments(text, at)
  local word = text:match("^[%a_][%w_]*", at)
  if KEYWORDS[word] then
    return word, at, at + #word
  end
  if word then
    return "name", at, at + #word, word
  end
  local first = text:sub(at, at)
  if first == "" then
    return "eof", at, at
  end
  if first == '"' or first == "'" then
    local past = skip_quoted(text, at, first)
    local value = text:sub(at + 1, past - 2)
    if value:find("\\", 1, true) then
      value = nil
    end
    return "string", at, past, value
  end
  local past = first == "[" and skip_long_bracket(text, at)
  if past then
    return "string", at, past
  end
  if text:find("^%.?%d", at) then
    past = skip_number(text, at)
    return "number", at, past, tonumber(text:sub(at, past - 1))
  end
  if text:find("^%.%.%.", at) then
    return "...", at, at + 3
  end
  local pair = text:sub(at, at + 1)
  if LONG_OPERATORS[pair] then
    return pair, at, at + 2
  end
  return first, at, at + 1
end
