-- A program that mk.exec has started (`p` throughout), with its output and its exit status.
--
-- Each process is served by daemon tasks, which have no parent and therefore outlive its owner:
--   monitor()      records the exit status;
--   drain()        reads a stream to its end;
--   write_input()  writes the option `stdin`, for mk.exec.run only.
--
-- If a stream is captured for mk.exec.run or passed to on_output, a *reader* goes first. It is a
-- child of the task that has started the program, and is canceled with it. drain() then takes over
-- without on_output, so that the program can stop gracefully, and its last output is logged.
--
-- A process is running, then possibly stopping (`stopping_ms`), and finally ended (`exited`). It is
-- *abandoned* if monitor() has ended without an exit status.
local callback = require "moonkeeper.util.callback"
local core = require "moonkeeper.core"
local exit_status = require "moonkeeper.api.exec.exit_status"
local guarded_result = require "moonkeeper.util.guarded_result"
local printed_secrets = require "moonkeeper.api.exec.printed_secrets"
local retry_while_busy = require "moonkeeper.util.retry_while_busy"
local task = require "moonkeeper.api.task"

local process = {}

local PARTIAL_TEXT <const> = true -- for core.mark_error_harmless()
local OUTPUT_MAX = 1 << 20
local STREAMS = { "stdout", "stderr" }
-- A lasting task may start any number of programs without waiting for them.
local UNRECEIVED_MAX = 16
local LINE_MAX = 8192 -- A longer line is logged in pieces.
local UTF8_CONTINUATION_MIN = 0x80
local UTF8_CONTINUATION_MAX = 0xBF
local LAST_ERRORS_BYTES = 1024 -- tail of stderr that is searched for the cause of a failure
local WARN_INTERVAL_MS = 10000
local ON_OUTPUT_MS = 60000 -- time for the remaining calls of on_output after the exit
local BLOCKED_REMEDY = "Do not let on_output wait for a channel that is no longer read"

-- Processes ---------------------------------------------------------------------------------------

--- A *stream* is "stdout" or "stderr".
---@class exec.Process
---@field handle userdata
---@field pid integer
---@field number integer Sequence number of the start.
---@field program string
---@field leases lease.Lease[] The leases of the enclosing work and of the acquired locks.
---@field job string? Label for the log.
---@field user string?
---@field stop_signal string
---@field stop_ms number
---@field stopping_ms integer? When the stop signal was sent.
---@field timed_out_ms integer? Length of the last wait for the process that has timed out.
---@field exited table Event that is set when the process has exited or is no longer monitored.
---@field status { code: integer?, signal: string?, leftovers: string? }? Exit status, if it is known.
---@field output table<string, "capture"|"log"|"drop"> Treatment of each stream.
---@field offset table<string, integer> Number of bytes read from each stream.
---@field drained table<string, table> Event for each stream that is read in the background, set at its end.
---@field has_ended table<string, true> The streams that have been read to their end.
---@field readers mk.Task[]
---@field unlogged table<string, string> Incomplete last line of each logged stream.
---@field captured table<string, string[]> Chunks of each stream that mk.exec.run captures.
---@field max_bytes integer? Limit of each of those streams.
---@field is_quiet boolean? True if the logged streams are read, but kept out of the log.
---@field on_output function? The script's function that receives each chunk of output.
---@field starter mk.Task? The task that has started it, unless the process belongs to the app.
---@field stop_error mk.Error? Set if the end of some exclusive work has stopped the program of its callback.
---@field sink function? Receives each chunk for the library, even after the starter has been canceled.
---@field unmasked table<string, string>? The end of each stream that read() holds back to mask it.
---@field scan fun(stream: string, data: string)? Looks for secrets in each chunk.
---@field open_calls integer Number of calls of on_output or the sink that have not returned.
---@field output_error any First error of on_output or of a reader.
---@field has_returned_error table<string, true>? The script lines to which Process:wait() has returned
--- `stop_error` or `output_error`.
---@field interruption mk.Error? Set if a call of on_output was canceled with the starter.
---@field tail_bytes integer? Amount of output to keep for Process:tail().
---@field recent string? Last tail_bytes of both streams.
---@field is_signaled boolean? True after Process:kill().
---@field is_tail_cut boolean? True if `recent` lacks earlier output.
---@field recent_errors string? Last tail_bytes of stderr.
---@field last_errors string Last LAST_ERRORS_BYTES of stderr.
---@field unread string Buffer of read_line().
---@field from integer Position of the next line in that buffer.
---@field at_eof boolean True once read_line() has reached the end of stdout.
local Process = {}
Process.__index = Process
Process.__name = "process"

