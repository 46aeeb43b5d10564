-- A state machine with a bug, an endless loop and a rejection. The tests quote its line numbers.
local function crash(st) return st.missing + 1 end

return {
  name = "faulty",
  version = 1,
  apply = {
    crash = crash,
    refuse = function() error "no" end,
    spin = function()
      while true do end -- luacheck: ignore
    end,
  },
  query = { crash = crash },
}
