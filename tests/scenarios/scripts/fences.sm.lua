-- A state machine that returns the leadership token of its command, or 0.
return {
  name = "fences",
  version = 1,
  init = function() end,
  apply = {
    show = function(_, _, meta)
      return meta.fence or 0
    end,
  },
}
