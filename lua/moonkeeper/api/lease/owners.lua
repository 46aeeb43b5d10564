-- Maps a task to another one that owns the leases which it grants. Any other task owns them itself.
return setmetatable({}, { __mode = "k" })
