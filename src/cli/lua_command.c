#include "cli/lua_command.h"

#include <lauxlib.h>
#include <lualib.h>
#include <stdio.h>
#include <string.h>

#include "base/nearest.h"
#include "cli/client.h"
#include "cli/slots.h"
#include "cli/table.h"
#include "config/config.h"
#include "lua/embed.h"
#include "lua/json.h"
#include "lua/value.h"
#include "os/loop.h"
#include "wire/writer.h"

enum { ACTIONS_MAX = 16, FLAGS_MAX = 16, NAMES_MAX = 256, PAGE_KEYS = 1000 };

#define SCHEDULE_TYPE "cli.schedule"

/* State of the running subcommand. */
static struct {
    struct cli *cli;
    lua_State *L;
} subcommand;

/* Registry key of the { code } table that is raised to exit the subcommand. */
static const char exit_key;

/* ---- the "cli" module ------------------------------------------------------------------------ */

static int raise_exit(lua_State *L, int exit_code)
{
    lua_rawgetp(L, LUA_REGISTRYINDEX, &exit_key);
    lua_pushinteger(L, exit_code);
    lua_rawseti(L, -2, 1);
    return lua_error(L);
}

static void push_value(lua_State *L, struct bytes value)
{
    static const uint8_t nil = 0xc0;
    const struct value_limits limits = {0};
    struct errmsg errmsg = {""};
    if (value_decode(L, value.size > 0 ? value : bytes_of(&nil, 1), &limits, &errmsg) != ERR_OK) {
        luaL_error(L, "%s", errmsg.text);
    }
}

/* [machine, name, args, options] */
static struct buffer *push_request(lua_State *L, const char *method)
{
    struct buffer *params = value_buffer_push(L);
    struct errmsg errmsg = {""};
    write_array(params, 4);
    write_text(params, luaL_checkstring(L, 1));
    write_text(params, luaL_checkstring(L, 2));
    if (value_encode(L, 3, SIZE_MAX, params, &errmsg) != ERR_OK) {
        luaL_error(L, "%s", errmsg.text);
    }
    client_write_method_options(subcommand.cli, method, params);
    return params;
}

static int call(lua_State *L, const char *method, const struct buffer *params)
{
    struct buffer *result = value_buffer_push(L);
    int exit_code = client_request(subcommand.cli, method, buffer_bytes(params), result);
    if (exit_code != EXIT_OK) {
        return raise_exit(L, exit_code);
    }
    push_value(L, buffer_bytes(result));
    return 1;
}

static int request(lua_State *L, const char *method)
{
    lua_settop(L, 3);
    return call(L, method, push_request(L, method));
}

/* status() -> the status of the contacted node. A failure is reported and ends the subcommand. */
static int cli_status(lua_State *L)
{
    struct buffer *params = value_buffer_push(L);
    write_array(params, 0);
    return call(L, "status", params);
}

/* query(machine, name, args) -> result. Reports the error and exits on failure. */
static int cli_query(lua_State *L)
{
    return request(L, "query");
}

/* Pushes the arguments for listing one page of the prefix at stack index 1. */
static void push_list_args(lua_State *L, int after)
{
    lua_createtable(L, 0, 3);
    lua_pushvalue(L, 1);
    lua_setfield(L, -2, "prefix");
    lua_pushinteger(L, PAGE_KEYS);
    lua_setfield(L, -2, "limit");
    lua_pushvalue(L, after);
    lua_setfield(L, -2, "after");
}

/* list(prefix) -> array of { key, value, version, ... } */
static int cli_list(lua_State *L)
{
    luaL_checkstring(L, 1);
    lua_settop(L, 1);
    lua_newtable(L);
    lua_pushnil(L); /* pagination cursor */
    lua_Integer count = 0;
    do {
        lua_pushcfunction(L, cli_query);
        lua_pushliteral(L, "kv");
        lua_pushliteral(L, "list");
        push_list_args(L, 3);
        lua_call(L, 3, 1);
        lua_getfield(L, 4, "items");
        for (lua_Integer i = 1; lua_rawgeti(L, 5, i) == LUA_TTABLE; i++) {
            lua_rawseti(L, 2, ++count);
        }
        lua_getfield(L, 4, "next");
        lua_replace(L, 3);
        lua_settop(L, 3);
    } while (!lua_isnil(L, 3));
    lua_settop(L, 2);
    return 1;
}

