-- tasks: a task queue that distributes work to nodes with free slots. See scripts/tasks.md for
-- settings, keys and guarantees.
--
-- The entire state of a task is stored in the key tasks/task/ID, and every change is a compare-and-swap:
--
--   queued     -> assigned                           by the controller, which runs on the leader
--   queued     -> failed, canceled                   by the controller, if the task cannot or must not run
--   assigned   -> running                            by the node's runner, before it starts the attempt
--   running    -> done, failed, queued               by the runner, after the attempt
--   assigned or running -> queued, failed, canceled  by the runner, or by the controller if the node is lost
--   assigned or running -> assigned                  by the controller, to balance load
--   done, failed, canceled -> queued                 by `moonkeeper tasks retry`
--
-- Nodes of different releases share these keys during an upgrade, so the transitions must stay compatible.
--
-- On the leader:
--   tasks.controller   assigns tasks, recovers them from lost nodes and trims the history
--   tasks.placement    chooses the node for a task
--
-- On every node:
--   tasks.view         what a node remembers about the keys
--   tasks.queue        counts of the queued tasks and, on the leader, their order, which tasks.heap keeps
--   tasks.offer        advertises this node's slots
--   tasks.runner       runs the tasks assigned to this node, and finishes them at shutdown
--   tasks.attempt      executes one attempt
--   tasks.monitor      health problems, metrics and the drain report
--
-- Used by both:
--   tasks.plan         computes the changes to a record for each transition, including retries
--   tasks.store        reads and writes records in batches
--   tasks.record       validates records
--   tasks.kinds        task kinds and the options that a task can override
--   tasks.tables       table utilities
--
-- In the client:
--   tasks.commands     the `moonkeeper tasks` subcommands
local mk = require "moonkeeper"
local controller = require "tasks.controller"
local kinds = require "tasks.kinds"
local monitor = require "tasks.monitor"
local Offer = require "tasks.offer"
local Runner = require "tasks.runner"
local Store = require "tasks.store"
local View = require "tasks.view"

local settings = mk.config.declare {
  prefix = { type = "string", min = 1, default = "tasks", check = function(prefix)
    -- Anyone who can write these keys can run programs. Nodes use the "tasks" prefix to determine which keys
    -- to protect.
    if prefix:sub(1, 5) ~= "tasks" then return 'must begin with "tasks"' end
  end },
  slots = { type = "integer", min = 1, default = 4 },
  nodes = { type = "table", default = {}, values = { type = "table", fields = {
    slots = { type = "integer", min = 0 },
    labels = { type = "table", default = {}, items = { type = "string" } },
  } } },
  kinds = { type = "table", default = {}, values = { type = "table", fields = mk.job.fields {
    argv = { type = "table", min = 1, items = { type = "string" } },
    handler = { type = "string" },
    label = { type = "string" },
    exclusive = { type = "boolean", default = false },
    movable = { type = "boolean", default = false },
    retries = mk.job.setting "retries",
    timeout_ms = mk.job.setting "timeout_ms",
  } } },
  handlers_dir = { type = "string" },
  retry_ms = { type = "integer", min = 0, default = 1000 },
  move_after_ms = { type = "integer", min = 0, default = 10000 },
  rebalance_ms = { type = "integer", min = 100, default = 30000 },
  lock_ms = { type = "integer", min = 500, default = 10000 },
  stop_ms = mk.job.setting "stop_ms",
  finish_ms = mk.job.setting "finish_ms",
  history_bytes = mk.job.setting "history_bytes",
  history = { type = "integer", min = 0, max = 10000, default = 1000 },
}
kinds.load(settings)
for _, kind in pairs(settings.kinds) do mk.job.use_account(kind) end

local view = View.new(settings)
local store = Store.new(settings)
local offer = Offer.new(settings, view)
local runner = Runner.new(settings, view, store, offer.own)

controller.start(settings, view, store)
monitor.start(settings, view, runner, offer)

local nodes_known = mk.task.event()
mk.job.watch_nodes(function()
  nodes_known:set()
  offer:check()
  view:notify_nodes_changed()
end)

mk.task.spawn(function()
  -- Nothing happens before the view is complete, so no decision is made without these two inputs.
  nodes_known:wait()
  runner:load()
  view:follow {
    on_task = function(id) runner:check(id) end,
    on_offer = function(node)
      if node == mk.info().id then offer:check() end
    end,
    on_synced = function()
      runner:check_all()
      offer:check()
    end,
  }
end)

mk.on("shutdown", function()
  runner:close()
  offer:withdraw() -- Otherwise, the tasks that the runner requeues could be assigned to this node again.
  runner:finish()
end, { timeout_ms = Offer.WITHDRAW_MS + runner:finish_limit_ms() })
