/* The Lua module moonkeeper.cli.core: C primitives for subcommands written in Lua.
 *
 * Maps and arrays reach Lua as views: read-only userdata that hold the encoded MessagePack and
 * support indexing, # and ipairs(). A view is printed or sent verbatim, which preserves key order,
 * null fields and integers above the Lua range. Null fields read as nil. */
#ifndef MK_CLI_BINDINGS_BINDINGS_H
#define MK_CLI_BINDINGS_BINDINGS_H

#include <lauxlib.h>

#include "cli/cli.h"

#define BINDINGS_MODULE "moonkeeper.cli.core"

/* Opens the module. [-0, +1, m] */
int bindings_open(lua_State *L);

/* These functions set and get the options that the primitives use. The options are borrowed. */
void bindings_set_cli(lua_State *L, struct cli *cli);
struct cli *bindings_cli(lua_State *L);
/* Copies the parsed global flags to the fields output, color and endpoints. [-0, +0, m] */
void bindings_export_options(lua_State *L);

/* Unwinds to the nearest bindings_call(), which returns exit_code. [-0, +0, v] */
int bindings_exit(lua_State *L, int exit_code);
/* Reports the error and exits, unless e is ERR_OK. [-0, +0, v] */
void bindings_check(lua_State *L, enum err e, const struct errmsg *errmsg);
/* Calls a function in protected mode, reports any Lua error and returns the exit code.
 * [-(arguments + 1), +0, -] */
int bindings_call(lua_State *L, int arguments);

/* Pushes an encoded value as a Lua scalar if possible, otherwise as a view. [-0, +1, m] */
void bindings_push(lua_State *L, struct bytes value);
/* Pushes an integer, or a view if it exceeds the Lua range. [-0, +1, m] */
void bindings_push_u64(lua_State *L, uint64_t number);
/* Pushes an encoded value as ordinary Lua tables. [-0, +1, e] */
void bindings_push_decoded(lua_State *L, struct bytes value);
/* Appends the value at index, which may contain views. [-0, +0, e] */
void bindings_write(lua_State *L, int index, struct buffer *out);
/* Pushes a new buffer and encodes the value at index into it. [-0, +1, e] */
struct buffer *bindings_encode(lua_State *L, int index);

/* Sets a string field of the table on top of the stack; NULL sets nil. [-0, +0, m] */
void bindings_set_text(lua_State *L, const char *key, const char *text);

extern const luaL_Reg bindings_admin_functions[], bindings_app_functions[],
    bindings_declaration_functions[], bindings_rpc_functions[], bindings_schedule_functions[],
    bindings_terminal_functions[], bindings_value_functions[];

#endif
