-- mk.exec: child processes. A process is owned by the task that started it. When that task
-- finishes, the process is stopped, gracefully if time permits.
--
-- spawn() and run() both call start(), which creates a Process (`p` throughout). Each process is served by
-- daemon tasks, which have no parent and therefore outlive the owner:
--   monitor()      records the exit status;
--   log_lines()    copies a stream to the log;
--   collect()      captures a stream, for run() only;
--   write_input()  writes the option `stdin`, for run() only.
--
-- A process is running, then possibly stopping (`is_stopping`), and finally ended (`exited`). It is
-- *abandoned* if monitor() has ended without an exit status. A process that is started under a lease is
-- killed before that lease expires. If a callback of exclusive work starts it, its owner is a *keeper* within
-- that work (src/script/tasks/exclusive.h). defer() only registers a command, which runs when the work ends.
local account = require "moonkeeper.util.account"
local cleanup = require "moonkeeper.api.lease.cleanup"
local callback = require "moonkeeper.util.callback"
local core = require "moonkeeper.core"
local holder = require "moonkeeper.api.lease.holder"
local holds = require "moonkeeper.api.lease.holds"
local leader_tenure = require "moonkeeper.api.lease.leader_tenure"
local leases_by_task = require "moonkeeper.api.lease.by_task"
local names = require "moonkeeper.util.names"
local retry_while_busy = require "moonkeeper.util.retry_while_busy"
local task = require "moonkeeper.api.task"

-- core.mark_error_harmless(text, is_partial) lets a text be published although the app has secrets.
local PARTIAL_TEXT <const> = true

local exec = {}

local STOP_SIGNAL = "TERM"
local STOP_MS = 5000
local START_MIN_MS = 1000 -- A shorter timeout_ms is not meant to fail a start on a busy host.
local OUTPUT_MAX = 1 << 20
local LINE_MAX = 8192 -- A longer line is logged in pieces.
local UTF8_CONTINUATION_MIN = 0x80
local UTF8_CONTINUATION_MAX = 0xBF
local LAST_ERRORS_BYTES = 1024 -- tail of stderr that is searched for the cause of a failure
local WARN_INTERVAL_MS = 10000

-- Options -----------------------------------------------------------------------------------------

local outputs = { "capture", "log", "drop" }
local option_types = {
  env = "table",
  cwd = "string",
  stdin = true,
  stdin_file = "string",
  stdout = outputs,
  stderr = outputs,
  stop_signal = "string",
  stop_ms = "number",
  timeout_ms = "number",
  max_bytes = "number",
  stop_scope = { "group", "main" },
  tail_bytes = "number",
  user = "string",
  net_admin = "boolean",
  nice = "number",
  job = "string",
  on_output = "function",
  quiet = "boolean",
  check = "boolean",
}

-- `level` selects the caller that an error blames, as in error().
local function check_args(argv, opts, level)
  if type(argv) ~= "table" then
    error(
      ('argv must be a list such as { "date", "+%%F" } or { "sh", "-c", ... }, got %s'):format(
        type(argv)
      ),
      level + 1
    )
  end
  if argv.check ~= nil then
    error(
      'check is not part of argv; write mk.exec.run({ "program" }, { check = true })',
      level + 1
    )
  end
  names.check_options(opts, option_types, level + 1)
  local is_valid_tail = math.type(opts.tail_bytes) == "integer" and opts.tail_bytes >= 1
  if opts.tail_bytes and not is_valid_tail then
    error("tail_bytes must be a positive integer", level + 1)
  end
  if opts.stdin and opts.stdin_file then
    error("stdin and stdin_file cannot be combined", level + 1)
  end
  if opts.stop_signal then
    core.signal_number(opts.stop_signal)
  end
end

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
---@field is_stopping boolean? True once the stop signal has been sent.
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

