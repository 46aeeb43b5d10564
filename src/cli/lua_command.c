/* Runs a subcommand that is defined in Lua. README.md describes the definition table. */
#include <limits.h>
#include <lualib.h>
#include <string.h>

#include "base/assert.h"
#include "cli/bindings/bindings.h"
#include "lua/embed.h"
#include "lua/value.h"

enum { FLAGS_MAX = 16 };

/* ---- loading --------------------------------------------------------------------------------- */

/* Opens the subset of the moonkeeper module that works without a node. */
static int open_moonkeeper(lua_State *L)
{
    lua_newtable(L);
    value_push_null(L);
    lua_setfield(L, -2, "null");
    lua_pushcfunction(L, value_array);
    lua_setfield(L, -2, "array");
    return 1;
}

/* Finds a path in scripts/ or else in lua/. The data pointer is NULL if neither has it. */
static struct bytes find_source(const char *path)
{
    for (const struct embedded_file *f = bundled_files; f->name != NULL; f++) {
        if (strcmp(f->name, path) == 0) {
            return bytes_of(f->data, f->size);
        }
    }
    return embed_find(path);
}

/* Package searcher for the embedded copies of lua/ and scripts/. */
static int search_embedded(lua_State *L)
{
    /* These are chunk names. Lua shows a name that starts with "=" verbatim, and the rest of the
     * name is the path of the file. */
    static const char *const patterns[] = {"=%s.lua", "=%s/init.lua"};
    const char *path = luaL_gsub(L, luaL_checkstring(L, 1), ".", "/");
    for (size_t i = 0; i < sizeof patterns / sizeof *patterns; i++) {
        const char *chunk_name = lua_pushfstring(L, patterns[i], path);
        struct bytes source = find_source(chunk_name + 1);
        if (source.data != NULL) {
            int status = luaL_loadbuffer(L, (const char *)source.data, source.size, chunk_name);
            return status == LUA_OK ? 1 : lua_error(L);
        }
    }
    lua_pushfstring(L, "no embedded file %s.lua", path);
    return 1;
}

/* Opens the libraries. Modules are never loaded from the file system. [-0, +0, e] */
static void open_libraries(lua_State *L)
{
    luaL_openlibs(L);
    value_open(L);
    luaL_requiref(L, "moonkeeper", open_moonkeeper, false);
    luaL_requiref(L, BINDINGS_MODULE, bindings_open, false);
    lua_getglobal(L, "package");
    lua_newtable(L);
    lua_pushcfunction(L, search_embedded);
    lua_rawseti(L, -2, 1);
    lua_setfield(L, -2, "searchers");
    lua_pop(L, 3); /* the two modules and `package` */
}

/* Pushes the definition of a subcommand. [-0, +1, e] */
static void push_definition(lua_State *L, const char *name)
{
    lua_getglobal(L, "require");
    lua_pushliteral(L, "moonkeeper.cli");
    lua_call(L, 1, 1);
    lua_getfield(L, -1, "load_command");
    lua_pushstring(L, name);
    lua_call(L, 1, 1);
    lua_remove(L, -2);
}

static const char *string_field(lua_State *L, int index, const char *name)
{
    lua_getfield(L, index, name);
    const char *text = lua_tostring(L, -1); /* the table keeps the string alive */
    lua_pop(L, 1);
    return text;
}

static int number_field(lua_State *L, int index, const char *name, int fallback)
{
    lua_getfield(L, index, name);
    int number = (int)luaL_optinteger(L, -1, fallback);
    lua_pop(L, 1);
    return number;
}

static bool bool_field(lua_State *L, int index, const char *name)
{
    lua_getfield(L, index, name);
    bool value = lua_toboolean(L, -1);
    lua_pop(L, 1);
    return value;
}

/* ---- flags ----------------------------------------------------------------------------------- */

/* The flags of a definition. cli_parse() stores the result for flags[i] in values[i] and
 * present[i]. */
struct flag_set {
    struct flag flags[FLAGS_MAX];
    const char *values[FLAGS_MAX];
    bool present[FLAGS_MAX];
    size_t count;
    const char *repeatable[FLAGS_MAX + 1]; /* NULL-terminated flag names */
    size_t repeatable_count;
};

/* Reads the flag declarations from a definition table. The strings remain valid as long as the
 * table does. [-0, +0, e] */
static void read_flags(lua_State *L, int definition, struct flag_set *set)
{
    set->count = lua_getfield(L, definition, "flags") == LUA_TTABLE ? lua_rawlen(L, -1) : 0;
    ASSERT(set->count <= FLAGS_MAX);
    int list = lua_gettop(L);
    for (size_t i = 0; i < set->count; i++) {
        lua_rawgeti(L, list, (lua_Integer)i + 1);
        const int declaration = lua_gettop(L); /* { name, value_name, help, letter } */
        for (int field = 1; field <= 4; field++) {
            lua_geti(L, declaration, field);
        }
        const char *value_name = lua_tostring(L, declaration + 2);
        set->flags[i] = (struct flag){.name = lua_tostring(L, declaration + 1),
                                      .value_name = value_name,
                                      .help = lua_tostring(L, declaration + 3),
                                      .letter = luaL_optstring(L, declaration + 4, "")[0],
                                      .value = value_name != NULL ? &set->values[i] : NULL,
                                      .present = &set->present[i]};
        if (bool_field(L, declaration, "is_repeatable")) {
            set->repeatable[set->repeatable_count++] = set->flags[i].name;
        }
        lua_settop(L, list);
    }
    lua_pop(L, 1);
}

/* Appends { name, value } to the table on top of the stack. */
static void append_flag(void *ctx, const char *name, const char *value)
{
    lua_State *L = ctx;
    lua_newtable(L);
    bindings_set_text(L, "name", name);
    bindings_set_text(L, "value", value);
    lua_rawseti(L, -2, luaL_len(L, -2) + 1);
}

