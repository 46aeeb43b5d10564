std = "lua54"
max_line_length = 110
-- State machines cannot call require; the sandbox provides mk as a global.
files["**/*.sm.lua"] = { read_globals = { "mk" } }
