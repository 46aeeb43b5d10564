-- luacheck configuration that lists the globals available to the scripts of moonkeeper apps. It reports
-- misspelled variables, and unavailable functions such as os.exit and io.open.
--
-- If this file is named .luacheckrc, run `luacheck .` in its directory. Otherwise, pass it with --config.
-- luacheck may run on Lua 5.1, so patterns in this file must not use %g.
local function fields(names)
  local set = {}
  for name in names:gmatch "%S+" do set[name] = {} end
  return { fields = set }
end

stds.moonkeeper = {
  globals = {
    "_G", "_VERSION", "assert", "collectgarbage", "error", "getmetatable", "ipairs", "load", "next", "pairs",
    "pcall", "print", "rawequal", "rawget", "rawlen", "rawset", "require", "select", "setmetatable", "tonumber",
    "tostring", "type", "xpcall", "unpack",
    coroutine = fields "close create isyieldable resume running status wrap yield",
    debug = fields "gethook getinfo getmetatable getupvalue setmetatable setupvalue traceback upvaluejoin",
    io = fields "popen stderr stdout type",
    math = fields [[abs acos asin atan ceil cos deg exp floor fmod huge log max maxinteger min mininteger modf pi
      rad random randomseed sin sqrt tan tointeger type ult]],
    os = fields "clock date difftime execute getenv time",
    package = fields "config cpath loaded path preload searchers searchpath",
    string = fields "byte char find format gmatch gsub len lower match pack packsize rep reverse sub unpack upper",
    table = fields "concat insert move pack remove sort unpack",
    utf8 = fields "char charpattern codepoint codes len offset",
  },
}
std = "moonkeeper"
max_line_length = false
exclude_files = { ".types", "lua_modules" }
files["**/*.sm.lua"] = { read_globals = { "mk" } }
files["**/*settings*.lua"] = { read_globals = { "dofile" } }
