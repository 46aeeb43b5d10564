-- moonkeeper kv export and kv import. An import writes only the differences between the file and
-- the cluster, so repeating it completes an interrupted one.
local batches = require "moonkeeper.cli.kv.batches"
local cli = require "moonkeeper.cli"
local fetch_protected_prefixes = require "moonkeeper.cli.protected_prefixes"
local file = require "moonkeeper.cli.kv.file"
local mk = require "moonkeeper"
local read_file = require "moonkeeper.cli.read_file"
local siblings = require "moonkeeper.cli.kv.siblings"
local starts_with = require "moonkeeper.util.starts_with"

local KEY_BYTES_MAX = 1024 -- The state machine enforces this limit.
local COMMAND_BYTES_MAX = 2 << 20 -- The maximum of limits.proposal_bytes.
local FILE_BYTES_MAX = 1 << 30
local KEYS_SHOWN_MAX = 20
-- The records of bundled:request, which need no special permission.
local UNRESERVED_OWN_PREFIXES = { "request/named/", "request/stored/" }

local transfer = {}

-- Returns UNRESERVED_OWN_PREFIXES, and the prefixes that the running bundled scripts publish in the
-- node's status. A user who may not read the status gets only the former.
local function list_own_prefixes(status)
  local prefixes = { table.unpack(UNRESERVED_OWN_PREFIXES) }
  for _, app in ipairs(status and status.apps or {}) do
    for _, prefix in ipairs(app.key_prefixes or {}) do
      table.insert(prefixes, prefix)
    end
  end
  return prefixes
end

-- Returns true if the key belongs to moonkeeper itself. Neither command transfers such a key.
local function is_own_key(key, own_prefixes)
  for _, prefix in ipairs(own_prefixes) do
    if starts_with(key, prefix) then
      return true
    end
  end
  -- This function takes a prefix, so it would also accept a key that is merely the beginning of a
  -- reserved prefix. The null byte prevents that, because no reserved prefix contains one.
  return cli.overlaps_reserved_keys(key .. "\0")
end

--- Returns true if a record, which may be nil, has a lease or a TTL.
function transfer.is_temporary(record)
  return record ~= nil and ((record.lease or 0) ~= 0 or record.ttl_ms ~= nil)
end

