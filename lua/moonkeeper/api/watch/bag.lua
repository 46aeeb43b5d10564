-- A bag is an unordered array of tables. Each item stores its position in item[bag], so that it can
-- be removed in constant time.
local bags = {}

function bags.add(bag, item)
  item[bag] = #bag + 1
  bag[#bag + 1] = item
end

--- Removes an item by moving the last item to its position.
function bags.remove(bag, item)
  local position = item[bag]
  local last = bag[#bag]
  bag[position] = last
  last[bag] = position
  bag[#bag] = nil
  item[bag] = nil -- This comes last, because `last` may be the item itself.
end

--- Adds an item to the bag map[key], which is created if necessary.
function bags.add_by_key(map, key, item)
  map[key] = map[key] or {}
  bags.add(map[key], item)
end

--- Removes an item from the bag map[key], and the bag from the map if it is then empty.
function bags.remove_by_key(map, key, item)
  bags.remove(map[key], item)
  if #map[key] == 0 then
    map[key] = nil
  end
end

--- Returns the items in a new array.
function bags.list(bag)
  return table.move(bag, 1, #bag, 1, {})
end

return bags
