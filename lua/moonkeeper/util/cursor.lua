-- Cursors over the `range` RPC method, for mk.kv and bundled:etcd. Not part of the public API.
local core = require "moonkeeper.core"

local cursor = {}

--- A cursor over a key range. The cursor pins a snapshot on the node until the last page is read or
--- the cursor is closed.
---@class mk.Cursor
---@field page table The latest reply. Its `cursor` field is nil on the last page. A stored value that is a
--- table has the form { MESSAGEPACK }.
local Cursor = {}
Cursor.__index = Cursor

--- Starts a range read. Returns a cursor positioned at the first page, or nil and an error.
function cursor.open(args, opts)
  local page, err = core.request_records("range", args, opts)
  if not page then
    return nil, err
  end
  return setmetatable({ page = page }, Cursor)
end

--- Moves to the next page and returns it, or nil and an error.
---
--- The arguments are for a *prepared* cursor, which serves a read within a transaction. It is
--- opened before the commit with the argument `prepare`, which only checks and measures the range.
--- The first advance() then selects the state to read: that after the log entry `revision` and the
--- first `change_count` changes of the next entry. All other calls have no arguments.
function Cursor:advance(revision, change_count)
  local page, err =
    core.request_records("range_next", self.page.cursor, self.page.offset, revision, change_count)
  self.page = page or self.page
  return page, err
end

function Cursor:close()
  if self.page.cursor then
    core.notify("range_close", self.page.cursor)
  end
  self.page.cursor = nil
end

Cursor.__close = Cursor.close

return cursor
