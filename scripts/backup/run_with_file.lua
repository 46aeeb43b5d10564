-- Runs a program with a file of any size as its standard input. Only the node's user can open a backup, so a
-- program under another account receives it through a pipe.
local mk = require "moonkeeper"

-- Copies the file to the process, and returns its exit status, or nil and an error. The input is closed only
-- if it is complete, because the program would take a part of the file for the whole.
local function feed(process, file)
  local write_error
  local reader, err = mk.exec.run({ "cat", "--", file }, {
    stdout = "log",
    stderr = "drop",
    quiet = true,
    tail_bytes = 1, -- makes the call wait until on_output has received everything
    on_output = function(data)
      if not write_error then
        write_error = select(2, process:write(data))
      end
    end,
  })
  if not reader then
    return nil, err
  end
  if reader.code ~= 0 then
    return nil, "cannot read " .. file
  end
  if write_error then
    local status = process:stop()
    if status and status.code ~= 0 then
      return status -- Its output explains why it has stopped reading.
    end
    return nil, "the command has not read the whole file"
  end
  process:close_stdin()
  return process:wait()
end

--- Returns results like those of mk.exec.run.
---@param user string? The account, by default that of the node.
---@param opts { timeout_ms: integer, tail_bytes: integer, net_admin: boolean }
return function(argv, file, user, opts)
  if not user then
    return mk.exec.run({ "sh", "-c", 'exec "$@" < "$0"', file, table.unpack(argv) }, opts)
  end
  local process, spawn_error = mk.exec.spawn(argv, {
    user = user,
    stdin = true,
    quiet = true,
    tail_bytes = opts.tail_bytes,
    net_admin = opts.net_admin,
  })
  if not process then
    return nil, spawn_error
  end
  -- Only the end of the process interrupts a write to it, so canceling feed() would not suffice.
  local timed_out = false
  mk.task.spawn(function()
    timed_out = not process:wait(opts.timeout_ms)
    process:stop()
  end)
  local status, err = feed(process, file)
  if not status then
    process:stop()
    return nil, err
  end
  return {
    code = status.code,
    signal = status.signal,
    timed_out = timed_out,
    stdout = "",
    tail = process:tail(),
  }
end
