/* Primitives that return the declarations of subcommands and help topics. */
#include "cli/bindings/bindings.h"
#include "cli/help.h"
#include "cli/topics.h"
#include "lua/value.h"

/* Pushes an array of { name, letter?, value_name?, help } without hidden flags. [-0, +1, m] */
static void push_flags(lua_State *L, const struct flag *flags, size_t count)
{
    lua_newtable(L);
    for (size_t i = 0; i < count; i++) {
        if (flags[i].help == NULL) {
            continue;
        }
        const char letter[] = {flags[i].letter, 0};
        lua_newtable(L);
        bindings_set_text(L, "name", flags[i].name);
        bindings_set_text(L, "letter", letter[0] != 0 ? letter : NULL);
        bindings_set_text(L, "value_name", flags[i].value_name);
        bindings_set_text(L, "help", flags[i].help);
        lua_rawseti(L, -2, luaL_len(L, -2) + 1);
    }
}

/* Copies a declaration to the table on top of the stack. [-0, +0, m] */
static void on_usage(void *ctx, const struct usage *usage, const struct flag *global_flags,
                     size_t count)
{
    lua_State *L = ctx;
    bindings_set_text(L, "synopsis", usage->synopsis);
    bindings_set_text(L, "about", usage->description);
    bindings_set_text(L, "keywords", usage->keywords);
    push_flags(L, usage->flags, usage->flags_count);
    lua_setfield(L, -2, "flags");
    push_flags(L, global_flags, count);
    lua_setfield(L, -2, "global_flags");
    lua_newtable(L);
    for (size_t i = 0; i < usage->actions_count; i++) {
        lua_newtable(L);
        bindings_set_text(L, "name", usage->actions[i].name);
        bindings_set_text(L, "summary", usage->actions[i].summary);
        lua_rawseti(L, -2, (lua_Integer)i + 1);
    }
    lua_setfield(L, -2, "actions");
}

/* Copies the declaration of a subcommand, or of its action if that is not NULL, to the table on top
 * of the stack. A declaration refers to the local variables that receive the flags, so it exists
 * only while the subcommand runs. This function therefore runs the subcommand with --help, which
 * makes it pass its declaration to the visitor and do nothing else. [-0, +0, m] */
static void describe(lua_State *L, const struct cli_subcommand *subcommand, const char *action)
{
    const struct help_visitor visitor = {.on_usage = on_usage, .ctx = L};
    struct cli cli = *bindings_cli(L);
    cli.subcommand = subcommand->name;
    cli.help_visitor = &visitor;
    /* Parsing reorders the arguments, but does not modify their text. */
    char *argv[] = {(char *)(uintptr_t)subcommand->name, (char *)(uintptr_t)"--help",
                    (char *)(uintptr_t)action, NULL};
    int exit_code = subcommand->run(&cli, action != NULL ? 3 : 2, argv);
    if (exit_code != EXIT_OK) {
        bindings_exit(L, exit_code);
    }
}

/* Describes each action of the subcommand on top of the stack. [-0, +0, m] */
static void describe_actions(lua_State *L, const struct cli_subcommand *subcommand)
{
    lua_getfield(L, -1, "actions");
    for (lua_Integer i = 1; lua_rawgeti(L, -1, i) == LUA_TTABLE; i++) {
        lua_getfield(L, -1, "name");
        const char *name = lua_tostring(L, -1); /* The table keeps the string alive. */
        lua_pop(L, 1);
        describe(L, subcommand, name);
        lua_pop(L, 1);
    }
    lua_pop(L, 2); /* the nil that ended the loop, and the array */
}

/* subcommands() -> array of { group, name, summary, synopsis, about, keywords?, flags,
 * global_flags, actions }. An action has the same fields, except for group. */
static int core_subcommands(lua_State *L)
{
    lua_newtable(L);
    for (size_t i = 0; i < cli_subcommands_count; i++) {
        const struct cli_subcommand *subcommand = &cli_subcommands[i];
        lua_newtable(L);
        bindings_set_text(L, "group", subcommand->group);
        bindings_set_text(L, "name", subcommand->name);
        bindings_set_text(L, "summary", subcommand->summary);
        describe(L, subcommand, NULL);
        describe_actions(L, subcommand);
        lua_rawseti(L, -2, (lua_Integer)i + 1);
    }
    return 1;
}

/* topics() -> array of { name, summary, legend?, rows }. A row is
 * { name, detail, description }. */
static int core_topics(lua_State *L)
{
    struct buffer *rows = value_buffer_push(L);
    lua_newtable(L);
    for (size_t i = 0; i < topics_count; i++) {
        lua_newtable(L);
        bindings_set_text(L, "name", topics[i].name);
        bindings_set_text(L, "summary", topics[i].summary);
        if (topics[i].legend != NULL) {
            bindings_set_text(L, "legend", topics[i].legend);
        }
        buffer_close(rows);
        topic_encode(&topics[i], rows);
        bindings_push_decoded(L, buffer_bytes(rows));
        lua_setfield(L, -2, "rows");
        lua_rawseti(L, -2, (lua_Integer)i + 1);
    }
    return 1;
}

/* version() -> string */
static int core_version(lua_State *L)
{
    lua_pushliteral(L, MK_VERSION);
    return 1;
}

const luaL_Reg bindings_declaration_functions[] = {
    {"subcommands", core_subcommands},
    {"topics", core_topics},
    {"version", core_version},
    {NULL, NULL},
};
