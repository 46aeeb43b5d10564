-- Tests a string for a literal prefix, in which string.find() would see a pattern.

---@param text string
---@param prefix string
---@return boolean
return function(text, prefix)
  return text:sub(1, #prefix) == prefix
end
