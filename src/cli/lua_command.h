/* Subcommands implemented in Lua. Each lives next to its bundled script (e.g.
 * scripts/tasks/commands.lua), which keeps the key layout private to the script.
 *
 * The module returns synopsis, about and a list of actions. Each action has name, full, arguments,
 * summary, synopsis, about, flags (a list of { name, VALUE or false, help, letter? }), min and max
 * argument counts, and run(args, flags). See lua_command.c for the "cli" module. */
#ifndef MK_CLI_LUA_COMMAND_H
#define MK_CLI_LUA_COMMAND_H

#include "cli/cli.h"

/* Runs the subcommand of a bundled script such as "tasks". Returns the exit code. */
int lua_command_run(struct cli *cli, const char *script, int argc, char **argv);

#endif