-- By task, its processes with an `interruption`, or an `output_error` that neither run nor wait has
-- received.
local unreceived = setmetatable({}, { __mode = "k" })
-- set of the results of describe_end_of_work()
local is_end_of_work = setmetatable({}, { __mode = "k" })

--- Returns the error for a program that cannot "run" or "finish", because its exclusive work has
--- ended.
function process.describe_end_of_work(action, program)
  local cause = "the exclusive work that registered this callback has ended. Register the callback "
    .. "outside of that work, such as in the main chunk, or run the program from a task or timer of the work"
  core.mark_error_harmless(cause, PARTIAL_TEXT)
  local err = core.error("fenced", ("cannot %s %s: %s"):format(action, program, cause))
  is_end_of_work[err] = true
  return err
end

function Process:__tostring()
  return ("process %d (%s)"):format(self.pid, self.program)
end

-- Records for diagnostics that the current task waits for the process, until the result is closed.
local function label_wait(p)
  return core.begin_span("wait", ("%s (pid %d)"):format(p.program, p.pid))
end

local function get_status(p)
  if not p.status then
    return nil, core.error("canceled", "the process was abandoned")
  end
  return p.status
end

-- Like get_status(), but keeps the script from overlooking a failure that it has not caused itself.
local function guard_status(p)
  if not p.status or p.stopping_ms or p.is_signaled then
    return get_status(p)
  end
  return guarded_result.new(p.status, exit_status.publish_failure(p.program, p.status))
end

-- An error of on_output must not go unnoticed. Unless mk.exec.run or Process:wait returns it first,
-- the starter fails with it when it ends.
local function add_unreceived(p)
  local list = unreceived[p.starter] or {}
  unreceived[p.starter] = list
  if #list < UNRECEIVED_MAX then
    table.insert(list, p)
  end
end

-- Records the first error in handling the output.
local function fail_output(p, err)
  if p.output_error then
    return
  end
  p.output_error = err or "on_output has failed"
  if p.starter then
    add_unreceived(p)
  end
end

-- Returns the `output_error`, which then no longer fails the starter.
local function receive_output_error(p)
  if not p.output_error then
    return nil
  end
  local list = unreceived[p.starter] or {}
  for i, other in ipairs(list) do
    if other == p then
      table.remove(list, i)
    end
  end
  return p.output_error
end

--- Returns the first error of on_output that the current task has not received from its programs,
--- or nil.
function process.find_unreceived_error()
  local list = unreceived[core.current()]
  local p = list and list[1]
  return p and (p.output_error or p.interruption)
end

-- Returns true if the output cannot end before the current task does, because on_output is waiting
-- for it.
local function is_within_on_output(p)
  for _, reader in ipairs(p.readers) do
    local is_under_reader = core.lookup_inherited { [reader] = true }
    if is_under_reader or core.is_awaited_by(reader) then
      return true
    end
  end
  return false
end

--- Waits up to ms until the streams that are read in the background have ended. Returns false on
--- timeout.
function process.wait_for_output(p, ms)
  local until_ms = core.until_ms(ms)
  for _, stream in ipairs(STREAMS) do
    local left_ms = until_ms and math.max(0, until_ms - core.now_ms())
    if p.drained[stream] and not p.drained[stream]:wait(left_ms) then
      return false
    end
  end
  return true
