---@meta
-- Type declarations of the state machine API for the Lua language server. Nodes never load this file.
-- A test compares it with the sandbox. To have a state machine checked, annotate its definition:
--
--   ---@type mk.machine.Definition
--   return { name = "counter", version = 1, apply = { ... } }

-- The persistent data. Keys are numbers or strings, and values can be encoded as MessagePack.
---@alias mk.machine.State table<string|number, any>

-- The value of `error(err)` or `return nil, err` that also sets the caller's error code.
---@class mk.machine.Error
---@field code "rejected"|"conflict"|"fenced"|"not_found"|"too_large"|"busy"|"invalid"|"exists"|"expired"|"denied"|"quota_exceeded"|string
---@field message string?

-- The log entry that is being applied. For a query, the last applied entry and the current time.
---@class (exact) mk.machine.Meta
---@field index integer Log index of the entry.
---@field term integer Term of the entry.
---@field cluster_time_ms integer Cluster time, for durations and expiration.
---@field wall_ms integer Wall-clock time, for dates. It can be wrong or move backward.
---@field fence integer? Leadership token, if the command is fenced by leader-only work.
---@field user string? Authenticated user, unless the user is an administrator.
---@field admin string? Authenticated administrator (commands only).
---@field random fun(m: integer?, n: integer?): number Like `math.random`, with the same results on every node.
---@field quota_percent integer Usage of the state quota before this command; 0 outside commands.
---@field quota_bytes integer? The state quota; nil outside commands, and before cluster version 5.
---@field quota fun(class: "reserve"|"exempt") Lets this command use the reserve or skip the quota check.

-- A command or query. Returning `nil, err` rejects it, as `error(err)` does.
---@alias mk.machine.Handler fun(st: mk.machine.State, args: any, meta: mk.machine.Meta): any, (string|mk.machine.Error)?

-- The table that a state machine's file returns.
---@class (exact) mk.machine.Definition
---@field name string A lowercase letter followed by lowercase letters, digits, `_`, `-` or `.`.
---@field version integer Positive number that must increase whenever the source changes.
---@field compatible_from integer? Oldest version whose callers can use this one.
---@field apply table<string, mk.machine.Handler> Commands, which can modify `st`.
---@field query table<string, mk.machine.Handler>? Queries, which are read-only.
---@field init fun(st: mk.machine.State, meta: mk.machine.Meta)? Runs when the state machine is first installed.
---@field migrate fun(st: mk.machine.State, from: integer, meta: mk.machine.Meta)? Runs once on an upgrade.
---@field migrate_step (fun(st: mk.machine.State, from: integer, cursor: any, meta: mk.machine.Meta): any, (string|mk.machine.Error)?)? Runs after `migrate` until it returns no cursor.
---@field wake (fun(st: mk.machine.State, meta: mk.machine.Meta): integer?)? Returns the delay in milliseconds until the command `wake` is due.

-- The global `mk` of state machines. Scripts use `require "moonkeeper"` instead.
---@class mk.machine.Library
---@field null lightuserdata The value of MessagePack nil and JSON null inside a table.
mk = {}

-- Marks a table, or a new one, to be encoded as an array even when it is empty.
---@generic T: table
---@param t T?
---@return T
function mk.array(t) end

-- Returns a deep copy.
---@generic T
---@param value T
---@return T
function mk.copy(value) end

-- Rejects the command if `args` has a key that is not listed.
---@param args table
---@param names string Names separated by spaces.
function mk.only(args, names) end

-- Iterates in key order over the elements with `from <= key < to`.
---@param t table
---@param from (string|number)?
---@param to (string|number)?
---@return fun(): any, any
function mk.range(t, from, to) end

-- Returns the size of a value in bytes when it is encoded as MessagePack.
---@param value any
---@return integer
function mk.size(value) end
