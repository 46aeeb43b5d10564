-- A program that mk.exec has started (`p` throughout), with its output and its exit status.
--
-- Each process is served by daemon tasks, which have no parent and therefore outlive its owner:
--   monitor()      records the exit status;
--   log_lines()    copies a stream to the log;
--   collect()      captures a stream, for mk.exec.run only;
--   write_input()  writes the option `stdin`, for mk.exec.run only.
--
-- A process is running, then possibly stopping (`stopping_ms`), and finally ended (`exited`). It is
-- *abandoned* if monitor() has ended without an exit status.
local callback = require "moonkeeper.util.callback"
local core = require "moonkeeper.core"
local fence = require "moonkeeper.api.lease.fence"
local holds = require "moonkeeper.api.lease.holds"
local retry_while_busy = require "moonkeeper.util.retry_while_busy"
local task = require "moonkeeper.api.task"

local process = {}

local PARTIAL_TEXT <const> = true -- for core.mark_error_harmless()
local OUTPUT_MAX = 1 << 20
local LINE_MAX = 8192 -- A longer line is logged in pieces.
local UTF8_CONTINUATION_MIN = 0x80
local UTF8_CONTINUATION_MAX = 0xBF
local LAST_ERRORS_BYTES = 1024 -- tail of stderr that is searched for the cause of a failure
local WARN_INTERVAL_MS = 10000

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
---@field logged table<string, table> Event for each logged stream, which is set when the logging ends.
---@field is_quiet boolean? True if the logged streams are read, but kept out of the log.
---@field on_output function?
---@field starter mk.Task? The task that has started it, unless the process belongs to the app.
---@field stop_error mk.Error? Set if the end of some exclusive work has stopped the program of its callback.
---@field work_id integer? The exclusive work under which on_output runs its programs.
---@field tail_bytes integer?
---@field recent string? Last tail_bytes of both streams.
---@field recent_errors string? Last tail_bytes of stderr.
---@field last_errors string Last LAST_ERRORS_BYTES of stderr.
---@field unread string Buffer of read_line().
---@field from integer Position of the next line in that buffer.
---@field at_eof boolean True once read_line() has reached the end of stdout.
local Process = {}
Process.__index = Process
Process.__name = "process"

local is_end_of_work = setmetatable({}, { __mode = "k" }) -- set of the results of describe_end_of_work()

--- Returns the error for a program that cannot "run" or "finish", because its exclusive work has ended.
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

-- Waits up to ms for the process to exit. Returns {code} or {signal}, or nil and an error on
-- timeout.
function Process:wait(ms)
  local _ <close> = label_wait(self)
  if not self.exited:wait(ms) then
    self.timed_out_ms = math.floor(ms)
    return nil, core.error("timeout", "timed out waiting for the process to exit")
  end
  if self.stop_error then
    return nil, self.stop_error -- The program may have answered the stop signal with code 0.
  end
  return get_status(self)
end

-- Sends a signal to the processes that stop_scope selects. KILL is sent to all descendants.
function Process:kill(signal)
  core.process_signal(self.handle, signal or "KILL")
end

-- A script may wait with a time limit only to do something else in between. The wait has been in vain only
-- if the program then has to be stopped. So has the time that the program takes to stop.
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
    p.recent = ((p.recent or "") .. data):sub(-p.tail_bytes)
  end
  if stream == "stderr" then
    if p.tail_bytes then
      p.recent_errors = ((p.recent_errors or "") .. data):sub(-p.tail_bytes)
    end
    p.last_errors = (p.last_errors .. data):sub(-LAST_ERRORS_BYTES)
  end
end

-- Returns the next chunk of a stream, nil at EOF, or nil and an error.
local function read(p, stream, ms)
  local data, err = core.process_read(p.handle, stream, p.offset[stream], ms)
  if not data then
    return data, err
  end
  p.offset[stream] = p.offset[stream] + #data
  update_tails(p, stream, data)
  if p.on_output then
    -- An error in on_output must not end the reading task. The program would then block on a full pipe,
    -- and mk.exec.run would never return.
    local ok, failure, _, trace = callback.try(callback.call, p.on_output, data)
    if not ok and is_end_of_work[failure] then -- The output belongs to work that is stopping.
      core.log("info", "on_output has ended with its work", { program = p.program })
    elseif not ok then
      core.report_error("on_output", failure, trace)
    end
  end
  return data, err
end

--- Waits until the logged streams have ended.
function process.wait_until_logged(p)
  for _, logged in pairs(p.logged) do
    logged:wait()
  end
end

--- Returns an explanation if the program has failed in a way that the systemd sandbox can cause. A program
--- with a user runs outside the sandbox. Captured stderr must have been read.
function process.find_sandbox_hint(p)
  local has_error_code = p.status and p.status.code and p.status.code ~= 0
  if p.user or not has_error_code then
    return nil
  end
  if p.logged.stderr then
    p.logged.stderr:wait()
  end
  return core.process_sandbox_hint(p.last_errors)
end

-- Returns the most recent output, or nil. If the process has exited, first waits until all output has been
-- logged.
function Process:tail()
  if self.exited.is_set then
    process.wait_until_logged(self)
  end
  local total_bytes = self.offset.stdout + self.offset.stderr
  if not self.recent or #self.recent == total_bytes then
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
  end
end

-- Logging and monitoring --------------------------------------------------------------------------

