-- The state machine whose balances mirror.lua copies.
local function add(st, name, amount)
  st.accounts[name] = (st.accounts[name] or 0) + amount
  if st.accounts[name] == 0 then
    st.accounts[name] = nil
  end
end

return {
  name = "bank",
  version = 1,
  init = function(st)
    st.accounts = {}
  end,
  apply = {
    transfer = function(st, args)
      add(st, args.from, -args.amount)
      add(st, args.to, args.amount)
    end,
  },
  query = {
    balances = function(st, args)
      if not args.names then
        return st.accounts -- Above 10,000 rows, read pages with mk.range.
      end
      local balances = {}
      for _, name in ipairs(args.names) do
        balances[name] = st.accounts[name]
      end
      return balances
    end,
  },
}