/* propose(machine, command, args) -> result. Reports the error and exits on failure. */
static int cli_propose(lua_State *L)
{
    return request(L, "propose");
}

/* try(machine, command, args) -> true, or false on conflict. Exits on other errors. */
static int cli_try(lua_State *L)
{
    lua_settop(L, 3);
    struct buffer *params = push_request(L, "propose"), *result = value_buffer_push(L);
    struct errmsg errmsg = {""};
    enum err e = client_try(subcommand.cli, "propose", buffer_bytes(params), result, &errmsg);
    if (e != ERR_OK && e != ERR_CONFLICT) {
        return raise_exit(L, client_report_error(subcommand.cli, "propose", e, &errmsg));
    }
    lua_pushboolean(L, e == ERR_OK);
    return 1;
}

/* print(value): prints in the --output format. */
static int cli_print(lua_State *L)
{
    struct errmsg errmsg = {""};
    lua_settop(L, 1);
    struct buffer *value = value_buffer_push(L);
    if (value_encode(L, 1, SIZE_MAX, value, &errmsg) != ERR_OK) {
        return luaL_error(L, "%s", errmsg.text);
    }
    client_print(subcommand.cli, buffer_bytes(value));
    return 0;
}

static enum table_style parse_style(const char *name)
{
    static const struct {
        const char *name;
        enum table_style style;
    } styles[] = {
        {"good", TABLE_GOOD}, {"warn", TABLE_WARN}, {"bad", TABLE_BAD}, {"dim", TABLE_DIM}};
    for (size_t i = 0; i < sizeof styles / sizeof *styles; i++) {
        if (strcmp(name, styles[i].name) == 0) {
            return styles[i].style;
        }
    }
    return TABLE_PLAIN;
}

/* table("ID|STATE", rows): prints a table. Each cell is a string or { text, style }. */
static int cli_table(lua_State *L)
{
    const char *columns = luaL_checkstring(L, 1);
    /* leaked on a Lua error, which exits the process */
    struct table *t = table_new(columns, subcommand.cli->color);
    for (lua_Integer i = 1; lua_rawgeti(L, 2, i) == LUA_TTABLE; i++) {
        for (lua_Integer j = 1; lua_rawgeti(L, 3, j) != LUA_TNIL; j++) {
            enum table_style style = TABLE_PLAIN;
            if (lua_istable(L, 4)) {
                lua_rawgeti(L, 4, 2);
                style = parse_style(luaL_optstring(L, -1, ""));
                lua_rawgeti(L, 4, 1);
            }
            table_cell(t, style, "%s", luaL_tolstring(L, -1, NULL));
            lua_settop(L, 3);
        }
        lua_settop(L, 2);
    }
    table_print(t, stdout);
    table_free(t);
    return 0;
}

/* fail(code, message, hint?, continue?): reports an error and exits unless continue is true. */
static int cli_lua_fail(lua_State *L)
{
    enum err e = err_from_name(luaL_checkstring(L, 1));
    luaL_argcheck(L, e != ERR_COUNT, 1, "unknown error code");
    int exit_code = cli_fail(subcommand.cli, e, luaL_checkstring(L, 2), luaL_optstring(L, 3, NULL));
    return lua_toboolean(L, 4) ? 0 : raise_exit(L, exit_code);
}

/* misuse(message) */
static int cli_lua_usage_error(lua_State *L)
{
    return raise_exit(L, cli_usage_error(subcommand.cli, "%s", luaL_checkstring(L, 1)));
}

/* note(message): prints to stderr. */
static int cli_note(lua_State *L)
{
    fprintf(stderr, "%s\n", luaL_checkstring(L, 1));
    return 0;
}

/* nearest(word, names) -> closest match | nil */
static int cli_nearest(lua_State *L)
{
    const char *names[NAMES_MAX];
    size_t count = 0;
    while (count < NAMES_MAX && lua_rawgeti(L, 2, (lua_Integer)count + 1) == LUA_TSTRING) {
        names[count++] = lua_tostring(L, -1); /* stays alive in the table */
        lua_pop(L, 1);
    }
    lua_pushstring(L, nearest_name(luaL_checkstring(L, 1), names, count));
    return 1;
}