-- Running processes, indexed by owner (a task or APP) and then by start sequence number.
local running = {}
local APP = {} -- owner of the processes that belong to the app instead of a task
local last_number = 0
local is_end_of_work = setmetatable({}, { __mode = "k" }) -- set of the results of describe_end_of_work()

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

-- Sends the stop signal at most once, because many programs exit immediately if they receive a second signal.
local function request_stop(p)
  if p.is_stopping then
    return
  end
  p.is_stopping = true
  p:kill(p.stop_signal)
end

-- Sends the stop signal, then KILL after stop_ms. Returns the exit status.
function Process:stop()
  local _ <close> = label_wait(self)
  if not self.exited.is_set then
    request_stop(self)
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

local function wait_until_logged(p)
  for _, logged in pairs(p.logged) do
    logged:wait()
  end
end

-- Returns an explanation if the program has failed in a way that the systemd sandbox can cause. A program
-- with a user runs outside the sandbox. Captured stderr must have been read.
function exec.find_sandbox_hint(p)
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
    wait_until_logged(self)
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

-- Records the exit status and unregisters the process, even if no caller waits for it.
local function monitor(p, owner)
  local _ <close> = set_on_exit(p.exited)
  -- The status is an exit code, or a negated signal number.
  local status, leftover_name = retry_while_busy(core.process_wait, p.handle)
  if status then
    if status >= 0 then
      p.status = { code = status }
    else
      p.status = { signal = core.signal_name(-status) }
    end
    if leftover_name and not p.is_stopping then
      p.status.leftovers = report_leftovers(p, leftover_name)
    end
  end
  p.exited:set()
  wait_until_logged(p)
  if p.logged.stderr and not p.is_quiet then
    local hint = exec.find_sandbox_hint(p)
    if hint then
      core.log("warn", "program failed", { job = p.job, program = p.program, hint = hint })
    end
  end
  running[owner][p.number] = nil
  if owner ~= APP and next(running[owner]) == nil then
    running[owner] = nil
  end
end

-- Ownership ---------------------------------------------------------------------------------------

-- Stops all processes of an owner concurrently, and returns them.
local function stop_processes(owner)
  local stopping = {}
  local numbered = names.sorted_keys(running[owner] or {})
  for i, number in ipairs(numbered) do
    stopping[i] = running[owner][number]
  end
  for _, p in ipairs(stopping) do
    if not p.exited.is_set then
      core.log(
        "info",
        "stopping process because its owner finished",
        { program = p.program, pid = p.pid }
      )
      request_stop(p)
    end
  end
  for _, p in ipairs(stopping) do
    p:stop()
  end
  return stopping
end

local function wait_for_output(processes)
  for _, p in ipairs(processes) do
    wait_until_logged(p)
  end
end

local function stop_all(owner)
  wait_for_output(stop_processes(owner))
end

local after_removal -- the function that was passed to mk.on_remove

function exec.on_remove(fn)
  if type(fn) ~= "function" then
    error("on_remove(fn): fn must be a function", 2)
  end
  if core.runs_as_user() then
    error(core.error("denied", "cannot call on_remove in an as_user route"), 0)
  end
  after_removal = fn
end

-- Runs when this instance of the app ends:
--   is_shutdown     The node is shutting down.
--   has_successor   A reload replaces this instance with a new one.
--   is_suspended    The node stops its apps until the next reload, which is not a removal.
--   is_same_script  The new instance has the same script path, which is not a removal either.
-- holder.stop_all() stops the work under the app's leases, and waits until they are released.
--
-- At shutdown, processes owned by the app keep running until the node exits, so that shutdown hooks
-- can use them.
core.on_end(function(is_shutdown, has_successor, is_suspended, is_same_script)
  if is_shutdown then
    return holder.stop_all(core.error("shutdown", "the node is shutting down"))
  end
  local stopping = core.spawn(stop_all, APP)
  holder.stop_all(core.error("canceled", "the app is being reloaded"), has_successor)
  core.wait_task(stopping)
  if not is_same_script and not is_suspended and after_removal then
    callback.call(after_removal)
  end
end)

