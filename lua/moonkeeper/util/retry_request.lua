-- The metatable of the values that mk.kv.retry() returns.
return {
  is_retry = true, -- for the host, which treats such a result of any other callback as an error
  __tostring = function(self)
    return self.message
  end,
}