/* json(text) -> value | nil, message */
static int cli_json(lua_State *L)
{
    struct errmsg errmsg = {""};
    const char *text = luaL_checkstring(L, 1);
    struct buffer *value = value_buffer_push(L);
    if (json_to_msgpack(bytes_of_string(text), value, &errmsg) != ERR_OK) {
        lua_pushnil(L);
        lua_pushstring(L, errmsg.text);
        return 2;
    }
    push_value(L, buffer_bytes(value));
    return 1;
}

/* duration("5s") -> ms | nil */
static int cli_duration(lua_State *L)
{
    uint64_t ms;
    if (cli_parse_duration(luaL_checkstring(L, 1), &ms)) {
        lua_pushinteger(L, (lua_Integer)ms);
    } else {
        lua_pushnil(L);
    }
    return 1;
}

/* now_ms() -> wall clock time */
static int cli_now_ms(lua_State *L)
{
    struct clock_port clock = loop_clock();
    lua_pushinteger(L, clock_wall_ms(&clock));
    return 1;
}

/* applications(path) -> settings of each application in a configuration file */
static int cli_applications(lua_State *L)
{
    struct config config;
    struct errmsg errmsg = {""};
    enum err e = config_load(luaL_checkstring(L, 1), &config, &errmsg);
    if (e != ERR_OK) {
        return raise_exit(L, cli_fail(subcommand.cli, e, errmsg.text, NULL));
    }
    lua_newtable(L);
    for (uint32_t i = 0; i < config.apps_count; i++) {
        push_value(L, buffer_bytes(&config.apps[i].config));
        lua_rawseti(L, -2, (lua_Integer)i + 1);
    }
    config_close(&config);
    return 1;
}

/* ---- schedules ------------------------------------------------------------------------------- */

/* schedule(spec, tz) -> Schedule | nil, message */
static int cli_schedule(lua_State *L)
{
    struct errmsg errmsg = {""};
    struct slots *slots = lua_newuserdatauv(L, sizeof *slots, 0);
    *slots = (struct slots){0};
    luaL_setmetatable(L, SCHEDULE_TYPE);
    if (slots_open(luaL_checkstring(L, 1), luaL_checkstring(L, 2), slots, &errmsg) != ERR_OK) {
        lua_pushnil(L);
        lua_pushstring(L, errmsg.text);
        return 2;
    }
    return 1;
}

static struct slots *check_schedule(lua_State *L)
{
    return luaL_checkudata(L, 1, SCHEDULE_TYPE);
}

/* :next(after_ms) -> ms | nil */
static int schedule_next(lua_State *L)
{
    int64_t next_ms;
    if (slots_next(check_schedule(L), luaL_checkinteger(L, 2), &next_ms)) {
        lua_pushinteger(L, next_ms);
    } else {
        lua_pushnil(L);
    }
    return 1;
}

/* :text(ms) -> "2026-03-29 03:00 +02:00" */
static int schedule_text(lua_State *L)
{
    char text[SLOT_TEXT_MAX];
    lua_pushstring(L, slots_text(check_schedule(L), luaL_checkinteger(L, 2), text));
    return 1;
}

/* :clock_change(from_ms, to_ms) -> change in UTC offset, in seconds */
static int schedule_clock_change(lua_State *L)
{
    lua_pushinteger(
        L, slots_clock_change(check_schedule(L), luaL_checkinteger(L, 2), luaL_checkinteger(L, 3)));
    return 1;
}

/* :parse(text) -> ms. Exits with a usage error on invalid input. */
static int schedule_parse(lua_State *L)
{
    int64_t ms;
    struct errmsg errmsg = {""};
    if (slots_parse_time(check_schedule(L), luaL_checkstring(L, 2), &ms, &errmsg) != ERR_OK) {
        return raise_exit(L, cli_usage_error(subcommand.cli, "%s", errmsg.text));
    }
    lua_pushinteger(L, ms);
    return 1;
}

static int schedule_gc(lua_State *L)
{
    slots_close(check_schedule(L));
    return 0;
}

/* ---- the Lua state --------------------------------------------------------------------------- */

