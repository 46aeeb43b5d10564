-- Detects new events in successive timelines, which may come from different nodes.
--
-- moonkeeper/apps/history/timeline.lua describes timelines and the fields of their events.

--- Returns a function that tests whether an event is new, has recurred or has a new cause. A
--- previously seen event does not count as new merely because it comes from a node with an older
--- copy of the history, has lost its cause because older records were discarded, or has been merged
--- with another node's report.
---@return fun(event: table): boolean
return function()
  local counts = {} -- the highest count that has been seen, by event ID
  local causes = {} -- the set of the strings "ID CAUSE" that have been seen
  return function(event)
    -- The event is new only if its count is higher than before under each of its IDs. A merged
    -- event may already have been seen under the ID of any of its reports.
    local is_new = true
    local ids = { event.id, table.unpack(event.merged_ids or {}) }
    for _, id in ipairs(ids) do
      local seen_count = counts[id] or 0
      if event.count > seen_count then
        counts[id] = event.count
      else
        is_new = false
      end
    end
    if event.cause and event.cause ~= "unknown" then
      local key = event.id .. " " .. event.cause
      if not causes[key] then
        causes[key] = true
        is_new = true
      end
    end
    return is_new
  end
end
