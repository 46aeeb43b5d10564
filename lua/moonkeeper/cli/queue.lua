-- What `moonkeeper cron`, `moonkeeper tasks` and `moonkeeper status` need from the mk.jobs state machine.
local cli = require "moonkeeper.cli"
local control = require "moonkeeper.cli.control"
local mk = require "moonkeeper"

local MACHINE, RETRY_MS = "mk.jobs", 250
local FOR_OWNERS = { run = true, runs = true, cancel = true }

local arguments = require "moonkeeper.job.arguments" { encode = cli.to_msgpack, decode = cli.from_msgpack,
  to_json = cli.to_json }

local Queue = {}
Queue.__index = Queue

--- `flags` are those of a subcommand of the bundled script with this name.
function Queue.open(script, flags)
  return setmetatable({ script = script, name = flags.prefix or script, read = flags.read }, Queue)
end

--- Returns the result of a "query" or "propose" request, or nil and an error. If a request for runs is
--- denied, it is limited to the user's own runs, for which the permission `submit` suffices.
function Queue:request(method, name, args, options)
  args.queue, args.owner = self.name, FOR_OWNERS[name] and self.owner
  arguments.pack(args)
  local result, err = cli.request_machine(method, MACHINE, name, args, options)
  if err and err.code == "denied" and FOR_OWNERS[name] and not self.owner then
    self.owner = cli.request "whoami"
    if self.owner then return self:request(method, name, args, options) end
  end
  if not result then return nil, err end
  result = cli.decode(result)
  for _, run in ipairs(name == "run" and { result } or result.runs or {}) do arguments.unpack(run) end
  return result
end

local function is_missing(err)
  return err ~= nil and (err.reason == "unknown_machine" or err.reason == "unknown_queue")
end

--- Returns the result, or explains the error and exits.
function Queue:check(result, err)
  if is_missing(err) then
    cli.fail("not_found", ('no app has defined the queue "%s"'):format(self.name),
      (("moonkeeper apps deploy NAME bundled:NAME --config FILE, or run moonkeeper dev -c conf/NAME.lua")
        :gsub("NAME", self.script)))
  end
  return cli.check(result, err)
end

function Queue:query(name, args)
  return self:check(self:request("query", name, args, { read = self.read }))
end

--- Sends an operator's command. One that selects many runs is repeated, and `count` is their total.
function Queue:command(name, args)
  local count, reply = 0
  args.user = control.identify_user()
  repeat
    local result, err = self:request("propose", name, args)
    local is_absent = err and err.code == "not_found" and not is_missing(err)
    if is_absent and name == "purge" and args.id then reply = {} else reply = self:check(result, err) end
    count, args.after = count + (reply.count or 0), reply.next
  until not reply.next
  reply.count, reply.notices = count, nil
  if reply.changed == nil then reply.changed = count > 0 end
  return reply
end

--- Waits until the canceled runs among { id } or { kind } have stopped. Exits if the run `id` succeeds first.
function Queue:await_cancellation(selection)
  local function has_stopped()
    if selection.id then
      local run = cli.check_deletion(self:request("query", "run", { id = selection.id })) or {}
      if run.state == "done" then
        cli.fail("conflict", ("cannot cancel %s: it has finished successfully"):format(run.id))
      end
      return run.state ~= "running" or nil
    end
    for _, run in ipairs(self:list("runs", { kind = selection.kind, state = "running" })) do
      if run.cancel then return nil end
    end
    return true
  end
  if has_stopped() then return end
  if control.wait(cli.timeout_ms() + cli.fetch_grace_ms(), RETRY_MS, has_stopped) then return end
  cli.fail("timeout", "the cancellation is recorded, but the work has not stopped yet", "moonkeeper status")
end

--- Returns all results of the query "runs" or "kinds". A queue that does not exist has none.
function Queue:list(name, args)
  local all = mk.array {}
  repeat
    local page, err = self:request("query", name, args, { read = self.read })
    if is_missing(err) then return all end
    self:check(page, err)
    table.move(page[name], 1, #page[name], #all + 1, all)
    args.after = page.next
  until not page.next
  return all
end

--- Returns { name, kind, oldest_ms } for each kind, sorted by name.
function Queue:list_kinds()
  local by_name, rows = {}, {}
  -- A kind that changes during the listing appears again.
  for _, row in ipairs(self:list("kinds", {})) do by_name[row.name] = row end
  for _, row in pairs(by_name) do rows[#rows + 1] = row end
  table.sort(rows, function(a, b) return a.name < b.name end)
  return rows
end

--- Waits until a run has finished, through any outage of the cluster, and returns it.
function Queue:wait(id)
  while true do
    local run, err = self:request("query", "run", { id = id, finished = true }, { changed_from = 1 })
    if run and run.id then return run end
    if err and (err.code == "not_found" or err.code == "denied") then self:check(nil, err) end
    if not err or err.code ~= "timeout" then cli.sleep(RETRY_MS) end
  end
end

--- Returns the rows of the query "summary". The read is local, so that it works without a quorum.
function Queue.summarize()
  local rows, after = mk.array {}, nil
  repeat
    local page = cli.request_machine("query", MACHINE, "summary", { after = after }, { read = "local" })
    page = page and cli.decode(page) or { kinds = {} }
    table.move(page.kinds, 1, #page.kinds, #rows + 1, rows)
    after = page.next
  until not after
  return rows
end

return Queue
