-- The listing of a watch: the existing keys, which it has read in pages. Part of ../watch.lua,
-- which declares watch.State and requests the pages.
local listing = {}

-- Returns true if a listing must begin, or if the reader has consumed a page that is not the last.
---@param watch watch.State
function listing.needs_page(watch)
  if watch.must_list then
    return true
  end
  local listed = watch.listed
  return listed and not listed.is_last and listed.first > #listed.items
end

-- Returns true if the listing already reflects the event. Each page was read at its own index. The
-- first event that is newer than all pages discards them.
---@param watch watch.State
function listing.reflects(watch, event)
  local pages = watch.pages
  if not pages then
    return false
  end
  -- For example, the keys up to "m" were read at index 10, and the rest at 14. The listing then
  -- reflects a change of "x" at 12, but not a change of "a" at 12.
  if event.index > pages[#pages].index then
    watch.pages = nil -- All later events are also newer than the listing.
    return false
  end
  -- A binary search finds the page that covers the key. It never examines the last page, which has
  -- no `upto`.
  local low = 1
  local high = #pages
  while low < high do
    local middle = (low + high) // 2
    if event.key <= pages[middle].upto then
      high = middle
    else
      low = middle + 1
    end
  end
  return event.index <= pages[low].index
end

-- Returns the next event of the listing, and removes it from the current page.
---@param watch watch.State
function listing.take_event(watch)
  local listed = assert(watch.listed)
  local item = listed.items[listed.first]
  if not item then -- After any page but the last, next() would have requested another one.
    watch.listed = nil
    -- The first page is the oldest, so the whole listing reflects all changes up to its index.
    return { type = "synced", index = watch.pages[1].index }
  end
  listed.items[listed.first] = false -- Unlike nil, this preserves the length of the list.
  listed.first = listed.first + 1
  return {
    type = "set",
    key = item.key,
    value = item.value,
    version = item.version,
    index = item.version,
  }
end

return listing
