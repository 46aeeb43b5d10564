-- Detects new events in successive timelines, which may come from different nodes.

--- Returns a function that tests whether an event is new, has recurred or has a new cause. A previously seen
--- event does not count as new merely because it comes from a node with an older copy of the history, has
--- lost its cause because older records were discarded, or has been merged with another node's report.
---@return fun(event: table): boolean
return function()
  local counts, causes = {}, {} -- highest count per event ID; set of "ID CAUSE" strings
  return function(event)
    local is_new = true
    for _, id in ipairs { event.id, table.unpack(event.merged_ids or {}) } do
      local count = counts[id] or 0
      is_new, counts[id] = is_new and event.count > count, math.max(event.count, count)
    end
    if event.cause and event.cause ~= "unknown" then
      local key = event.id .. " " .. event.cause
      is_new, causes[key] = is_new or not causes[key], true
    end
    return is_new
  end
end