local deferred = setmetatable({}, { __mode = "k" }) -- owners with a registered cleanup function

local function has_pending_on_output(processes)
  for _, p in ipairs(processes) do
    for _, logged in pairs(p.logged) do
      if p.on_output and not logged.is_set then
        return true
      end
    end
  end
  return false
end

-- The remaining calls of on_output are work of the task. A task that succeeds waits for such work between
-- two deferred functions, where their time limit does not apply. Any other task waits in the second one.
local function stop_with_current_task(owner)
  task.defer(function()
    local stopped = stop_processes(owner)
    if not has_pending_on_output(stopped) then
      return wait_for_output(stopped)
    end
    local work = core.spawn_work(wait_for_output, stopped)
    task.defer(function()
      core.wait_task(work)
      wait_for_output(stopped) -- The work may have been canceled.
    end)
  end)
end

-- Adds the process to `running`, arranges for it to stop with its owner, and starts to monitor it.
local function register(p, owner)
  running[owner] = running[owner] or {}
  last_number = last_number + 1
  p.number = last_number
  running[owner][p.number] = p
  if owner ~= APP and not deferred[owner] then
    deferred[owner] = true
    stop_with_current_task(owner)
  end
  core.start_daemon(monitor, p, owner)
end

local keepers = setmetatable({}, { __mode = "k" }) -- by the task whose programs they own

local function describe_end_of_work(action, program)
  local cause = "the exclusive work that registered this callback has ended. Register the callback "
    .. "outside of that work, such as in the main chunk, or run the program from a task or timer of the work"
  core.mark_error_harmless(cause, PARTIAL_TEXT)
  local err = core.error("fenced", ("cannot %s %s: %s"):format(action, program, cause))
  is_end_of_work[err] = true
  return err
end

-- The function of a keeper. The programs stop when either the caller or the exclusive work ends.
local function keep_programs(caller)
  local keeper = core.current()
  stop_with_current_task(keeper) -- register() does the same in the caller, which thus waits for the stop.
  local _ <close> = setmetatable({}, {
    __close = function()
      keepers[caller] = nil
      for _, p in pairs(running[keeper] or {}) do
        if not p.exited.is_set and not p.is_stopping then
          p.stop_error = describe_end_of_work("finish", p.program)
        end
      end
    end,
  })
  core.wait_task(caller)
end

-- Returns the keeper of the current task, or nil if it needs none. Raises an error if it cannot have one.
local function find_keeper(program)
  if not core.needs_keeper() then
    return nil
  end
  local caller = core.current()
  if not keepers[caller] or keepers[caller]:is_done() then
    keepers[caller] = core.spawn_keeper(keep_programs, caller)
  end
  if not keepers[caller] then
    error(describe_end_of_work("run", program))
  end
  return keepers[caller]
end

-- Starting ----------------------------------------------------------------------------------------

-- Returns the options for core.process_start(). `lease` is the lease that the caller holds, if any.
local function build_spec(opts, output, lease)
  local env = lease and lease:environment(opts.env) or opts.env
  local spec = {
    env = account.environment(opts.user, env),
    cwd = opts.cwd,
    user = opts.user,
    drops_net_admin = opts.net_admin == false,
    nice = opts.nice,
    input = opts.stdin and true or false,
    input_path = opts.stdin_file,
    stdout = output.stdout ~= "drop",
    stderr = output.stderr ~= "drop",
    stop_signal = opts.stop_signal or STOP_SIGNAL,
    stop_ms = opts.stop_ms or STOP_MS,
    signals_main_only = opts.stop_scope == "main",
    start_ms = opts.timeout_ms and math.max(opts.timeout_ms, START_MIN_MS),
  }
  if lease then
    -- The process is killed at until_ms, unless that deadline is extended. The scopes are IDs that
    -- associate the process with this lease and the enclosing ones.
    spec.until_ms = lease:deadline_ms()
    spec.scopes = lease:scopes()
  end
  return spec