end

--- Returns true if on_output or the sink has yet to receive some of the output.
function process.has_pending_calls(p)
  if not p.on_output and not p.sink then
    return false
  end
  for _, drained in pairs(p.drained) do
    if not drained.is_set then
      return true
    end
  end
  return false
end

--- Cancels the readers that call on_output. The rest of the output is still read, without that
--- function.
function process.cancel_on_output(p, reason)
  if not p.on_output then
    return
  end
  for _, reader in ipairs(p.readers) do
    reader:cancel(reason)
  end
end

-- Waits for on_output, if there is one, until ON_OUTPUT_MS after since_ms. Returns false on
-- timeout.
local function await_on_output(p, since_ms)
  local left_ms = math.max(0, since_ms + ON_OUTPUT_MS - core.now_ms())
  return not p.on_output or process.wait_for_output(p, left_ms)
end

-- Returns true if the program has received the stop signal, or was ended by a signal, as with
-- Process:kill.
local function was_stopped(p)
  return p.stopping_ms or (p.status and p.status.signal)
end

-- Waits for the rest of the output of a process that has exited. If the process had to be stopped,
-- its starter may no longer serve on_output, which therefore has a time limit.
local function await_last_output(p, since_ms)
  if was_stopped(p) and not await_on_output(p, since_ms) then
    local cause = "on_output has not finished within a minute after its program was stopped"
    core.mark_error_harmless(cause, PARTIAL_TEXT)
    fail_output(p, core.error("timeout", ("%s: %s. %s"):format(p.program, cause, BLOCKED_REMEDY)))
    process.cancel_on_output(p, "on_output has timed out")
  end
  process.wait_for_output(p)
end

--- Waits for the rest of the output, on behalf of a starter whose function has returned. If the
--- program has exited by itself, on_output has no time limit, and `status` shows a warning after
--- ON_OUTPUT_MS instead.
function process.finish_output(p, since_ms)
  if was_stopped(p) or await_on_output(p, since_ms) then
    return await_last_output(p, since_ms)
  end
  local line = core.locate(p.on_output)
  local key = "on_output:" .. line
  core.health.report(key, {
    severity = "warning",
    cause = "a function has returned, but has waited for over a minute for on_output at " .. line,
    remedy = BLOCKED_REMEDY,
  })
  local _ <close> = setmetatable({}, {
    __close = function()
      core.health.clear(key)
    end,
  })
  process.wait_for_output(p)
end

-- Waits up to ms for the exit. On timeout, records the wait for note_timeout() and returns false.
local function wait_for_exit(p, ms)
  if p.exited:wait(ms) then
    return true
  end
  p.timed_out_ms = math.floor(ms)
  return false
end

-- Waits up to ms for the process to exit. Returns {code} or {signal}, or nil and an error.
function Process:wait(ms)
  local _ <close> = label_wait(self)
  local until_ms = core.until_ms(ms) or math.huge
  -- This precedes the wait, because tasks that wait at the same time do not repeat each other.
  local is_repeated = self.has_returned_error and self.has_returned_error[core.locate()]
  if not wait_for_exit(self, ms) then
    return nil, core.error("timeout", "timed out waiting for the process to exit")
  end
  -- The last call of on_output may still fail. The wait is limited, because that call may in turn
  -- be waiting for the caller. A deferred function has too little time, so its task waits
  -- afterward.
  if self.on_output and not is_within_on_output(self) and not core.is_in_deferred() then
    process.wait_for_output(self, math.max(0, math.min(until_ms - core.now_ms(), ON_OUTPUT_MS)))
  end
  local output_error = receive_output_error(self)
  local err = self.stop_error or output_error -- The program may have exited with code 0.
  if not err then
    return guard_status(self)
  end
  -- A loop such as `while not p:wait(ms)` takes the error for a timeout, and would never end. So
  -- does a timer that polls, although each of its calls is a new task.
  if ms and is_repeated then
    error(err, 0)
  end
  self.has_returned_error = self.has_returned_error or {}
  self.has_returned_error[core.locate()] = true
  return nil, err
