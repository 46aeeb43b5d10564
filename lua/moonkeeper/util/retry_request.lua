-- The metatable of the values that mk.kv.retry() returns.
return {
  -- The script host reads this field. If a callback that does not support mk.kv.retry() returns
  -- such a value, the host treats it as an error.
  is_retry = true,
  __tostring = function(self)
    return self.message
  end,
}
