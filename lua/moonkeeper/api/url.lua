-- mk.url: percent-encoding and query strings.
local core = require "moonkeeper.core"

local url = { encode = core.url.encode, decode = core.url.decode }

function url.encode_query(query)
  if type(query) ~= "table" then
    error("query must be a table, got " .. type(query), 2)
  end
  local given = {}
  local parameters = {}
  for name in pairs(query) do
    if type(name) ~= "string" then
      core.usage_error "query: names must be strings"
    end
    given[#given + 1] = name
  end
  table.sort(given)
  for _, name in ipairs(given) do
    local values = query[name]
    if type(values) ~= "table" then
      values = { values }
    end
    for _, value in ipairs(values) do
      if type(value) ~= "string" and type(value) ~= "number" and type(value) ~= "boolean" then
        core.usage_error(
          ("query: the value of %s must be a string, got %s"):format(name, type(value))
        )
      end
      parameters[#parameters + 1] = url.encode(name) .. "=" .. url.encode(tostring(value))
    end
  end
  return table.concat(parameters, "&")
end

return url
