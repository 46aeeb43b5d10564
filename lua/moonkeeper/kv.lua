-- mk.kv: client for the replicated key-value store (machines/kv.sm.lua).
local core = require "moonkeeper.core"
local names = require "moonkeeper.names"
local options = require "moonkeeper.options"
local raft = require "moonkeeper.raft"
local subscription = require "moonkeeper.kv.subscription"

local kv = { watch = require "moonkeeper.watch", subscribe = subscription.subscribe }

local PAGE_KEYS = 1000

-- Adds the base options to `extra` and returns it.
local function extend(base, extra)
  for name, kind in pairs(base) do extra[name] = extra[name] or kind end
  return extra
end

-- Options that are passed as command arguments. All others are proposal options.
local arguments = { if_version = "number", lease = true, previous = "boolean", keep_lease = "boolean",
  limit = "number", compare = "table", otherwise = "table", reserve = "boolean" }
local write_options = extend(options.propose, { fence = true, if_version = "number", previous = "boolean" })
local set_options = extend(write_options, { lease = true, keep_lease = "boolean", reserve = "boolean" })
local create_options = extend(options.propose, { fence = true, lease = true, reserve = "boolean" })
local delete_range_options = extend(options.propose, { fence = true, previous = "boolean", limit = "number" })
local txn_options = extend(options.propose, { compare = "table", otherwise = "table", reserve = "boolean" })
local list_options = extend(options.query, { keys_only = "boolean" })

local function check_key(key)
  if type(key) ~= "string" then error("key must be a string, got " .. type(key), 3) end
end

-- Splits options into command arguments and proposal options. A numeric fence is a leadership token
-- and becomes a proposal option. A fence of the form {name, token} is passed to the state machine.
local function split_options(opts, args)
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

-- Lets the writes of a subscription handler use the reserves by default. Otherwise, a full backlog or quota
-- would prevent the handler from finishing the batch that frees the space.
local function add_reserve(args)
  args.reserve = subscription.is_in_handler()
  return args
end

-- Adds a key range to args: either a prefix or the half-open interval {from =, to =}.
local function add_range(keys, args)
  if type(keys) == "table" then
    names.check_options(keys, { from = "string", to = "string" }, 3)
    args.from, args.to = keys.from or "", keys.to
  elseif type(keys) == "string" then
    args.prefix = keys
  else
    error("key range must be a prefix or {from = , to = }, got " .. type(keys), 3)
  end
  return args
end

-- Returns the value, version and full record of a key, or nil if the key does not exist.
function kv.get(key, opts)
  check_key(key)
  names.check_options(opts, options.query, 2)
  local found, err = raft.query("kv", "get", { key = key }, opts)
  if not found then return nil, err end
  if found.version then return found.value, found.version, found end
end

function kv.set(key, value, opts)
  check_key(key)
  names.check_options(opts, set_options, 2)
  return raft.propose("kv", "set", split_options(opts, add_reserve { key = key, value = value }))
end

function kv.delete(key, opts)
  check_key(key)
  names.check_options(opts, write_options, 2)
  return raft.propose("kv", "delete", split_options(opts, { key = key }))
end

-- Creates a sequential key: the prefix followed by the log index as 16 hexadecimal digits.
function kv.create(prefix, value, opts)
  if type(prefix) ~= "string" then error("prefix must be a string, got " .. type(prefix), 2) end
  names.check_options(opts, create_options, 2)
  return raft.propose("kv", "create", split_options(opts, add_reserve { prefix = prefix, value = value }))
end

-- Raises the named fence, so that writes with older tokens are rejected.
function kv.fence(name, token, opts)
  if type(name) ~= "string" then error("fence(name, token): name must be a string", 2) end
  names.check_options(opts, options.propose, 2)
  local result, err = raft.propose("kv", "fence", { name = name, token = token }, opts)
  if not result then return nil, err end
  return true
end

-- Requires the "programs" permission for writes under a prefix.
function kv.protect(prefix, opts)
  check_key(prefix)
  names.check_options(opts, options.propose, 2)
  local result, err = raft.propose("kv", "protect", { prefix = prefix }, opts)
  if not result then return nil, err end
  return true
end

-- Deletes a key range. The result lists the keys in `deleted` and sets `more` if any remain.
function kv.delete_range(keys, opts)
  names.check_options(opts, delete_range_options, 2)
  return raft.propose("kv", "delete_range", split_options(opts, add_range(keys, {})))
end

-- Returns a copy of the operations with lease objects replaced by their IDs.
local function normalize_ops(ops)
  local normalized = {}
  for i, op in ipairs(ops) do
    if type(op) ~= "table" then
      error(("txn: operation %d must be a table, got %s"):format(i, type(op)), 3)
    end
    if type(op.fence) == "number" then
      error("txn: a leadership token applies to the whole transaction: txn(ops, { fence = token })", 3)
    end
    if type(op.lease) == "table" or op.op == "txn" then
      local copy = {}
      for name, value in pairs(op) do copy[name] = value end
      copy.lease = type(op.lease) == "table" and op.lease.id or op.lease
      copy.ops = op.ops and normalize_ops(op.ops)
      copy.otherwise = op.otherwise and normalize_ops(op.otherwise)
      op = copy
    end
    normalized[i] = op
  end
  return core.array(normalized)
end

-- Runs operations atomically. Returns their results and whether the comparisons succeeded.
function kv.txn(ops, opts)
  if type(ops) ~= "table" then error("txn(ops): ops must be a list of operations", 2) end
  names.check_options(opts, txn_options, 2)
  local args, proposal = split_options(opts, add_reserve { ops = normalize_ops(ops) })
  args.otherwise = args.otherwise and normalize_ops(args.otherwise)
  local result, err = raft.propose("kv", "txn", args, proposal)
  if not result then return nil, err end
  return result.results, result.succeeded
end

-- Calls on_page for each page of a list query. Each page is a separate read.
local function each_page(args, opts, on_page)
  local after
  repeat
    args.after = after
    local page, err = raft.query("kv", "list", args, opts)
    if not page then return nil, err end
    on_page(page)
    after = page.next
  until after == nil or after == core.null
  return true
end

-- Returns an array of {key, value, version, ...} in key order.
function kv.list(keys, opts)
  names.check_options(opts, list_options, 2)
  local args, read_opts = add_range(keys, { limit = PAGE_KEYS }), {}
  for name, value in pairs(opts or {}) do
    if name == "keys_only" then args[name] = value else read_opts[name] = value end
  end
  local items = core.array {}
  local result, err = each_page(args, read_opts, function(page)
    table.move(page.items, 1, #page.items, #items + 1, items)
  end)
  if not result then return nil, err end
  return items
end

-- Returns the number of keys in a range.
function kv.count(keys, opts)
  names.check_options(opts, options.query, 2)
  local count = 0
  local result, err = each_page(add_range(keys, { count_only = true }), opts, function(page)
    count = count + page.count
  end)
  if not result then return nil, err end
  return count
end

return kv
