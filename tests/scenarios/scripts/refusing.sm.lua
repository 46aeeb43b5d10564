-- A state machine whose commands fail in different ways.
local function refuse()
  error { code = "conflict", message = "the shelf is empty", reason = "sold_out" }
end

local function refuse_with(_, code)
  return nil, { code = code, message = "no" }
end

return {
  name = "refusing",
  version = 1,
  init = function() end,
  apply = {
    accept = function()
      return true
    end,
    refuse = refuse,
    refuse_with = refuse_with,
    spin = function()
      while true do
      end
    end, -- luacheck: ignore
    return_function = function()
      return refuse
    end,
  },
  query = { refuse = refuse, refuse_with = refuse_with },
}