end

-- Sends a signal to the processes that stop_scope selects. KILL is sent to all descendants.
function Process:kill(signal)
  self.is_signaled = true
  core.process_signal(self.handle, signal or "KILL")
end

-- The runtime counts the time that a task loses to timeouts (src/script/tasks/stalls.h). This
-- function adds a wait for the program that has timed out, and the time that the program has taken
-- to stop. It is called only for a program that is stopped, because a script may also use a time
-- limit merely to do something else between its waits.
local function note_timeout(p)
  if p.timed_out_ms and p.starter then
    local stop_ms = p.stopping_ms and core.now_ms() - p.stopping_ms or 0
    core.note_timeout(p.timed_out_ms + stop_ms, p.starter)
  end
end

--- Sends the stop signal at most once, because many programs exit immediately after a second one.
function process.request_stop(p)
  if p.stopping_ms then
    return
  end
  p.stopping_ms = core.now_ms()
  note_timeout(p) -- The task may be killed before the program has exited.
  p:kill(p.stop_signal)
end

-- Sends the stop signal, then KILL after stop_ms. Returns the exit status.
function Process:stop()
  local _ <close> = label_wait(self)
  if not self.exited.is_set then
    process.request_stop(self)
    if not self.exited:wait(self.stop_ms) then
      self:kill()
    end
  end
  self.exited:wait()
  return get_status(self)
end

-- Returns when all data has been written to the pipe, possibly before the process reads it.
function Process:write(data)
  core.begin_request()
  local _ <close> = label_wait(self)
  local _, err = core.process_write(self.handle, data)
  if err then
    return nil, err
  end
  return true
end

function Process:close_stdin()
  core.process_close_input(self.handle)
end

local function update_tails(p, stream, data)
  if p.tail_bytes then
    local recent = (p.recent or "") .. data
    p.is_tail_cut = p.is_tail_cut or #recent > p.tail_bytes
    p.recent = recent:sub(-p.tail_bytes)
  end
  if stream == "stderr" then
    if p.tail_bytes then
      p.recent_errors = ((p.recent_errors or "") .. data):sub(-p.tail_bytes)
    end
    p.last_errors = (p.last_errors .. data):sub(-LAST_ERRORS_BYTES)
  end
end

-- Returns the output that a chunk completes, with the app's secrets masked. The chunk is nil at
-- EOF. A secret can span chunks, between which the other stream can interfere.
local function mask(p, stream, data)
  local text = p.unmasked[stream] .. (data or "")
  local size = data and core.measure_maskable(text) or #text
  p.unmasked[stream] = text:sub(size + 1)
  return size > 0 and core.mask_secrets(text:sub(1, size)) or nil
end

-- Returns the next chunk of a stream, nil at EOF, or nil and an error.
local function read(p, stream, ms)
  local data, err = core.process_read(p.handle, stream, p.offset[stream], ms)
  if err then
    return nil, err
  end
  local is_at_eof = not data
  p.offset[stream] = p.offset[stream] + #(data or "")
  if p.scan and data then
    p.scan(stream, data)
  end
  if p.unmasked then
    data = mask(p, stream, data)
  end
  if data then
    update_tails(p, stream, data)
  elseif not is_at_eof then
    return read(p, stream, ms)
  end
  return data
end

-- Passes a chunk to fn, which is on_output or the sink, and reports any error. An error does not
-- end the reading, and the next chunk is passed on as usual.
local function call_with_output(p, fn, data)
  p.open_calls = p.open_calls + 1
  local ok, failure, _, trace = callback.try(callback.call, fn, data)
  p.open_calls = p.open_calls - 1 -- A cancellation skips this, which on_reader_failed() relies on.
  if ok then
    return
  elseif is_end_of_work[failure] then -- The output belongs to work that is stopping.
    core.log("info", "on_output has ended with its work", { program = p.program })
  else
    core.report_error("on_output", failure, trace)
  end
  if fn == p.on_output then
    fail_output(p, failure)
  end