static int open_cli(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"query", cli_query},
        {"list", cli_list},
        {"note", cli_note},
        {"propose", cli_propose},
        {"try", cli_try},
        {"print", cli_print},
        {"table", cli_table},
        {"fail", cli_lua_fail},
        {"misuse", cli_lua_usage_error},
        {"nearest", cli_nearest},
        {"json", cli_json},
        {"duration", cli_duration},
        {"now_ms", cli_now_ms},
        {"applications", cli_applications},
        {"schedule", cli_schedule},
        {"status", cli_status},
        {NULL, NULL},
    };
    static const luaL_Reg methods[] = {
        {"next", schedule_next},   {"text", schedule_text}, {"clock_change", schedule_clock_change},
        {"parse", schedule_parse}, {"__gc", schedule_gc},   {NULL, NULL},
    };
    luaL_newmetatable(L, SCHEDULE_TYPE);
    luaL_setfuncs(L, methods, 0);
    lua_pushvalue(L, -1);
    lua_setfield(L, -2, "__index");
    luaL_newlib(L, functions);
    return 1;
}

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

/* Package searcher for bundled modules: maps "tasks.kinds" to scripts/tasks/kinds.lua. */
static int search_bundled(lua_State *L)
{
    const char *name = lua_pushfstring(L, "%s.lua", luaL_gsub(L, luaL_checkstring(L, 1), ".", "/"));
    for (const struct embedded_file *f = bundled_files; f->name != NULL; f++) {
        if (strcmp(f->name, name) == 0) {
            lua_pushfstring(L, "=%s", name);
            return luaL_loadbuffer(L, (const char *)f->data, f->size, lua_tostring(L, -1)) == LUA_OK
                       ? 1
                       : lua_error(L);
        }
    }
    lua_pushfstring(L, "no %s", name);
    return 1;
}

/* [-1, +1, e] Replaces the script name with its subcommand table. */
static int load_subcommand(lua_State *L)
{
    luaL_openlibs(L);
    value_open(L);
    lua_newtable(L);
    lua_rawsetp(L, LUA_REGISTRYINDEX, &exit_key);
    luaL_getsubtable(L, LUA_REGISTRYINDEX, LUA_PRELOAD_TABLE);
    lua_pushcfunction(L, open_cli);
    lua_setfield(L, -2, "cli");
    lua_pushcfunction(L, open_moonkeeper);
    lua_setfield(L, -2, "moonkeeper");
    lua_getglobal(L, "package");
    lua_getfield(L, -1, "searchers");
    lua_pushcfunction(L, search_bundled);
    lua_rawseti(L, -2, 2);
    lua_getglobal(L, "require");
    lua_pushfstring(L, "%s.commands", lua_tostring(L, 1));
    lua_call(L, 1, 1);
    return 1;
}

/* ---- running --------------------------------------------------------------------------------- */