-- Returns a position at or before `last` that does not split a UTF-8 character.
local function utf8_boundary(text, last)
  -- `at` looks for the first byte of the next piece. A character has at most three continuation bytes.
  for at = last + 1, last - 2, -1 do
    local byte = text:byte(at)
    if byte < UTF8_CONTINUATION_MIN or byte > UTF8_CONTINUATION_MAX then
      return at - 1
    end
  end
  return last
end

-- Returns a closable value that sets the event, even if the task is canceled. When an app stops, the daemon
-- tasks that serve a process are canceled. The owner of the process, such as a health monitor, may be
-- unwinding at the same time, and must not wait for events that would never be set.
local function set_on_exit(event)
  return setmetatable({}, {
    __close = function()
      event:set()
    end,
  })
end

local function call_and_set(event, fn, ...)
  local _ <close> = set_on_exit(event)
  fn(...)
end

-- Starts read_stream(p, ...) in a daemon task, and sets the event `done` when that task ends. If it calls
-- on_output, it has the leases of the process, and its end includes the deferred functions of on_output.
local function start_reader(done, read_stream, p, ...)
  if not p.on_output then
    return core.start_daemon(call_and_set, done, read_stream, p, ...)
  end
  local reader = core.start_daemon(function(...)
    core.set_work_id(p.work_id, p.starter)
    read_stream(p, ...)
  end, ...)
  holds.add_heir(reader)
  fence.share_context(reader)
  core.start_daemon(call_and_set, done, core.wait_task, reader)
end

-- Logs the lines of a text. Returns an incomplete last line, unless the stream has ended.
local function log_text(p, stream, text, is_at_eof)
  local from = 1
  while from <= #text do
    local newline = text:find("\n", from, true)
    local last = newline and newline - 1 or #text
    local is_too_long = last - from >= LINE_MAX
    if is_too_long then
      last = utf8_boundary(text, from + LINE_MAX - 1)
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

-- Logs each line of a stream until EOF. Runs as a daemon task.
local function log_lines(p, stream)
  local unread = ""
  repeat
    local data = retry_while_busy(read, p, stream)
    if data and not p.is_quiet then
      unread = unread .. data
    end
    unread = log_text(p, stream, unread, not data)
  until not data
end

--- Turns the description of a started program into an exec.Process, and starts to log its output.
function process.new(p)
  p.exited = task.event()
  p.logged = {}
  p.offset = { stdout = 0, stderr = 0 }
  p.last_errors = ""
  p.unread = ""
  p.from = 1
  p.at_eof = false
  setmetatable(p, Process)
  for _, stream in ipairs { "stdout", "stderr" } do
    if p.output[stream] == "log" then
      p.logged[stream] = task.event()
      start_reader(p.logged[stream], log_lines, p, stream)
    end
  end
  return p
end

local warned_ms = {} -- when leftover processes were last logged, by their name

-- Warns about a descendant that has outlived the program, and returns the text for the field `leftovers` of
-- the exit status. The warnings are limited, because a periodic check would otherwise flood the log.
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

--- Records the exit status, and returns when all output has been logged. Must run in a daemon task.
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
    if p.stopping_ms or p.status.signal then
      note_timeout(p)
    end
    if leftover_name and not p.stopping_ms then
      p.status.leftovers = report_leftovers(p, leftover_name)
    end
  end
  p.exited:set()
  process.wait_until_logged(p)
  if p.logged.stderr and not p.is_quiet then
    local hint = process.find_sandbox_hint(p)
    if hint then
      core.log("warn", "program failed", { job = p.job, program = p.program, hint = hint })
    end
  end
end

-- Running to completion ---------------------------------------------------------------------------

-- Captures up to max bytes of a stream and discards the rest.
local function collect(p, stream, max, result)
  local chunks = {}
  local size = 0
  local data = retry_while_busy(read, p, stream)
  while data do
    if size < max then
      chunks[#chunks + 1] = data:sub(1, max - size)
    end
    size = size + #data
    if size > max then
      result.truncated = true
    end
    data = retry_while_busy(read, p, stream)
  end
  result[stream] = table.concat(chunks)
end

-- Writes the input and closes stdin. Errors are ignored because the process may exit early.
local function write_input(p, input)
  retry_while_busy(core.process_write, p.handle, input)
  core.process_close_input(p.handle)
end

-- Appends a hint to the output. Scripts quote the output in their errors, and would overlook another field.
local function append_hint(result, hint)
  for _, name in ipairs { "stderr", "tail" } do
    if result[name] then
      local output = result[name]:gsub("\n$", "")
      result[name] = ("%s\nmoonkeeper: %s\n"):format(output, hint)
    end
  end
end

--- Returns the mk.RunResult of a process once it has exited.
function process.await_result(p, opts)
  local _ <close> = label_wait(p)
  local result = { timed_out = false, truncated = false }
  local collected = {}
  for stream, kind in pairs(p.output) do
    if kind == "capture" then
      local done = task.event()
      collected[#collected + 1] = done
      start_reader(done, collect, p, stream, opts.max_bytes or OUTPUT_MAX, result)
    end
  end
  if opts.stdin then
    core.start_daemon(write_input, p, opts.stdin)
  end
  local status = p:wait(opts.timeout_ms)
  if not status then
    result.timed_out = true
    status = p:stop()
  end
  for _, done in ipairs(collected) do
    done:wait()
  end
  if opts.on_output then
    process.wait_until_logged(p)
  end
  if p.stop_error then
    error(p.stop_error)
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
  return result
end

return process
