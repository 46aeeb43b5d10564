--- Stores the results of operations that tend to differ between CPUs.
local function attempt(f, ...)
  return tostring(select(2, pcall(f, ...)))
end

local function combine(a, b)
  return {
    a + b,
    a - b,
    a * b,
    a / b,
    a % b,
    a // b,
    a * b + a,
    math.fmod(a, b),
    math.sqrt(a),
    a < b,
  }
end

return {
  name = "portable",
  version = 1,
  apply = {
    numbers = function(st, _, meta)
      local values = { 0.0, -0.0, 0.1, -1 / 3, 5e-324, 1e308, 0x1p63, math.huge, meta.random() }
      st.numbers = {}
      for i, a in ipairs(values) do
        local row = {
          text = { a .. "", ("%a %.17g %f"):format(a, a, a), attempt(string.format, "%d", a) },
          rounded = {
            math.floor(a),
            math.ceil(-a),
            math.tointeger(a) or false,
            a < math.maxinteger,
          },
        }
        for j, b in ipairs(values) do
          row["with " .. j] = combine(a, b)
        end
        st.numbers[i] = row
      end
      st.integers =
        { math.mininteger // -1, math.mininteger % -1, 1 << 64, -1 >> 1, tonumber "0x1p-1074" }
    end,

    -- char is signed on x86-64 and unsigned on arm64.
    bytes = function(st)
      local set, list = {}, {}
      for byte = 0, 255 do
        local c = string.char(byte)
        local found = c:find "[%w\127-\200]"
        set[c] = { c:upper(), c < "a", found or false, ("%q"):format(c), utf8.len(c) or false }
      end
      for c in pairs(set) do
        list[#list + 1] = c
      end
      st.set, st.order = set, table.concat(list)
      table.sort(list, function(a, b)
        return a > b
      end)
      st.reversed = table.concat(list)
    end,

    -- Whether this exhausts the budget depends on the sizes of Lua's objects.
    allocate = function(st, count)
      for i = 1, count do
        local _ = {
          i,
          tostring(i),
          function()
            return i
          end,
        }
      end
      st.allocated = count
    end,
  },
}
