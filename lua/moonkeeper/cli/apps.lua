-- moonkeeper apps: deploys apps through the Raft log and inspects them. The actions are implemented
-- in apps/.
local call = require "moonkeeper.cli.apps.call"
local console = require "moonkeeper.cli.apps.console"
local deploy = require "moonkeeper.cli.apps.deploy"
local inventory = require "moonkeeper.cli.apps.inventory"
local log_level = require "moonkeeper.cli.apps.log_level"
local logs = require "moonkeeper.cli.apps.logs"
local restart = require "moonkeeper.cli.apps.restart"
local tasks = require "moonkeeper.cli.apps.tasks"
local versions = require "moonkeeper.cli.apps.versions"

local NODE_FLAG = { "node", "ID", "member to contact (default: all members)" }
local CONFIG_FLAG = {
  "config",
  "FILE",
  "Lua file that returns the app's settings (default: the current version's)",
  "c",
}
local TARGET_FLAG = { "node", "ID", "member on which the code runs (default: the leader)" }

return {
  synopsis = "apps ACTION ...",
  about = "Manage the apps of the cluster. A deployed app is part of the replicated state, so every node "
    .. "runs it, including nodes that join later, and backups contain it.",
  (require "moonkeeper.cli.apps.new"),
  {
    name = "deploy",
    arguments = "NAME SOURCE",
    min = 2,
    run = deploy.deploy,
    summary = "store a new version and roll it out",
    synopsis = "apps deploy NAME FILE|DIRECTORY|bundled:NAME [OPTION...]",
    about = [[
Check an app, store it as a new version, and switch the nodes to it one at a time. If the version fails
to load, raises an uncaught error or crashes a node before the trial period ends, all nodes return to the
previous version and the exit code is 1. The same applies if a singleton does not run and stay up, or if
no node may run a job. Other problems, such as a failed cron job, cause only a warning. The rollout
continues if this command is interrupted. If an identical version is on trial, the command waits for it.

FILE is deployed with the modules and state machines that it names. DIRECTORY is deployed with all of its
Lua files; the main script is init.lua, main.lua or NAME.lua. In the settings, each node replaces
{ from_file = "/path" } and { from_env = "NAME" } with a local value.

    moonkeeper apps deploy hello hello.lua
    moonkeeper apps deploy cron bundled:cron --config jobs.lua]],
    flags = {
      CONFIG_FLAG,
      { "trial", "TIME", "trial period after the last node has switched (default: 10s)" },
      { "message", "TEXT", "text for apps history, such as a commit; at most 1024 bytes" },
      { "dry-run", false, "validate on the nodes and show the changes, but deploy nothing" },
    },
  },
  {
    name = "lint",
    arguments = "NAME SOURCE",
    min = 2,
    run = deploy.lint,
    flags = { CONFIG_FLAG },
    summary = "check a version and its settings on this host",
    about = "Check an app as apps deploy does, but only with this program, so that a new release can check "
      .. "apps before an upgrade. References are read on this host. With --config, no node is contacted.",
  },
  {
    name = "list",
    run = inventory.list,
    summary = "show the version of each app on each node",
    about = "Show the version, hash and state of each app on each node, including the apps in the nodes' "
      .. "configuration files. The hash covers the source and the configuration.",
  },
  {
    name = "history",
    arguments = "NAME",
    min = 1,
    run = versions.history,
    summary = "list the stored versions of an app",
    about = "List the stored versions of an app, oldest first, and the reasons why versions failed. The "
      .. "cluster keeps ten versions. Use -o json to include tracebacks.",
  },
  {
    name = "show",
    arguments = "NAME [VERSION]",
    min = 1,
    max = 2,
    run = versions.show,
    summary = "print the source and settings of a version",
    flags = { { "file", "PATH", "print only this file, with line numbers" } },
    about = "Print the stored settings and files of VERSION. The default is the current version or, if "
      .. "there is none, the latest. References such as { from_env = ... } are not resolved. Requires the "
      .. "admin permission.",
  },
  {
    name = "rollback",
    arguments = "NAME [VERSION]",
    min = 1,
    max = 2,
    run = versions.rollback,
    summary = "return to an earlier version",
    about = "Switch all nodes to VERSION at once, without a trial. The default is the version that the "
      .. "current one replaced; during a rollout, the default is to cancel the rollout. A rollback restores "
      .. "source and settings, but not data or state machines. It also restores a removed app.",
  },
  {
    name = "restart",
    arguments = "NAME",
    min = 1,
    run = restart,
    summary = "restart an app on one node after another",
    about = "Give an app a new Lua state on each node, the leader last. Its work stops gracefully, and its "
      .. "local files and secrets are read again. If the app does not start, the remaining nodes "
      .. "are skipped. Requires the admin permission.",
    flags = { NODE_FLAG, { "fresh", false, "skip mk.on_reload, so that mk.saved is nil" } },
  },
  (require "moonkeeper.cli.apps.reload"),
  {
    name = "call",
    arguments = "NAME [COMMAND [ARGUMENT...]]",
    min = 1,
    max = 1024,
    run = call,
    accepts_empty = true,
    summary = "list or run the commands of an app",
    about = "Run a command that the app has registered with mk.command, and print its result. The command is "
      .. "canceled after --timeout. Without COMMAND, list the commands and their permissions. Put -- before "
      .. "an argument that starts with a hyphen.",
    flags = { TARGET_FLAG, { "all", false, "run the command on every node that has the app", "a" } },
  },
  {
    name = "console",
    arguments = "NAME [CODE]",
    min = 1,
    max = 2,
    run = console,
    flags = { TARGET_FLAG },
    summary = "evaluate Lua inside a running app",
    about = "Evaluate CODE, or each expression or statement from standard input, in the Lua state of an app. "
      .. "With CODE -, all of standard input is one chunk. The code can read the app's local variables by "
      .. "name, and call locals(), getlocal(NAME), setlocal(NAME, VALUE) and largest(). Requires the admin "
      .. "permission, and is audited.",
  },
  {
    name = "remove",
    arguments = "NAME",
    min = 1,
    run = versions.remove,
    summary = "stop an app on all nodes",
    about = "Stop a deployed app on all nodes. Its data, state machines and subscriptions remain. The "
      .. "cluster keeps the versions of up to eight removed apps for apps rollback.",
    flags = {
      {
        "purge",
        false,
        "also delete the stored versions, and the output, traces, hook positions and timers",
      },
    },
  },
  {
    name = "tasks",
    arguments = "[NAME]",
    max = 1,
    run = tasks,
    flags = { { "all", nil, "include internal tasks, such as lease renewals" }, NODE_FLAG },
    summary = "list tasks and timers with their tracebacks",
    about = "List the tasks and timers of the apps on all nodes. ORIGIN is the line that created a task, "
      .. "WAIT is the call that blocks it, and DUE is the time until it wakes up by itself, if known. "
      .. "Requires the admin permission.",
  },
  (require "moonkeeper.cli.apps.hooks"),
  (require "moonkeeper.cli.apps.trace"),
  {
    name = "logs",
    arguments = "[NAME]",
    max = 1,
    run = logs,
    summary = "show recent output of apps and their programs",
    about = "Show the recent output of apps and their child processes on all nodes, ordered by the nodes' "
      .. "clocks. Each node keeps 2 MiB in memory. With -o json, print one object per line. Requires the "
      .. "admin permission.",
    flags = {
      { "follow", nil, "keep printing new lines", "f" },
      { "lines", "N", "number of recent lines (default: 100)", "n" },
      NODE_FLAG,
    },
  },
  {
    name = "log-level",
    arguments = "[LEVEL]",
    max = 1,
    run = log_level,
    flags = { NODE_FLAG },
    summary = "show or change the log level of running nodes",
    about = "Show the log level of each node, or set it to debug, info, warn, error or off. The level "
      .. "applies to the node and its apps until the node restarts. Requires the admin permission.",
  },
}
