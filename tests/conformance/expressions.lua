-- Returns the source of a random state machine that exercises the compiler: operators without
-- parentheses, every form of call, line breaks between any tokens, and many constants.
-- With is_plain, it avoids what differs between Lua releases, and does not record error messages.
local seed, is_plain = ...
math.randomseed(seed)
local random = math.random

-- N, S and B stand for a number, a string and a Boolean. The first forms of each are not recursive.
local FORMS = {
  N = {
    "n",
    "7",
    "0xe",
    "2.",
    "1e+1",
    ".5",
    "t . n",
    "K",
    "N + N",
    "N - N",
    "N * N",
    "N // 2",
    "N % 5",
    "- N",
    "~ ( N )",
    "( N )",
    "# ( S )",
    "( N & N )",
    "( N | N ~ N )",
    "( N << 1 )",
    "( B and N or N )",
    "( N | ( B and N or N ) )",
    "( N & ( N ) * 2 )",
    "id ( N )",
    "id { N } [ 1 ]",
    "( S ) : len ( )",
    "( function ( ... ) return ... end ) ( N )",
  },
  S = {
    "s",
    "'..'",
    '"]"',
    "[[a\nb]]",
    "id 'x'",
    "t : get ( )",
    "t . s",
    "id [=[)]=]",
    "S .. S",
    "S .. N",
    "N .. S",
    "S .. N .. N",
    "( S )",
    "( B and S or S )",
    "( S ) : upper ( ) : sub ( 1 , 9 )",
    "tostring ( N )",
    "( t ) [ B ]",
    "( { [ S ] = 1 ; S , S } ) [ 2 ]",
    "( function ( ... ) return S .. ... end ) ( S )",
    "( function ( ) if B then return S else return S end end ) ( )",
  },
  B = {
    "true",
    "false",
    "not n",
    "n == 3",
    "n ~= 3",
    "s < 'b'",
    "n >= K",
    "not nil",
    "N < N",
    "N > N",
    "S == S",
    "S <= S",
    "not ( B )",
    "( B )",
    "B and B",
    "( B or B )",
  },
}
local STATEMENTS = {
  "return S",
  "return N",
  "return B",
  "return S , N",
  "local v <const> = S return v",
  "s = S n = N return s",
  "s = S .. 'x' ( id ) ( 1 ) return s",
  "repeat s = S until S ~= 0 return s",
  "s = S :: done :: return s",
  "for _ , v in ipairs { S , S } do s = v if B then break end end return s",
  "return S .. function ( ) end",
}
if not is_plain then
  table.move({ "( 0 / 0 )", "N / N", "N // N", "t . missing" }, 1, 4, #FORMS.N + 1, FORMS.N)
  table.move(
    { "LABEL [ B ]", "( S ) : rep ( S )", "id ( error ) ( S )" },
    1,
    3,
    #FORMS.S + 1,
    FORMS.S
  )
end

local SEPARATORS = { "\n", " -- .. (\n", " --[[ ] ]] " }

local function expand(form, depth)
  return (
    form:gsub("[^ ]+", function(token)
      local forms = FORMS[token]
      if forms then
        return expand(forms[random(depth > 3 and 8 or #forms)], depth + 1)
      end
      return token .. (SEPARATORS[random(16)] or "")
    end)
  )
end

local functions = {}
for i = 1, 12 do
  local constants = {}
  if not is_plain and random(4) == 1 then
    for j = 1, random(240, 270) do
      constants[j] = j + 0.25
    end
  end
  local statement = expand(STATEMENTS[random(#STATEMENTS)], 1)
  if random(2) == 1 then
    statement = statement:gsub(" *([(){},]) *", "%1")
  end
  functions[i] = ("try(function(n, s, t) local _ = { %s } %s end),\n"):format(
    table.concat(constants, ","),
    statement
  )
end

return ([[
local K <const> = 5
local LABEL = { [true] = 'yes', [false] = 'no', n = 4, s = 'field', get = function(self) return self.s end }
local function id(x) return x end
local function try(f) local r = { pcall(f, 3, 'a', LABEL) } return (r[1] or %s) and r end
return { name = 'drawn', version = 1, apply = { f1 = function() return { %s } end } }
]]):format(not is_plain, table.concat(functions))
