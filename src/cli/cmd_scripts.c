/* Subcommands implemented in Lua, in scripts/NAME/commands.lua. */
#include "cli/lua_command.h"

int cmd_tasks(struct cli *cli, int argc, char **argv)
{
    return lua_command_run(cli, "tasks", argc, argv);
}

int cmd_quota(struct cli *cli, int argc, char **argv)
{
    return lua_command_run(cli, "quota", argc, argv);
}

int cmd_cron(struct cli *cli, int argc, char **argv)
{
    return lua_command_run(cli, "cron", argc, argv);
}