end

--- Returns an explanation if the program has failed in a way that the systemd sandbox can cause. A
--- program with a user runs outside the sandbox. Captured stderr must have been read.
function process.find_sandbox_hint(p)
  local has_error_code = p.status and p.status.code and p.status.code ~= 0
  if p.user or not has_error_code then
    return nil
  end
  if p.drained.stderr then
    p.drained.stderr:wait()
  end
  return core.process_sandbox_hint(p.last_errors)
end

-- Returns the most recent output, or nil. If the process has exited, first waits until all output
-- has been read, unless on_output is the caller. "..." precedes the text if earlier output has been
-- dropped.
function Process:tail()
  if self.exited.is_set and not is_within_on_output(self) then
    await_last_output(self, core.now_ms())
  end
  if not self.is_tail_cut then
    return self.recent
  end
  return "..." .. self.recent:gsub("^[\x80-\xBF]+", "") -- Drops a partial UTF-8 character.
end

-- Returns the next line of stdout without the newline, nil at EOF, or nil and an error on timeout.
function Process:read_line(ms)
  if self.output.stdout ~= "capture" then
    error("read_line requires stdout = 'capture'", 2)
  end
  local until_ms = core.until_ms(ms)
  core.reset_budget()
  while true do
    local newline = self.unread:find("\n", self.from, true)
    if newline then
      local line = self.unread:sub(self.from, newline - 1)
      self.from = newline + 1
      return line
    end
    if self.at_eof then
      if self.from > #self.unread then
        return nil
      end
      local unterminated_line = self.unread:sub(self.from)
      self.from = #self.unread + 1
      return unterminated_line
    end
    local _ <close> = label_wait(self)
    local left_ms
    if until_ms then
      left_ms = math.max(0, until_ms - core.now_ms())
    end
    local data, err = read(self, "stdout", left_ms)
    if err then
      self.timed_out_ms = err.code == "timeout" and math.floor(ms) or nil
      return nil, err
    end
    self.unread = self.unread:sub(self.from) .. (data or "")
    self.from = 1
    self.at_eof = not data
    if data and self.on_output then
      call_with_output(self, self.on_output, data)
    end
  end
end

-- Logging and monitoring --------------------------------------------------------------------------

-- Returns a position at or before `last` that does not split a UTF-8 character.
local function utf8_boundary(text, last)
  -- `at` looks for the first byte of the next piece. A character has at most three continuation
  -- bytes.
  for at = last + 1, last - 2, -1 do
    local byte = text:byte(at)
    if byte < UTF8_CONTINUATION_MIN or byte > UTF8_CONTINUATION_MAX then
      return at - 1
    end
  end
  return last
end

-- Returns a closable value that sets the event, even if the task is canceled. When an app stops,
-- the daemon tasks that serve a process are canceled. The owner of the process, such as a health
-- monitor, may be unwinding at the same time, and must not wait for events that would never be set.
local function set_on_exit(event)
  return setmetatable({}, {
    __close = function()
      event:set()
    end,
  })
end

-- Logs the lines of a text. Returns an incomplete last line, unless the stream has ended.
local function log_text(p, stream, text, is_at_eof)
  local from = 1
  while from <= #text do
    local newline = text:find("\n", from, true)
    local last = newline and newline - 1 or #text
    local is_too_long = last - from >= LINE_MAX
    if is_too_long then
      local size = core.measure_maskable(text:sub(from, from + LINE_MAX - 1))
      last = utf8_boundary(text, from + size - 1)
    elseif not newline and not is_at_eof then
      break
    end
    local line = text:sub(from, last)
    core.log("info", line, { job = p.job, program = p.program, pid = p.pid, stream = stream })
    from = last + 1
    if from == newline then
      from = from + 1
    end
  end
  return text:sub(from)
