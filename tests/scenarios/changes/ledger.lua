-- Writes throughout a run, and checks that each write reaches the commit hooks or lies in one of
-- their gaps.
local mk = require "moonkeeper"

local WRITE_MS = 700

-- Fields:
--   writes    { index, cmd } for each acknowledged write
--   received  by node and account, the set of indexes that hooks have reported
--   joined    by node, the number of writes before it became a member
--   starts    by version and file, the index after which a commit hook must miss nothing
local Ledger = {}
Ledger.__index = Ledger

--- Defines the mock program, and writes until the ledger is closed.
function Ledger.new(c)
  local self = setmetatable({ writes = {}, received = {}, joined = {}, starts = {} }, Ledger)
  for id = 1, c.hosts do
    self.received[id], self.joined[id] = {}, 0
  end
  c:program("account", function(node, argv)
    local accounts = self.received[node.id]
    accounts[argv[2]] = accounts[argv[2]] or {}
    for index = tonumber(argv[3]), tonumber(argv[4]) do
      accounts[argv[2]][index] = true
    end
  end)
  self.writer = mk.task.spawn(function()
    while true do
      c:run_for(WRITE_MS)
      local cmd = #self.writes % 2 == 0 and "set" or "delete"
      local result = c:propose("kv", cmd, { key = "ledger", value = cmd == "set" and 1 or nil })
      if result then
        table.insert(self.writes, { index = result.index, cmd = cmd })
      end
    end
  end)
  return self
end

function Ledger:__close()
  self.writer:cancel()
end

--- Excuses a new member from the writes so far, including one that may be in progress.
function Ledger:add_member(node)
  self.joined[node.id] = #self.writes + 1
end

--- Records that a version was deployed at an index. A hook that it keeps also keeps its
--- obligations.
---@param previous changes.Version? The version that ran last, unless the app was purged.
function Ledger:add_version(version, index, previous)
  local starts = {}
  for _, hook in ipairs(version.hooks) do
    starts[hook.file] = index
    for _, old in ipairs(previous and previous.hooks or {}) do
      if old.file == hook.file and old.cmd == hook.cmd then
        starts[hook.file] = self.starts[previous][hook.file]
      end
    end
  end
  self.starts[version] = starts
end

--- Describes one of the first `count` writes that a commit hook has missed on a node, or returns
--- nil.
function Ledger:find_hole(version, hook, node, count)
  local received = self.received[node.id][hook.account] or {}
  for i = self.joined[node.id] + 1, count do
    local write = self.writes[i]
    local is_owed = write.cmd == hook.cmd and write.index > self.starts[version][hook.file]
    if is_owed and not received[write.index] then
      return ("%s on %s has received neither entry %d nor a gap"):format(
        hook.file,
        node,
        write.index
      )
    end
  end
end

return Ledger
