-- mk.kv: keys and values in the replicated machine "kv" (lua/moonkeeper/machines/kv.sm.lua).
local core = require "moonkeeper.core"
local names = require "moonkeeper.names"
local options = require "moonkeeper.options"
local raft = require "moonkeeper.raft"

local kv = { watch = require "moonkeeper.watch" }

local PAGE_KEYS = 1000

-- Options with others of their own.
local function with(options_, more)
  for name, kind in pairs(options_) do more[name] = more[name] or kind end
  return more
end

-- Those that are arguments of the command; the others are the proposal's.
local arguments = { if_version = "number", lease = true, previous = "boolean", keep_lease = "boolean",
  limit = "number", compare = "table", otherwise = "table", reserve = "boolean" }
local changing = with(options.proposing, { fence = true, if_version = "number", previous = "boolean" })
local setting = with(changing, { lease = true, keep_lease = "boolean", reserve = "boolean" })
local creating = with(options.proposing, { fence = true, lease = true })
local clearing = with(options.proposing, { fence = true, previous = "boolean", limit = "number" })
local trying = with(options.proposing, { compare = "table", otherwise = "table", reserve = "boolean" })
local listing = with(options.reading, { keys_only = "boolean" })

local function check_key(key)
  if type(key) ~= "string" then error("a key is a string, got " .. type(key), 3) end
end

-- A fence that is a number is the token of a leadership, and the proposal's; {name, token} is checked by the
-- machine.
local function split(opts, args)
  local proposal = {}
  for name, value in pairs(opts or {}) do
    if name == "lease" then
      args[name] = type(value) == "table" and value.id or value
    elseif arguments[name] or name == "fence" and type(value) == "table" then
      args[name] = value
    else
      proposal[name] = value
    end
  end
  return args, proposal
end

-- A prefix, or {from = , to = }: the keys with from <= key < to.
local function range(keys, args)
  if type(keys) == "table" then
    names.check_options(keys, { from = "string", to = "string" }, 3)
    args.from, args.to = keys.from or "", keys.to
  elseif type(keys) == "string" then
    args.prefix = keys
  else
    error("keys are given by a prefix, or {from = , to = }, not a " .. type(keys), 3)
  end
  return args
end

-- The value, its version, and all that is known of it; nil when there is no such key.
function kv.get(key, opts)
  check_key(key)
  names.check_options(opts, options.reading, 2)
  local found, err = raft.query("kv", "get", { key = key }, opts)
  if not found then return nil, err end
  if found.version then return found.value, found.version, found end
end

function kv.set(key, value, opts)
  check_key(key)
  names.check_options(opts, setting, 2)
  return raft.propose("kv", "set", split(opts, { key = key, value = value }))
end

function kv.delete(key, opts)
  check_key(key)
  names.check_options(opts, changing, 2)
  return raft.propose("kv", "delete", split(opts, { key = key }))
end

-- Set a new key, prefix followed by the index of its entry as 16 hexadecimal digits: {key, version,
-- index}. Keys of one prefix are in the order in which they were created.
function kv.create(prefix, value, opts)
  if type(prefix) ~= "string" then error("a prefix is a string, got " .. type(prefix), 2) end
  names.check_options(opts, creating, 2)
  return raft.propose("kv", "create", split(opts, { prefix = prefix, value = value }))
end

-- From now on, whoever shows an older token under this name is refused.
function kv.fence(name, token, opts)
  if type(name) ~= "string" then error("fence(name, token): a name is a string", 2) end
  names.check_options(opts, options.proposing, 2)
  local done, err = raft.propose("kv", "fence", { name = name, token = token }, opts)
  if not done then return nil, err end
  return true
end

-- Requires the "programs" permission for writes under a prefix.
function kv.protect(prefix, opts)
  check_key(prefix)
  names.check_options(opts, options.proposing, 2)
  local done, err = raft.propose("kv", "protect", { prefix = prefix }, opts)
  if not done then return nil, err end
  return true
end

-- Delete the keys of a range: {deleted = the keys, more = are some left?, index}.
function kv.delete_range(keys, opts)
  names.check_options(opts, clearing, 2)
  return raft.propose("kv", "delete_range", split(opts, range(keys, {})))
end

-- What set and others take for a lease, operations take, too.
local function plain(ops)
  local same = {}
  for i, op in ipairs(ops) do
    if type(op) ~= "table" then error(("txn: operation %d is a table, not a %s"):format(i, type(op)), 3) end
    if type(op.fence) == "number" then
      error("txn: the token of a leadership is an option of all: txn(ops, { fence = token })", 3)
    end
    if type(op.lease) == "table" or op.op == "txn" then
      local copy = {}
      for name, value in pairs(op) do copy[name] = value end
      copy.lease = type(op.lease) == "table" and op.lease.id or op.lease
      copy.ops = op.ops and plain(op.ops)
      copy.otherwise = op.otherwise and plain(op.otherwise)
      op = copy
    end
    same[i] = op
  end
  return core.array(same)
end

-- All or none of a list of operations, each { op = "set" | "delete" | "get" | ..., key = ... }: the results,
-- in the same order, and whether the comparisons did hold.
function kv.txn(ops, opts)
  if type(ops) ~= "table" then error("txn(ops): a list of operations", 2) end
  names.check_options(opts, trying, 2)
  local args, proposal = split(opts, { ops = plain(ops) })
  args.otherwise = args.otherwise and plain(args.otherwise)
  local done, err = raft.propose("kv", "txn", args, proposal)
  if not done then return nil, err end
  return done.results, done.succeeded
end

-- All pages of a list, one after the other. The node answers in pages; each is linearizable by itself.
local function each_page(args, opts, take)
  local after
  repeat
    args.after = after
    local page, err = raft.query("kv", "list", args, opts)
    if not page then return nil, err end
    take(page)
    after = page.next
  until after == nil or after == core.null
  return true
end

-- An array of {key, value, version, ...} in the order of keys.
function kv.list(keys, opts)
  names.check_options(opts, listing, 2)
  local args, reading = range(keys, { limit = PAGE_KEYS }), {}
  for name, value in pairs(opts or {}) do
    if name == "keys_only" then args[name] = value else reading[name] = value end
  end
  local items = core.array {}
  local done, err = each_page(args, reading, function(page)
    table.move(page.items, 1, #page.items, #items + 1, items)
  end)
  if not done then return nil, err end
  return items
end

-- How many keys there are.
function kv.count(keys, opts)
  names.check_options(opts, options.reading, 2)
  local count = 0
  local done, err = each_page(range(keys, { count_only = true }), opts, function(page)
    count = count + page.count
  end)
  if not done then return nil, err end
  return count
end

return kv
