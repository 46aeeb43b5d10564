-- Maps a task to the lease of the lock that covers the task and its descendants.
return setmetatable({}, { __mode = "k" })
