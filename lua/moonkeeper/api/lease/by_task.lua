-- Maps a task to the lease that covers the task and its descendants.
return setmetatable({}, { __mode = "k" })