end

-- Logs or captures a chunk, which is nil at the end of the stream.
local function store(p, stream, data)
  local chunks = p.captured[stream]
  if chunks and data then
    local previous_bytes = p.offset[stream] - #data -- read() has already counted this chunk.
    local room_bytes = p.max_bytes - previous_bytes
    if room_bytes > 0 then
      chunks[#chunks + 1] = data:sub(1, room_bytes)
    end
  elseif p.output[stream] == "log" and not p.is_quiet then
    p.unlogged[stream] = log_text(p, stream, p.unlogged[stream] .. (data or ""), not data)
  end
end

-- Reads the rest of a stream, and passes each chunk to fn, if there is one.
local function read_to_end(p, stream, fn)
  repeat
    local data = retry_while_busy(read, p, stream)
    store(p, stream, data) -- This comes first, because fn can be canceled.
    if data and fn then
      call_with_output(p, fn, data)
    end
  until not data
  p.has_ended[stream] = true
end

-- The function of a reader.
local function read_for_starter(p, stream)
  local ok, err = task.try(read_to_end, p, stream, p.on_output)
  if not ok then -- The output does not fit into memory.
    p.captured = {}
    fail_output(p, err)
  end
end

-- A reader that was canceled with its starter is no error of the program, so that the starter's
-- cleanup can still wait for the status. If that has cut a call short, however, the starter must
-- not succeed.
local function on_reader_failed(p, err)
  if not p.starter or core.standing(p.starter) == "succeeding" then
    fail_output(p, err)
  elseif p.open_calls > 0 then
    p.interruption = err
    add_unreceived(p)
  end
end

-- Runs as a daemon task. Waits for the stream's reader, if there is one, including the deferred
-- functions of on_output. Then reads whatever is left of the stream.
local function drain(p, stream, reader)
  local _ <close> = set_on_exit(p.drained[stream])
  if reader then
    core.wait_task(reader)
    if core.failed(reader) then
      on_reader_failed(p, select(2, reader:join()))
    end
  end
  if not p.has_ended[stream] then
    -- A capture is unfinished only if its reader has failed, so it is dropped.
    p.captured[stream] = nil
    read_to_end(p, stream, p.sink)
  end
end

local function start_reading(p, stream)
  local reader
  if p.on_output or p.captured[stream] then
    reader = core.spawn_reader(read_for_starter, p, stream)
    table.insert(p.readers, reader)
  end
  -- The event is stored last. If the task cannot be started, nothing must wait for an event that is
  -- never set.
  local drained = task.event()
  core.start_daemon(drain, p, stream, reader)
  p.drained[stream] = drained
end

--- Turns the description of a started program into an exec.Process, and starts to log its output.
function process.new(p)
  p.exited = task.event()
  p.drained = {}
  p.has_ended = {}
  p.readers = {}
  p.open_calls = 0
  p.captured = {}
  p.unlogged = { stdout = "", stderr = "" }
  -- A sink stores the output for users who may not read the app's secrets.
  if p.sink and core.has_secrets() then
    p.unmasked = { stdout = "", stderr = "" }
  end
  p.scan = printed_secrets.new_scanner()
  p.offset = { stdout = 0, stderr = 0 }
  p.last_errors = ""
  p.unread = ""
  p.from = 1
  p.at_eof = false
  setmetatable(p, Process)
  for _, stream in ipairs(STREAMS) do
    if p.output[stream] == "log" then
      start_reading(p, stream)
    end
  end
  return p
end

local warned_ms = {} -- when leftover processes were last logged, by their name

-- Warns about a descendant that has outlived the program, and returns the text for the field
-- `leftovers` of the exit status. The warnings are limited, because a periodic check would
-- otherwise flood the log.
local function report_leftovers(p, name)
  local text = (
    "%s was stopped because it outlived the program; run a daemon in the foreground with "
    .. "mk.exec.spawn, or start it with a service manager such as systemd"
  ):format(name)
  for other, at_ms in pairs(warned_ms) do
    if core.now_ms() - at_ms >= WARN_INTERVAL_MS then
      warned_ms[other] = nil
    end
  end
  if not warned_ms[name] then
    warned_ms[name] = core.now_ms()
    core.log(
      "warn",
      "stopped leftover processes",
      { job = p.job, program = p.program, reason = text }
    )
  end
  return text
end

--- Records the exit status, and returns when all output has been read. Must run in a daemon task.
function process.monitor(p)
  local _ <close> = set_on_exit(p.exited)
  -- The status is an exit code, or a negated signal number.
  local status, leftover_name = retry_while_busy(core.process_wait, p.handle)
  if status then
    if status >= 0 then
      p.status = { code = status }
    else
      p.status = { signal = core.signal_name(-status) }
    end
    if was_stopped(p) then
      note_timeout(p)
    end
    if leftover_name and not p.stopping_ms then
      p.status.leftovers = report_leftovers(p, leftover_name)
    end
  end
  p.exited:set()
  process.wait_for_output(p)
  if p.output.stderr == "log" and not p.is_quiet then
    local hint = process.find_sandbox_hint(p)
    if hint then
      core.log("warn", "program failed", { job = p.job, program = p.program, hint = hint })
    end
  end
end

-- Running to completion ---------------------------------------------------------------------------

-- Writes the input and closes stdin. Errors are ignored because the process may exit early.
local function write_input(p, input)
  retry_while_busy(core.process_write, p.handle, input)
  core.process_close_input(p.handle)
end

-- Appends a hint to the output. Scripts quote the output in their errors, and would overlook
-- another field.
local function append_hint(result, hint)
  for _, name in ipairs { "stderr", "tail" } do
    if result[name] then
      local output = result[name]:gsub("\n$", "")
      result[name] = ("%s\nmoonkeeper: %s\n"):format(output, hint)
    end
  end
end

--- Implements mk.exec.run for a started process: captures its output, writes its input, and stops
--- it after timeout_ms. Returns the mk.RunResult and the set of the streams that were cut. Raises
--- its `stop_error`, or an error in handling the output.
function process.await_result(p, opts)
  local _ <close> = label_wait(p)
  local result = { timed_out = false, truncated = false }
  p.max_bytes = opts.max_bytes or OUTPUT_MAX
  for _, stream in ipairs(STREAMS) do
    if p.output[stream] == "capture" then
      p.captured[stream] = {}
      start_reading(p, stream)
    end
  end
  if opts.stdin then
    core.start_daemon(write_input, p, opts.stdin)
  end
  local has_exited = wait_for_exit(p, opts.timeout_ms)
  result.timed_out = not has_exited or not p.status -- An abandoned process has no status.
  local status = p:stop() -- This sends no signal if the process has exited.
  await_last_output(p, core.now_ms())
  local output_error = receive_output_error(p) or p.interruption
  if p.stop_error or output_error then
    error(p.stop_error or output_error, 0)
  end
  local cut_streams = {}
  for stream, chunks in pairs(p.captured) do
    p.captured[stream] = nil
    -- A stopping app may have cut it short.
    result[stream] = p.has_ended[stream] and table.concat(chunks)
    if p.offset[stream] > p.max_bytes then
      result.truncated = true
      cut_streams[stream] = p.has_ended[stream]
    end
  end
  if opts.tail_bytes then
    result.tail = p:tail()
  end
  if status then
    result.code = status.code
    result.signal = status.signal
    result.leftovers = status.leftovers
  end
  local hint = process.find_sandbox_hint(p)
  if hint then
    append_hint(result, hint)
  end
  return result, cut_streams
end

return process
