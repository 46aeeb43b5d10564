-- `cron logs` and `tasks logs`: print the output of a run's attempts, which is on the nodes that
-- executed them. The replicated record has only the tail of the latest attempt. Remarks go to
-- stderr.
--
-- The tail is the end of the output, in run.output. An attempt is identified by its fencing token,
-- and run.token identifies the latest attempt. run.lost means that the node of that attempt has
-- failed.
--
-- While an attempt runs, its output is fetched from its node. Once it has ended, the rest comes
-- from the tail if that is the whole output, and otherwise from the node. If the node cannot supply
-- the end, a remark and the tail follow.
local cli = require "moonkeeper.cli"

local POLL_MS = 250
local BUSY_MS = 50 -- pause after a node has answered "busy"
local BUSY_TRIES = 40 -- number of such answers in a row after which the request fails
local TAIL_BYTES_MAX = 4096
-- replaces a tail that is too large or over the quota
local NOT_STORED_PATTERN = "^%(output not stored"
local CUT_MARK = "..." -- precedes a tail that is not the whole output

local logs = {}

logs.ATTEMPT_FLAG = { "attempt", "N", "show this attempt instead of the latest" }
logs.FOLLOW_FLAG =
  { "follow", false, "keep printing until the run or the selected attempt has ended", "f" }

-- Returns { attempt, node, token } for the attempt with this number, or nil. The fields of the
-- latest attempt are in the run itself.
local function find_attempt(run, number)
  if run.attempt == number and run.node then
    return run
  end
  for _, earlier in ipairs(run.earlier or {}) do
    if earlier.attempt == number then
      return earlier
    end
  end
end

local function is_finished(run)
  return run.state ~= "queued" and run.state ~= "running"
end

-- Returns the state of a run after a short delay. A run can outlast an outage of the cluster, so
-- the request is repeated until it has a definite result.
local function poll_run(queue, run)
  while true do
    cli.sleep(POLL_MS)
    local latest, err = queue:request("query", "run", { kind = run.kind, id = run.id })
    if latest or err.code == "not_found" or err.code == "denied" then
      return queue:check(latest, err)
    end
  end
end

---Prints one attempt.
---@class job_logs.Printer
---@field queue cli.Queue
---@field attempt { attempt: integer, node: string, token: integer? }
---@field offset integer Offset of the next byte to print.
---@field recent string The last bytes printed, for comparison with the replicated tail.
local Printer = {}
Printer.__index = Printer

-- Prints a remark in brackets, on a new line if the output so far does not end with a line feed.
function Printer:note(format, ...)
  local is_within_line = self.recent:find("[^\n]", -1)
  cli.note((is_within_line and "\n" or "") .. "[" .. format:format(...) .. "]")
end

function Printer:write(data)
  if data == "" then
    return
  end
  if cli.output == "json" then
    print(cli.to_json { attempt = self.attempt.attempt, node = self.attempt.node, data = data })
  else
    cli.write_data(data)
  end
  io.stdout:flush()
  self.offset = self.offset + #data
  self.recent = (self.recent .. data):sub(-TAIL_BYTES_MAX)
end

-- Prints what the node has now. Returns an error on failure.
function Printer:fetch(run)
  local request = {
    queue = self.queue.name,
    kind = run.kind,
    id = run.id,
    token = self.attempt.token or 0,
    owner = self.queue.owner,
  }
  local tries = 0
  while true do
    request.offset = self.offset
    local reply, err = cli.request("job_output", self.attempt.node, request)
    err = err or reply.error
    if err then
      tries = tries + 1
      if err.code ~= "busy" or tries == BUSY_TRIES then
        return err
      end
      cli.sleep(BUSY_MS)
    else
      if reply.offset > self.offset then
        self:note("%d bytes were not kept", reply.offset - self.offset)
      end
      self.offset = reply.offset
      tries = 0
      if reply.data == "" then
        return nil
      end
      self:write(reply.data)
    end
  end
end

