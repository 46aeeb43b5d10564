-- Moves the keys under a prefix into a queue, exactly once.
--
-- No command changes two state machines. The queue therefore remembers the keys of its last import, and those
-- are deleted before any others are read. A version check rejects an import that was prepared earlier.
local core = require "moonkeeper.core"
local kv = require "moonkeeper.kv"
local Store = require "moonkeeper.queue.store"
local task = require "moonkeeper.task"

local BATCH_MAX, RETRY_MS, FULL_MS, REPORT_MS = 100, 250, 1000, 5000
local TOO_LARGE = "the record exceeds the command size limit or is nested too deeply"

-- A key that has been written again is a new submission.
local function delete_keys(versions)
  local ops = {}
  for key, version in pairs(versions) do
    ops[#ops + 1] = { op = "txn", compare = { { key = key, version = version } },
      ops = { { op = "delete", key = key } }, otherwise = core.array {} }
  end
  for first = 1, #ops, BATCH_MAX // 2 do
    local batch = table.move(ops, first, first + BATCH_MAX // 2 - 1, 1, {})
    assert(core.request("propose", "kv", "txn", { ops = batch, reserve = true }, {}))
  end
end

local function is_size_error(err)
  if type(err) == "string" then return err ~= "not enough memory" end
  return Store.is_permanent(err)
end

-- Returns the next keys. With a limit of 0, returns one key even if its value cannot be decoded.
local function list_keys(pass)
  local items, err = kv.list(pass.prefix, { limit = math.max(1, pass.limit), after = pass.after })
  if items or pass.limit > 0 or not is_size_error(err) then return assert(items, err) end
  return assert(kv.list(pass.prefix, { limit = 1, after = pass.after, keys_only = true }))
end

local function read_item(pass, found, created)
  local item = pass.convert(found.key:sub(#pass.prefix + 1), found.value, found.version < created)
  if not item or not item.submission then return item end
  if pass.limit == 0 then item.submission, item.result, item.output, item.defect = {}, nil, nil, TOO_LARGE end
  local has_started = item.outcome or (item.run_fields or {}).lease
  item.key, item.can_wait = found.key, not has_started and not item.submission.slot
  return item
end

-- Imports up to pass.limit keys or, if that is 0, one key without its large fields. Returns true at the end.
-- The tasks of a kind that is full are passed over, so that they do not hold up other kinds.
local function import_batch(queue, pass)
  local last = assert(queue.store:query("imported", {}))
  if queue.deleted_version ~= last.version then delete_keys(last.keys) end
  queue.deleted_version = last.version
  local args, listed = { version = last.version, keys = {}, items = core.array {} }, list_keys(pass)
  if not listed[1] then return true end
  for _, found in ipairs(listed) do
    local item = read_item(pass, found, last.created)
    if not (item and item.can_wait and pass.full[item.kind]) then
      args.keys[found.key], args.items[#args.items + 1] = found.version, item
    end
  end
  if next(args.keys) then
    for kind in pairs(assert(queue.store:propose("import", args)).full) do pass.full[kind] = true end
  end
  pass.after = listed[#listed].key
  return false
end

local function set_problem(queue, prefix, err)
  if not err and not queue.import_problem then return end
  queue.import_problem = err and { severity = "warning", after_ms = REPORT_MS,
    cause = ("the keys under %s are waiting to enter the queue: %s"):format(prefix, tostring(err)),
    remedy = "If the queue is full, let it drain or raise the state quota" }
  queue.monitor.health:wake()
end

-- Passes over the keys once. Returns true if none had to remain.
local function import_pass(queue, prefix, convert)
  local pass = { prefix = prefix, convert = convert, limit = BATCH_MAX, full = {} }
  while true do
    queue.kinds.published:wait()
    local ok, result = pcall(import_batch, queue, pass)
    core.check()
    if ok and result then return not next(pass.full) end
    if ok then
      pass.limit = math.min(2 * pass.limit + 1, BATCH_MAX)
    elseif is_size_error(result) and pass.limit > 0 then
      pass.limit = pass.limit // 2
    else
      pass.limit = math.max(1, pass.limit // 2)
      set_problem(queue, prefix, result)
      task.sleep(RETRY_MS)
    end
  end
end

local function import_all(queue, prefix, convert)
  local _ <close> = setmetatable({}, { __close = function() set_problem(queue) end })
  local started_ms = core.now_ms()
  while not import_pass(queue, prefix, convert) do
    set_problem(queue, prefix, "the queue is full")
    task.sleep(math.max(FULL_MS, core.now_ms() - started_ms)) -- A pass over a long backlog is expensive.
    started_ms = core.now_ms()
  end
end

-- The event is also set after each opening of the watch, which misses the earlier changes.
local function watch_keys(prefix, written)
  while true do
    pcall(function()
      local changes <close> = kv.watch(prefix)
      written:set()
      for ev in changes do
        if ev.type ~= "delete" then written:set() end
      end
    end)
    task.sleep(RETRY_MS) -- Raises an error if this task was canceled.
  end
end

return function(queue, prefix, convert, should_follow)
  if not should_follow then return import_all(queue, prefix, convert) end
  local written = task.event()
  task.spawn(watch_keys, prefix, written)
  while written:wait() do
    written:clear()
    import_all(queue, prefix, convert)
  end
end
