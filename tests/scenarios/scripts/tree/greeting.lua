-- A module that scripts/module_user.lua loads from a different directory through lua_path.
return {
  of = function(id)
    return "hello from " .. id
  end,
}
