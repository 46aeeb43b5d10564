-- Maps a task to another task that owns the leases which it grants. Any other task owns them itself.
return setmetatable({}, { __mode = "k" })
