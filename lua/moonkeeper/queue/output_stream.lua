-- Reads the output of a run's latest attempt from its node, through the RPC method job_output.
local core = require "moonkeeper.core"
local retry_while_busy = require "moonkeeper.util.retry_while_busy"

-- Returns { offset, data } for the first output that the node has at or after position.offset.
-- Empty data marks the end. The second result is the error of the request, or the error in its
-- reply.
local function read(node, position)
  local reply, err = core.request("job_output", node, position)
  return reply, err or reply.error
end

--- Returns the body of an HTTP response: a string, or a function that streams it. Returns nil and
--- an error if the output is unavailable.
---@param queue string
---@param run mk.Run
return function(queue, run)
  -- The record of a finished attempt has the end of its output, which may be all of it.
  local tail
  if run.state ~= "running" then
    tail = run.output
  end
  local is_tail_complete = tail and not run.is_output_cut
  if not run.node or is_tail_complete then
    return tail or ""
  end
  local at = {
    queue = queue,
    kind = run.kind,
    id = run.id,
    token = run.token,
    owner = run.owner, -- The node checks that the run belongs to this user.
    offset = 0,
  }
  local part, err = retry_while_busy(read, run.node, at)
  if err and err.code == "not_found" and not tail then
    return "" -- The program has printed nothing.
  end
  if err then
    return nil, err
  end
  return function(send)
    while not err do
      local gap = part.offset - at.offset
      if gap > 0 then
        send(("\n[%d bytes were not kept]\n"):format(gap))
      end
      if part.data == "" then
        return
      end
      send(part.data)
      at.offset = part.offset + #part.data
      part, err = retry_while_busy(read, run.node, at)
    end
    send(("\n[cannot read the rest: %s]\n"):format(err.message))
  end
end