/* Stores the final value of each flag, by name, in the table on top of the stack. */
static void store_flags(lua_State *L, const struct flag_set *set)
{
    for (size_t i = 0; i < set->count; i++) {
        if (set->values[i] != NULL) {
            bindings_set_text(L, set->flags[i].name, set->values[i]);
        } else if (set->present[i]) {
            lua_pushboolean(L, true);
            lua_setfield(L, -2, set->flags[i].name);
        }
    }
}

/* ---- running --------------------------------------------------------------------------------- */

static bool has_separator(int argc, char **argv)
{
    for (int i = 0; i < argc; i++) {
        if (strcmp(argv[i], "--") == 0) {
            return true;
        }
    }
    return false;
}

/* Parses the command line for the definition on top of the stack and calls its run function. */
static int run_definition(lua_State *L, int argc, char **argv)
{
    int definition = lua_gettop(L), min = number_field(L, definition, "min", 0);
    struct flag_set set = {.count = 0};
    read_flags(L, definition, &set);
    const struct usage usage = {
        .synopsis = string_field(L, definition, "synopsis"),
        .description = string_field(L, definition, "about"),
        .keywords = string_field(L, definition, "keywords"),
        .flags = set.flags,
        .flags_count = set.count,
        .arguments_min = min,
        .arguments_max = number_field(L, definition, "max", min),
        .rejects_empty = !bool_field(L, definition, "accepts_empty"),
        .repeatable = set.repeatable,
        .on_flag = append_flag,
        .on_flag_ctx = L,
    };
    /* cli_parse() removes the separator from argv. */
    bool separated = has_separator(argc, argv);
    lua_getfield(L, definition, "run");
    lua_newtable(L);
    const int args = lua_gettop(L);
    lua_newtable(L); /* The flags, which append_flag() expects on top of the stack. */
    int exit_code, count = cli_parse(bindings_cli(L), argc, argv, &usage, &exit_code);
    if (count < 0) {
        return bindings_exit(L, exit_code);
    }
    for (int i = 0; i < count; i++) {
        lua_pushstring(L, argv[i]);
        lua_rawseti(L, args, i + 1);
    }
    store_flags(L, &set);
    lua_pushboolean(L, separated);
    bindings_export_options(L);
    lua_call(L, 3, 0); /* run(args, flags, has_separator) */
    return 0;
}

/* Runs one of the actions of the definition on top of the stack. */
static int run_action(lua_State *L, int argc, char **argv)
{
    struct cli_action actions[CLI_ACTIONS_MAX];
    size_t count = lua_rawlen(L, -1);
    ASSERT(count <= CLI_ACTIONS_MAX);
    for (size_t i = 0; i < count; i++) {
        lua_rawgeti(L, -1, (lua_Integer)i + 1);
        actions[i] = (struct cli_action){.name = string_field(L, -1, "name"),
                                         .full = string_field(L, -1, "full"),
                                         .arguments = string_field(L, -1, "arguments"),
                                         .summary = string_field(L, -1, "summary")};
        lua_pop(L, 1);
    }
    const struct usage usage = {.synopsis = string_field(L, -1, "synopsis"),
                                .description = string_field(L, -1, "about"),
                                .actions = actions,
                                .actions_count = count,
                                .arguments_min = 1,
                                .arguments_max = INT_MAX};
    int exit_code, selected = cli_select_action(bindings_cli(L), argc, argv, &usage, &exit_code);
    if (selected < 0) {
        return bindings_exit(L, exit_code);
    }
    lua_rawgeti(L, -1, selected + 1);
    return run_definition(L, argc - 1, argv + 1);
}

/* Takes argc and argv from the stack. */
static int run_protected(lua_State *L)
{
    int argc = (int)lua_tointeger(L, 1);
    char **argv = lua_touserdata(L, 2);
    open_libraries(L);
    push_definition(L, bindings_cli(L)->subcommand);
    const bool has_actions = lua_rawlen(L, -1) > 0;
    return has_actions ? run_action(L, argc, argv) : run_definition(L, argc, argv);
}

int cmd_lua(struct cli *cli, int argc, char **argv)
{
    lua_State *L = luaL_newstate();
    ASSERT(L != NULL);
    const char *name = cli->subcommand;
    bindings_set_cli(L, cli);
    lua_pushcfunction(L, run_protected);
    lua_pushinteger(L, argc);
    lua_pushlightuserdata(L, argv);
    int exit_code = bindings_call(L, 2);
    /* Selecting an action points cli->subcommand at a Lua string, which is about to be freed. */
    cli->subcommand = name;
    lua_close(L);
    return exit_code;
}

/* Takes a struct cli_lua_call from the stack. [-1, +0, e] */
static int call_protected(lua_State *L)
{
    const struct cli_lua_call *call = lua_touserdata(L, 1);
    open_libraries(L);
    lua_getglobal(L, "require");
    lua_pushstring(L, call->module);
    lua_call(L, 1, 1);
    lua_getfield(L, -1, call->function);
    bindings_push_decoded(L, call->argument);
    lua_call(L, 1, 1);
    buffer_add_bytes(call->result, buffer_bytes(bindings_encode(L, lua_gettop(L))));
    return 0;
}

int cli_call_lua(struct cli *cli, struct cli_lua_call call)
{
    lua_State *L = luaL_newstate();
    ASSERT(L != NULL);
    bindings_set_cli(L, cli);
    lua_pushcfunction(L, call_protected);
    lua_pushlightuserdata(L, &call);
    int exit_code = bindings_call(L, 1);
    lua_close(L);
    return exit_code;
}
