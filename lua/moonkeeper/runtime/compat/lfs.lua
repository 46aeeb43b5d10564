-- LuaFileSystem would block the script thread, but Penlight requires it even to manipulate path
-- names.
return {
  lfs = require("moonkeeper.runtime.compat").unsupported(
    "lfs.",
    "attributes chdir currentdir dir link lock mkdir rmdir symlinkattributes touch unlock"
  ),
}