-- Describes keys that neither command transfers. A user's key can have a reserved prefix by
-- accident, so the first keys are named.
local function describe_excluded(keys)
  table.sort(keys)
  local shown = {}
  for i = 1, math.min(#keys, KEYS_SHOWN_MAX) do
    shown[i] = cli.escape(keys[i])
  end
  return ("%s with a lease, a TTL or a prefix of moonkeeper's: %s%s"):format(
    cli.plural(#keys, "key"),
    table.concat(shown, ", "),
    #keys > #shown and ", ..." or ""
  )
end

function transfer.export(args, flags)
  local skipped = {}
  local revision = cli.integer_flag(flags, "revision", "a log index")
  local own_prefixes = list_own_prefixes(batches.fetch_status())
  file.print(function(print_entry)
    cli.each_decoded_record({ prefix = args[1], revision = revision }, flags.read, function(record)
      if is_own_key(record.key, own_prefixes) or transfer.is_temporary(record) then
        table.insert(skipped, record.key)
      else
        print_entry(record.key, record.value)
      end
    end)
  end)
  if #skipped > 0 then
    cli.note("skipped " .. describe_excluded(skipped))
  end
end

-- ---- planning an import -------------------------------------------------------------------------

local function reject(code, key, problem)
  cli.fail(code, ("cannot import the key %s: %s"):format(cli.to_json(key), problem))
end

local function read_text(path)
  if path == "-" then
    return cli.read_argument(path)
  end
  local text, message, is_too_large = read_file(path, FILE_BYTES_MAX)
  if is_too_large then
    cli.fail("too_large", message, "Export and import the keys in parts, with longer prefixes")
  elseif not text then
    cli.fail("io", message)
  end
  return text
end

local function read_values(path, prefix)
  local values = file.parse(read_text(path), path == "-" and "stdin" or path)
  for key, value in pairs(values) do
    if type(key) ~= "string" or #key == 0 or #key > KEY_BYTES_MAX then
      reject("invalid", key, ("a key must be a string of 1 to %d bytes"):format(KEY_BYTES_MAX))
    elseif not starts_with(key, prefix) then
      local problem = 'it does not start with "%s". Remove it, or name a shorter prefix'
      reject("invalid", key, problem:format(prefix))
    end
    local bytes = #cli.to_msgpack(value)
    if bytes > COMMAND_BYTES_MAX then
      local problem = "its value has %d bytes, and limits.proposal_bytes cannot exceed %d"
      reject("too_large", key, problem:format(bytes, COMMAND_BYTES_MAX))
    end
  end
  return values
end

-- Returns the cluster's records by key. Each value is in MessagePack, which needs less memory.
local function read_records(prefix)
  local records = {}
  cli.each_decoded_record({ prefix = prefix }, nil, function(record)
    record.value = cli.to_msgpack(record.value)
    records[record.key] = record
  end)
  return records
end

-- Exits if the file has a key that the import must not write.
local function check_transferable(values, records, own_prefixes)
  local excluded = {}
  for key in pairs(values) do
    if is_own_key(key, own_prefixes) or transfer.is_temporary(records[key]) then
      table.insert(excluded, key)
    end
  end
  if #excluded > 0 then
    cli.fail(
      "invalid",
      "cannot import " .. describe_excluded(excluded),
      "Remove them from the file. To replace a key that expires, delete it first"
    )
  end
end

-- Returns the changes in key order, and the number of the file's keys that need none.
local function compare(values, records, own_prefixes, prunes)
  local changes = {}
  local unchanged = 0
  for key, record in pairs(records) do
    local is_pruned = prunes and values[key] == nil
    if is_pruned and not is_own_key(key, own_prefixes) and not transfer.is_temporary(record) then
      changes[#changes + 1] = batches.new_change(key, nil, record)
    end
  end
  for key, value in pairs(values) do
    local record = records[key]
    if record and record.value == cli.to_msgpack(value) then
      unchanged = unchanged + 1
    else
      changes[#changes + 1] = batches.new_change(key, value, record)
    end
  end
  table.sort(changes, function(a, b)
    return a.key < b.key
  end)
  return changes, unchanged
end

-- Exits if a change is too large even for a transaction of its own. Only a write would reveal that
-- otherwise, and does if the status is unavailable or comes from a release without the field.
local function check_sizes(changes, status)
  local bytes_max = status and status.state.proposal_bytes_max or math.huge
  local envelope_bytes = #cli.to_msgpack { "txn", { ops = mk.array {} } }
  for _, change in ipairs(changes) do
    local bytes = envelope_bytes + change.bytes
    if bytes > bytes_max then
      local problem = "the command has %d bytes, and limits.proposal_bytes allows %d"
      reject("too_large", change.key, problem:format(bytes, bytes_max))
    end
  end
end

local function check_unprotected(changes)
  for _, prefix in ipairs(fetch_protected_prefixes()) do
    for _, change in ipairs(changes) do
      if starts_with(change.key, prefix) then
        local message = 'cannot %s the key %s: the prefix "%s" is protected, so a script may rely on '
          .. "its keys. Name another prefix, or use --force"
        cli.usage_error(message:format(change.action, cli.to_json(change.key), prefix))
      end
    end
  end
end

-- The file's keys count as existing, because they too show that the prefix names a directory.
local function check_siblings(prefix, values, records, changes)
  local keys = { existing = {}, deleted = {} }
  for key in pairs(records) do
    table.insert(keys.existing, key)
  end
  for key in pairs(values) do
    table.insert(keys.existing, key)
  end
  for _, change in ipairs(changes) do
    if change.action == "delete" then
      table.insert(keys.deleted, change.key)
    end
  end
  siblings.check("prune", prefix, keys)
end

-- ---- importing ----------------------------------------------------------------------------------

---@class kv.Progress
---@field is_atomic boolean True until the import turns out to need several transactions.
---@field written integer Number of changes that have been committed.

---@param progress kv.Progress
local function give_up_atomicity(progress)
  if progress.is_atomic then
    progress.is_atomic = false
    cli.note "the import is not atomic, because it needs several transactions; repeat it if it is interrupted"
  end
end

-- A node decodes and authorizes both branches of a transaction, so a query can check writes in the
-- branch that is not taken. A query is not subject to limits.proposal_bytes, however.
local function check_ops(ops)
  return cli.request_machine("query", "kv", "txn", { ops = mk.array {}, otherwise = ops })
end

-- Returns false if the user may write no key at all. Any permission to write keys allows leases,
-- so the node's check of a grant tells that.
local function can_write_any_key()
  local result, err = check_ops { { op = "lease_grant" } }
  if err and err.code == "denied" then
    return false
  end
  cli.check(result, err)
  return true
end

local function write_ops(ops, progress)
  local result, err = cli.request_machine("propose", "kv", "txn", { ops = ops })
  if result then
    progress.written = progress.written + #ops
  end
  return result, err
end

-- Passes a batch to check_ops() or write_ops(), and exits on failure.
local function submit(send, ops, progress)
  local _, err = send(ops, progress)
  if not err then
    return
  end
  local exceeds_limit = batches.exceeds_limit(err)
  if exceeds_limit and #ops > 1 then
    local first, second = batches.halve(ops)
    give_up_atomicity(progress)
    submit(send, first, progress)
    submit(send, second, progress)
    return
  end
  if progress.written > 0 then
    cli.note(("the import stopped after %s"):format(cli.plural(progress.written, "change")))
  end
  if exceeds_limit then
    err.message = ("cannot import the key %s: %s"):format(cli.to_json(ops[1].key), err.message)
  elseif err.code == "conflict" then
    err.message =
      "cannot import: another client has changed a key in the meantime. Repeat the import"
  end
  cli.fail_with(err)
end

local function print_result(changes, unchanged, is_atomic, is_dry_run)
  local keys = { create = mk.array {}, update = mk.array {}, delete = mk.array {} }
  for _, change in ipairs(changes) do
    table.insert(keys[change.action], change.key)
    if is_dry_run and cli.output ~= "json" then
      cli.printf("%s %s", change.action, cli.escape(change.key))
    end
  end
  cli.confirm(
    {
      changed = #changes > 0,
      created = keys.create,
      updated = keys.update,
      deleted = keys.delete,
      unchanged = unchanged,
      atomic = is_atomic,
    },
    is_dry_run and "%d to create, %d to update, %d to delete, %d unchanged"
      or "%d created, %d updated, %d deleted, %d unchanged",
    #keys.create,
    #keys.update,
    #keys.delete,
    unchanged
  )
end

function transfer.import(args, flags)
  local prefix = args[1]
  local path = args[2]
  if flags.prune and prefix == "" and not flags.force then
    cli.usage_error "cannot prune an empty prefix: it covers all keys. Name a prefix, or use --force"
  end
  local values = read_values(path, prefix)
  local records = read_records(prefix)
  local status = batches.fetch_status()
  local own_prefixes = list_own_prefixes(status)
  check_transferable(values, records, own_prefixes)
  local changes, unchanged = compare(values, records, own_prefixes, flags.prune)
  local all_batches, growth_bytes = batches.divide(batches.order(changes))
  local progress = { is_atomic = true, written = 0 }
  if not flags.force then
    check_unprotected(changes)
    check_siblings(prefix, values, records, changes)
  end
  check_sizes(changes, status)
  batches.check_quota("import", growth_bytes)
  if flags["dry-run"] and #changes > 0 and not can_write_any_key() then
    cli.note "the writes could not be checked, because the user has no permission to write keys"
  else
    -- All batches are checked before the first is written, so an invalid import changes nothing.
    for _, batch in ipairs(all_batches) do
      submit(check_ops, batch, progress)
    end
  end
  if #all_batches > 1 then
    give_up_atomicity(progress)
  end
  if not flags["dry-run"] then
    for _, batch in ipairs(all_batches) do
      submit(write_ops, batch, progress)
    end
  end
  print_result(changes, unchanged, progress.is_atomic, flags["dry-run"])
end

return transfer
