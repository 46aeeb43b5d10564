-- moonkeeper workers: the subcommands of the bundled script `worker`, whose name is singular.
return require "worker.commands"