function Printer:describe(err)
  return ("cannot read the output of attempt %d on %s: %s"):format(
    self.attempt.attempt,
    self.attempt.node,
    err.message or err.code
  )
end

-- Returns the replicated tail of a finished attempt, or nil, and whether it is the whole output.
function Printer:find_tail(run)
  local tail = run.output
  if run.token ~= self.attempt.token or run.lost then
    return nil
  end
  if not tail and run.state == "done" then
    return "", true
  end
  if not tail or tail:find(NOT_STORED_PATTERN) then
    return nil
  end
  if run.is_output_cut then
    return tail:sub(#CUT_MARK + 1), false
  end
  return tail, true
end

-- Prints the rest of a finished attempt. Returns an error if no source has it.
function Printer:finish(run)
  local tail, is_whole = self:find_tail(run)
  if is_whole then
    return self:write(tail:sub(self.offset + 1))
  end
  local err = self:fetch(run)
  -- For an attempt that has printed nothing, the node has no output to find, and that is not a
  -- failure.
  local was_silent = not run.output and not run.lost and run.token == self.attempt.token
  if err and err.code == "not_found" and was_silent then
    return nil
  end
  if not tail then
    return err
  end
  -- The node has supplied the end if what was printed ends with the tail.
  if not err and self.recent:sub(-#tail) == tail then
    return nil
  end
  self:note(
    "%s; the last %d bytes follow",
    err and self:describe(err) or "the end was not kept",
    #tail
  )
  self:write(tail)
end

-- Prints the attempt's output so far or, if `is_following`, until the attempt finishes. Returns the
-- latest state of the run, and an error if output is unavailable.
function Printer:print(run, is_following)
  local last_err
  while run.state == "running" and run.token == self.attempt.token do
    local err = self:fetch(run)
    if err and err.code == "not_found" then
      err = nil -- The program has not printed anything yet.
    end
    if not is_following then
      return run, err
    end
    if err and not last_err then
      self:note("%s; retrying", self:describe(err))
    end
    run = poll_run(self.queue, run)
    last_err = err
  end
  return run, self:finish(run)
end

-- Like find_attempt(), but exits if there is no such attempt.
local function require_attempt(run, number)
  local attempt = find_attempt(run, number)
  if attempt then
    return attempt
  end
  cli.fail(
    "not_found",
    ("no record of attempt %d of %s, which is %s after %s"):format(
      number,
      run.id,
      run.state,
      cli.plural(run.attempt, "attempt")
    )
  )
end

--- Implements the subcommand for an mk.Run of a moonkeeper.cli.queue. It prints one attempt. With
--- --follow and without --attempt, it continues with each later attempt until the run has finished.
function logs.show(queue, run, flags)
  local number = cli.integer_flag(flags, "attempt", "the number of an attempt")
    or math.max(1, run.attempt)
  local follows_run = flags.follow and not flags.attempt
  local printer -- nil until the first attempt is printed
  repeat
    while flags.follow and run.attempt < number and not is_finished(run) do
      run = poll_run(queue, run)
    end
    if printer and run.attempt < number then
      return -- The run has finished without another attempt.
    end
    if run.attempt == 0 and not flags.attempt then
      return cli.note(("%s is %s and has no output"):format(run.id, run.state))
    end
    local attempt = require_attempt(run, number)
    if printer then
      printer:note("attempt %d on %s", number, attempt.node)
    end
    printer = setmetatable({ queue = queue, attempt = attempt, offset = 0, recent = "" }, Printer)
    local err
    run, err = printer:print(run, flags.follow)
    if err and not follows_run then
      cli.fail(err.code, printer:describe(err))
    end
    -- A node can claim a run and return it without starting it. The next attempt then has the same
    -- number, so the number advances only if the run still records the attempt that was printed.
    local recorded = find_attempt(run, number)
    if recorded and recorded.token == attempt.token then
      if err then
        printer:note("%s", printer:describe(err))
      end
      number = number + 1
    end
  until not follows_run
end

return logs
