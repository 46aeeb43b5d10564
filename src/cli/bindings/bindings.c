#include "cli/bindings/bindings.h"

#include <unistd.h>

#include "cli/table.h"
#include "raft/raft.h"

void bindings_set_cli(lua_State *L, struct cli *cli)
{
    *(struct cli **)lua_getextraspace(L) = cli;
}

struct cli *bindings_cli(lua_State *L)
{
    return *(struct cli **)lua_getextraspace(L);
}

/* Exiting is implemented by raising a Lua error whose value is the exit code. */
int bindings_exit(lua_State *L, int exit_code)
{
    lua_pushinteger(L, exit_code);
    return lua_error(L);
}

void bindings_check(lua_State *L, enum err e, const struct errmsg *errmsg)
{
    if (e != ERR_OK) {
        bindings_exit(L, cli_fail(bindings_cli(L), e, errmsg->text, NULL));
    }
}

int bindings_call(lua_State *L, int arguments)
{
    if (lua_pcall(L, arguments, 0, 0) == LUA_OK) {
        return EXIT_OK;
    }
    int exit_code = lua_isinteger(L, -1)
                        ? (int)lua_tointeger(L, -1)
                        : cli_fail(bindings_cli(L), ERR_INVALID, lua_tostring(L, -1), NULL);
    lua_pop(L, 1);
    return exit_code;
}

void bindings_set_text(lua_State *L, const char *key, const char *text)
{
    lua_pushstring(L, text);
    lua_setfield(L, -2, key);
}

static void set_integer(lua_State *L, const char *key, lua_Integer number)
{
    lua_pushinteger(L, number);
    lua_setfield(L, -2, key);
}

int bindings_open(lua_State *L)
{
    lua_newtable(L);
    luaL_setfuncs(L, bindings_admin_functions, 0);
    luaL_setfuncs(L, bindings_app_functions, 0);
    luaL_setfuncs(L, bindings_declaration_functions, 0);
    luaL_setfuncs(L, bindings_rpc_functions, 0);
    luaL_setfuncs(L, bindings_schedule_functions, 0);
    luaL_setfuncs(L, bindings_terminal_functions, 0);
    luaL_setfuncs(L, bindings_value_functions, 0);
    set_integer(L, "EXIT_ERROR", EXIT_ERROR);
    set_integer(L, "EXIT_DEGRADED", EXIT_DEGRADED);
    set_integer(L, "EXIT_NO_LEADER", EXIT_NO_LEADER);
    set_integer(L, "EXIT_OUTCOME_UNKNOWN", EXIT_OUTCOME_UNKNOWN);
    set_integer(L, "MEMBERS_MAX", RAFT_MEMBERS_MAX);
    set_integer(L, "COLUMNS_MAX", TABLE_COLUMNS_MAX);
    lua_pushboolean(L, isatty(STDOUT_FILENO));
    lua_setfield(L, -2, "is_terminal");
    lua_pushboolean(L, isatty(STDIN_FILENO));
    lua_setfield(L, -2, "is_interactive");
    return 1;
}

void bindings_export_options(lua_State *L)
{
    static const char *const outputs[] = {
        [OUTPUT_TABLE] = "table", [OUTPUT_JSON] = "json", [OUTPUT_SIMPLE] = "simple"};
    const struct cli *cli = bindings_cli(L);
    luaL_requiref(L, BINDINGS_MODULE, bindings_open, false);
    bindings_set_text(L, "output", outputs[cli->output]);
    bindings_set_text(L, "endpoints", cli->endpoints);
    lua_pushboolean(L, cli->color);
    lua_setfield(L, -2, "color");
    lua_pop(L, 1);
}
