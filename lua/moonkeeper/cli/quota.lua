-- moonkeeper quota: shows and changes the replicated state quota (src/node/requests/quota.h).
local cli = require "moonkeeper.cli"
local survey = require "moonkeeper.cli.survey"

local UNITS = {
  [""] = 1,
  B = 1,
  KB = 1e3,
  MB = 1e6,
  GB = 1e9,
  TB = 1e12,
  KIB = 2 ^ 10,
  MIB = 2 ^ 20,
  GIB = 2 ^ 30,
  TIB = 2 ^ 40,
  K = 2 ^ 10,
  M = 2 ^ 20,
  G = 2 ^ 30,
  T = 2 ^ 40,
}

-- Returns the size in bytes, or nil if the text is not a size.
local function parse_size(text)
  local digits, unit = text:upper():match "^(%d+%.?%d*) ?(%a*)$"
  if not UNITS[unit] then
    return nil
  end
  local bytes = (tonumber(digits) + 0.0) * UNITS[unit] -- A float cannot wrap around.
  return math.tointeger(bytes // 1)
end

local function format_size(bytes)
  return ("%.2f MiB"):format(bytes / UNITS.MIB)
end

local function print_quota(quota)
  if cli.output == "table" then
    local percent = ("%.0f%%"):format(100 * quota.used_bytes / quota.limit_bytes)
    local row = { format_size(quota.limit_bytes), format_size(quota.used_bytes), percent }
    cli.table("QUOTA|USED|USE%", { row })
  else
    cli.print(cli.output == "json" and quota or quota.limit_bytes)
  end
end

-- Prints the quota and the node's warnings about it. `former_bytes` is the limit before a change,
-- or nil.
local function report(former_bytes)
  local status = survey.call_local "status"
  local quota = cli.decode(status.state.quota)
  if former_bytes then
    quota.changed = former_bytes ~= quota.limit_bytes
  end
  print_quota(quota)
  for _, problem in ipairs(status.problems) do
    if problem.code == "quota_low" or problem.code == "memory_low" then
      cli.note(("warning: %s. %s"):format(problem.cause, problem.remedy))
    end
  end
end

local function show()
  report(nil)
end

local function set(args)
  local bytes = parse_size(args[1])
  if not bytes then
    cli.usage_error(("invalid size %q: use a value such as 256MiB or 2GiB"):format(args[1]))
  end
  cli.call("barrier", cli.timeout_ms()) -- The status is local, so the node must first catch up.
  local former_bytes = cli.call("status").state.quota.limit_bytes
  cli.propose("mk.quota", "set", { bytes = bytes })
  report(former_bytes)
end

return {
  synopsis = "quota show|set ...",
  about = "Show or change the limit on the total size of all state machines.",
  {
    name = "show",
    run = show,
    summary = "show the quota and its usage",
    about = "Show the state quota, its usage and any warnings from the contacted node.",
  },
  {
    name = "set",
    arguments = "SIZE",
    min = 1,
    run = set,
    summary = "change the quota",
    about = "Set the state quota of the cluster, for example to 256MiB. Each node needs three times the "
      .. "quota plus 280 MiB of memory. Lowering the quota never deletes data.",
  },
}
