-- A state machine with named counters.
return {
  name = "tally",
  version = 1,
  init = function(st)
    st.n = {}
  end,
  apply = {
    add = function(st, args)
      assert(math.type(args.by) == "integer", "the increment must be an integer")
      st.n[args.name] = (st.n[args.name] or 0) + args.by
      return st.n[args.name]
    end,
  },
  query = {
    get = function(st, args)
      return st.n[args.name]
    end,
  },
}