end

-- Puts a program that is about to start under the locks that the task has acquired. Returns their
-- leases, or nil and an error.
local function apply_holds(spec, program)
  local leases = {}
  for i, hold in ipairs(holds.list()) do
    if not hold.lease:is_valid() then
      core.check()
      local text =
        "cannot run %s: %s was lost. Acquire it again, or release it to continue without it"
      return nil, core.error("fenced", text:format(program, hold.lease.description))
    end
    spec.until_ms = math.min(spec.until_ms or math.maxinteger, hold.lease:deadline_ms())
    spec.id = spec.id or core.process_scope()
    hold:add_program(spec.id)
    leases[i] = hold.lease
  end
  return leases
end

-- Starts a program and the tasks that serve it. Returns an exec.Process, or nil and an error.
local function start(argv, opts, output)
  local err = account.find_error(opts.user, argv[1])
  if err then
    return nil, err
  end
  local keeper = find_keeper(argv[1])
  local lease = core.lookup_inherited(leases_by_task, keeper) -- of the owner, or its closest ancestor
  local spec = build_spec(opts, output, lease)
  spec.keeper = keeper
  local leases, lock_err = apply_holds(spec, argv[1])
  if not leases then
    return nil, lock_err
  end
  leases[#leases + 1] = lease
  -- process_start() returns a handle, the PID and whether the task owns the process, or nil and an error.
  local handle, pid_or_err, is_owned_by_task = core.process_start(argv, spec)
  if not handle then
    return nil, pid_or_err
  end
  local owner = keeper or is_owned_by_task and core.current() or APP
  local p = setmetatable({
    handle = handle,
    pid = pid_or_err,
    program = tostring(argv[1]),
    leases = leases,
    job = opts.job,
    output = output,
    stop_signal = spec.stop_signal,
    stop_ms = spec.stop_ms,
    exited = task.event(),
    logged = {},
    offset = { stdout = 0, stderr = 0 },
    unread = "",
    from = 1,
    at_eof = false,
    tail_bytes = opts.tail_bytes,
    on_output = opts.on_output,
    work_id = opts.on_output and core.work_id(opts.on_output),
    starter = is_owned_by_task and core.current() or nil,
    is_quiet = opts.quiet,
    user = opts.user,
    last_errors = "",
  }, Process)
  for _, stream in ipairs { "stdout", "stderr" } do
    if output[stream] == "log" then
      p.logged[stream] = task.event()
      start_reader(p.logged[stream], log_lines, p, stream)
    end
  end
  register(p, owner)
  for _, bound in ipairs(leases) do
    bound:bind_process(p)
  end
  return p
end

-- Starts a program and returns the process, or nil and an error. Output is logged by default.
function exec.spawn(argv, opts)
  opts = opts or {}
  check_args(argv, opts, 2)
  if opts.timeout_ms or opts.max_bytes then
    error("timeout_ms and max_bytes require mk.exec.run", 2)
  end
  if opts.check ~= nil then
    error("check requires mk.exec.run; examine the result of process:wait instead", 2)
  end
  if opts.stderr == "capture" then
    error("stderr of a spawned process must be 'log' or 'drop'", 2)
  end
  if opts.stdin ~= nil and type(opts.stdin) ~= "boolean" then
    error(
      "stdin of mk.exec.spawn must be a boolean; use process:write or mk.exec.run to pass input",
      2
    )
  end
  return start(argv, opts, { stdout = opts.stdout or "log", stderr = opts.stderr or "log" })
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

-- Returns the mk.RunResult of a process once it has exited.
local function await_result(p, opts)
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
    wait_until_logged(p)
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
  local hint = exec.find_sandbox_hint(p)
  if hint then
    append_hint(result, hint)
  end
  return result
end

-- Returns how a program has failed, or nil if it has succeeded. The text contains no secret.
local function describe_failure(result)
  if result.timed_out then
    return "the program exceeded timeout_ms" -- It may have answered the stop signal with code 0.
  elseif result.signal then
    return "the program was ended by the signal " .. result.signal
  elseif not result.code then
    return "the program was abandoned"
  elseif result.code ~= 0 then
    return "the program exited with code " .. result.code
  end
end

-- Implements the option `check`. The error output goes only to the log, because errors are visible to
-- users who may not read logs.
local function check_result(p, result)
  local failure = describe_failure(result)
  if not failure then
    return
  end
  if p.logged.stderr then
    p.logged.stderr:wait()
  elseif p.last_errors ~= "" then -- The caller will not receive what was captured.
    core.log(
      "info",
      p.last_errors,
      { job = p.job, program = p.program, pid = p.pid, stream = "stderr" }
    )
  end
  local hint = exec.find_sandbox_hint(p)
  local detail = hint and "; " .. hint or ""
  core.mark_error_harmless(failure, PARTIAL_TEXT)
  error(("%s failed: %s%s"):format(p.program, failure, detail), 0)
end

-- Runs a program to completion. Returns an mk.RunResult, or nil and an error if the program cannot
-- be started. Output is captured by default. With `check`, raises every failure, and logs stderr by default.
function exec.run(argv, opts)
  opts = opts or {}
  check_args(argv, opts, 2)
  if opts.stdin ~= nil and type(opts.stdin) ~= "string" then
    error("stdin of mk.exec.run must be a string", 2)
  end
  local default_stderr = opts.check and "log" or "capture"
  local p, err =
    start(argv, opts, { stdout = opts.stdout or "capture", stderr = opts.stderr or default_stderr })
  if not p and opts.check then
    local failure = "the program did not start"
    core.mark_error_harmless(failure, PARTIAL_TEXT)
    error(core.error(err.code, ("%s failed: %s: %s"):format(argv[1], failure, err.message)))
  elseif not p and err.code == "timeout" then
    return { timed_out = true, truncated = false, stdout = "", stderr = "" }
  elseif not p then
    return nil, err
  end
  local result = await_result(p, opts)
  if opts.check then
    check_result(p, result)
  end
  return result
end

-- Cleanup commands --------------------------------------------------------------------------------

-- Registers a cleanup command for the enclosing lease or leader-only work. Every failure raises an error, so
-- that the caller does not go on to make a change that would never be cleaned up.
function exec.defer(argv, opts)
  opts = opts or {}
  names.check_options(
    opts,
    { env = "table", cwd = "string", user = "string", net_admin = "boolean", timeout_ms = "number" },
    2
  )
  names.check_integers(opts, { timeout_ms = 1 }, 2) -- The minimum is 1.
  check_args(argv, opts, 2)
  local lease = core.lookup_inherited(leases_by_task)
  local lead = core.current_lead() -- holder of the enclosing leader-only work, if any
  if not lease and not lead then
    error(
      "cannot defer the command: no lease is held. Call it inside mk.while_leader, mk.singleton or "
        .. "mk.lock.with",
      2
    )
  end
  local err = account.find_error(opts.user, argv[1])
  if err then
    error(err)
  end
  local env = lease and lease:environment(opts.env) or opts.env
  local command = {
    argv = table.move(argv, 1, #argv, 1, {}),
    cwd = opts.cwd,
    user = opts.user,
    env = account.environment(opts.user, lead and leader_tenure.environment(lead, env) or env),
    drops_net_admin = opts.net_admin == false,
    timeout_ms = opts.timeout_ms,
  }
  if lease then
    cleanup.register(lease, command, 2) -- 2 is the level for error().
  else
    leader_tenure.register(lead, command)
  end
  return true
end

return exec