static const char *string_field(lua_State *L, int index, const char *name)
{
    lua_getfield(L, index, name);
    const char *text = lua_tostring(L, -1); /* stays alive in the table */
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

struct parsed_flags {
    struct flag flags[FLAGS_MAX];
    const char *values[FLAGS_MAX];
    bool present[FLAGS_MAX];
    size_t count;
};

/* { name, VALUE or false, help, letter? } */
static void read_flags(lua_State *L, int action, struct parsed_flags *g)
{
    lua_getfield(L, action, "flags");
    int list = lua_gettop(L);
    while (lua_istable(L, list) && g->count < FLAGS_MAX &&
           lua_rawgeti(L, list, (lua_Integer)g->count + 1) == LUA_TTABLE) {
        struct flag *f = &g->flags[g->count];
        for (int i = 1; i <= 4; i++) {
            lua_rawgeti(L, list + 1, i);
        }
        *f = (struct flag){.name = lua_tostring(L, list + 2),
                           .value_name = lua_tostring(L, list + 3),
                           .help = lua_tostring(L, list + 4),
                           .letter = luaL_optstring(L, list + 5, "")[0],
                           .value = &g->values[g->count],
                           .present = &g->present[g->count]};
        g->count++;
        lua_settop(L, list);
    }
    lua_settop(L, list - 1);
}

/* cli.output: "table", "json" or "simple" */
static void set_output(lua_State *L)
{
    static const char *const names[] = {"table", "json", "simple"};
    luaL_getsubtable(L, LUA_REGISTRYINDEX, LUA_LOADED_TABLE);
    lua_getfield(L, -1, "cli");
    lua_pushstring(L, names[subcommand.cli->output]);
    lua_setfield(L, -2, "output");
    lua_pop(L, 2);
}

static void push_flags(lua_State *L, const struct parsed_flags *g)
{
    lua_newtable(L);
    for (size_t i = 0; i < g->count; i++) {
        if (g->values[i] != NULL) {
            lua_pushstring(L, g->values[i]);
        } else {
            lua_pushboolean(L, g->present[i]);
        }
        if (lua_toboolean(L, -1)) {
            lua_setfield(L, -2, g->flags[i].name);
        } else {
            lua_pop(L, 1);
        }
    }
}

/* Converts a lua_pcall() status to an exit code. */
static int exit_code_for_status(lua_State *L, int status)
{
    if (status == LUA_OK) {
        return EXIT_OK;
    }
    lua_rawgetp(L, LUA_REGISTRYINDEX, &exit_key);
    if (lua_rawequal(L, -1, -2)) {
        lua_rawgeti(L, -1, 1);
        return (int)lua_tointeger(L, -1);
    }
    lua_pop(L, 1);
    return cli_fail(subcommand.cli, ERR_INVALID, lua_tostring(L, -1), NULL);
}

/* Runs the action named by cli->subcommand. The subcommand table is at stack index 1. */
static int run_action(struct cli *cli, int argc, char **argv)
{
    lua_State *L = subcommand.L;
    lua_Integer i = 0;
    do {
        lua_settop(L, 1);
        lua_rawgeti(L, 1, ++i);
    } while (strcmp(string_field(L, 2, "full"), cli->subcommand) != 0);
    struct parsed_flags g = {.count = 0};
    read_flags(L, 2, &g);
    const struct usage usage = {
        .synopsis = string_field(L, 2, "synopsis"),
        .description = string_field(L, 2, "about"),
        .flags = g.flags,
        .flags_count = g.count,
        .arguments_min = number_field(L, 2, "min", 0),
        .arguments_max = number_field(L, 2, "max", number_field(L, 2, "min", 0)),
    };
    bool has_command = false; /* after "--" */
    for (int at = 0; at < argc; at++) {
        has_command = has_command || strcmp(argv[at], "--") == 0;
    }
    int exit_code, count = cli_parse(cli, argc, argv, &usage, &exit_code);
    if (count < 0) {
        return exit_code;
    }
    set_output(L);
    lua_getfield(L, 2, "run");
    lua_newtable(L);
    for (int at = 0; at < count; at++) {
        lua_pushstring(L, argv[at]);
        lua_rawseti(L, -2, at + 1);
    }
    push_flags(L, &g);
    lua_pushboolean(L, has_command);
    return exit_code_for_status(L, lua_pcall(L, 3, 0, 0));
}

int lua_command_run(struct cli *cli, const char *script, int argc, char **argv)
{
    lua_State *L = luaL_newstate();
    subcommand.cli = cli;
    subcommand.L = L;
    lua_pushcfunction(L, load_subcommand);
    lua_pushstring(L, script);
    int exit_code = exit_code_for_status(L, lua_pcall(L, 1, 1, 0));
    if (exit_code == EXIT_OK) {
        struct cli_action actions[ACTIONS_MAX];
        size_t count = 0;
        while (count < ACTIONS_MAX && lua_rawgeti(L, 1, (lua_Integer)count + 1) == LUA_TTABLE) {
            actions[count++] = (struct cli_action){.name = string_field(L, 2, "name"),
                                                   .full = string_field(L, 2, "full"),
                                                   .run = run_action,
                                                   .arguments = string_field(L, 2, "arguments"),
                                                   .summary = string_field(L, 2, "summary")};
            lua_settop(L, 1);
        }
        const struct usage usage = {.synopsis = string_field(L, 1, "synopsis"),
                                    .description = string_field(L, 1, "about"),
                                    .actions = actions,
                                    .actions_count = count,
                                    .arguments_min = 1,
                                    .arguments_max = 4200};
        exit_code = cli_run_action(cli, argc, argv, &usage);
    }
    lua_close(L);
    return exit_code;
}
