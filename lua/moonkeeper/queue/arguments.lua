-- Carries the large arguments of a task as one MessagePack string, `packed_args`. Requests and
-- state machine commands are limited by their number of values, so the shape of the arguments would
-- otherwise decide whether they are accepted. The command line passes its own functions as `codec`.
local PLAIN_BYTES_MAX = 1024 -- Smaller arguments are cheap in any shape.
local PACKED_BYTES_MAX = 300 * 1024 -- holds any 128 KiB of JSON, and bounds the memory for decoding
local NO_INDENT <const> = 0
local IS_LENIENT <const> = true -- also encodes values that JSON cannot represent
local LEVELS_MAX = 16 -- as in jobs.sm.lua

-- Returns true if the value has an element that more than `levels` tables enclose.
local function is_deeper(value, levels)
  if type(value) ~= "table" then
    return false
  end
  for _, element in pairs(value) do
    if levels == 0 or is_deeper(element, levels - 1) then
      return true
    end
  end
  return false
end

local function load_node_codec()
  local core = require "moonkeeper.core"
  return {
    encode = core.msgpack.encode,
    decode = core.msgpack.decode,
    to_json = function(value)
      return core.json.encode(value, NO_INDENT, IS_LENIENT)
    end,
  }
end

return function(codec)
  local arguments = {}
  codec = codec or load_node_codec()

  local function pack(task)
    local packed = codec.encode(task.args)
    if #packed <= PLAIN_BYTES_MAX or #packed > PACKED_BYTES_MAX then
      return
    end
    if is_deeper(task.args, LEVELS_MAX) then
      return
    end
    -- The state machine does not decode the arguments, so it checks this size against the limit for
    -- programs. to_json() can raise an error, so it is called before the task is changed.
    task.json_bytes = #codec.to_json(task.args)
    task.packed_args = packed
    task.args = nil
  end

  local function unpack(record)
    local args = codec.decode(record.packed_args)
    if args ~= nil and not is_deeper(args, LEVELS_MAX) then
      record.args = args
      record.packed_args = nil
    end
  end

  --- Prepares a submission. Invalid arguments are left as they are, for the request to reject them.
  function arguments.pack(task)
    if task.args ~= nil then
      pcall(pack, task)
    end
  end

  --- Restores `args` in the record of a run or of its input, and returns the record. Any client can
  --- submit `packed_args`, so it may be invalid. The record is then left as it is.
  function arguments.unpack(record)
    if record and record.packed_args then
      pcall(unpack, record)
    end
    return record
  end

  return arguments
end
