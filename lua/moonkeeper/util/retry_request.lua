-- The metatable of the values that mk.kv.retry() returns.
return {
  __tostring = function(self)
    return self.reason
  end,
}
