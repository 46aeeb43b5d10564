/* Evaluates a configuration file in a sandbox and validates the result against the schema. */
#include <inttypes.h>
#include <lauxlib.h>
#include <lua.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/nearest.h"
#include "config/config.h"
#include "config/schema.h"
#include "lua/user_source.h"
#include "lua/value.h"
#include "os/read_file.h"

enum {
    MEMORY_MAX_BYTES = 8 << 20,
    FILE_MAX_BYTES = 1 << 20,
    INSTRUCTIONS_MAX = 10000000,
    PATH_MAX_BYTES = 256, /* Of a setting's path, such as "apps[1].script". */
    SETTINGS_MAX = 64,    /* Per table. */
};

/* Parser state. Each function that takes it reads the value at the top of the Lua stack, and leaves
 * it there. Its argument `path` names that value in messages, and is "" for the outermost table. */
struct config_parser {
    lua_State *L;
    const char *file;
    bool is_partial; /* Required top-level settings may be omitted. */
    struct errmsg *errmsg;
};

/* ---- reading values ------------------------------------------------------------------------- */

static enum err wrong_type(const struct config_parser *p, const char *path, const char *expected)
{
    return err_format(p->errmsg, ERR_INVALID, "%s: %s must be %s, not a %s", p->file, path,
                      expected, luaL_typename(p->L, -1));
}

static enum err read_string(const struct config_parser *p, char **out, const char *path)
{
    size_t size;
    if (lua_type(p->L, -1) != LUA_TSTRING) {
        return wrong_type(p, path, "a string");
    }
    const char *text = lua_tolstring(p->L, -1, &size);
    if (size == 0 || strlen(text) != size) {
        return err_format(p->errmsg, ERR_INVALID, "%s: %s is empty or contains a NUL byte", p->file,
                          path);
    }
    free(*out);
    *out = alloc_string(text);
    return ERR_OK;
}

static enum err read_integer(const struct config_parser *p, uint64_t *out, int64_t min, int64_t max,
                             const char *path)
{
    if (lua_type(p->L, -1) != LUA_TNUMBER) {
        return wrong_type(p, path, "an integer");
    }
    int exact;
    int64_t value = lua_tointegerx(p->L, -1, &exact);
    if (!exact) {
        return err_format(p->errmsg, ERR_INVALID, "%s: %s is %g, but must be an integer", p->file,
                          path, lua_tonumber(p->L, -1));
    }
    if (value < min || value > max) {
        return err_format(p->errmsg, ERR_INVALID,
                          "%s: %s is %" PRId64 ", but must be between %" PRId64 " and %" PRId64,
                          p->file, path, value, min, max);
    }
    *out = (uint64_t)value;
    return ERR_OK;
}

static void join_path(char out[PATH_MAX_BYTES], const char *path, const char *key)
{
    snprintf(out, PATH_MAX_BYTES, "%s%s%s", path, *path != 0 ? "." : "", key);
}

static enum err unknown_key(const struct config_parser *p, const struct setting *settings,
                            const char *path, const char *key)
{
    const char *names[SETTINGS_MAX];
    char full[PATH_MAX_BYTES];
    size_t count = 0;
    for (; settings[count].key != NULL; count++) {
        ASSERT(count < SETTINGS_MAX);
        names[count] = settings[count].key;
    }
    join_path(full, path, key);
    const char *nearest = nearest_name(key, names, count);
    if (nearest != NULL) {
        return err_format(p->errmsg, ERR_INVALID, "%s: unknown key %s; did you mean \"%s\"?",
                          p->file, full, nearest);
    }
    struct buffer known = {0};
    for (size_t i = 0; i < count; i++) {
        buffer_add_format(&known, "%s%s", i > 0 ? ", " : "", names[i]);
    }
    err_format(p->errmsg, ERR_INVALID, "%s: unknown key %s; valid keys: %s", p->file, full,
               buffer_text(&known));
    buffer_close(&known);
    return ERR_INVALID;
}

static bool is_key(const struct setting *settings, const char *key)
{
    for (const struct setting *s = settings; s->key != NULL; s++) {
        if (strcmp(s->key, key) == 0) {
            return true;
        }
    }
    return false;
}

/* Rejects unknown keys. Reports the alphabetically first one so that the message is
 * deterministic. */
static enum err check_keys(const struct config_parser *p, const struct setting *settings,
                           const char *path)
{
    const char *unknown = NULL;
    lua_pushnil(p->L);
    while (lua_next(p->L, -2) != 0) {
        lua_pop(p->L, 1);
        if (lua_isinteger(p->L, -1)) {
            lua_pop(p->L, 1);
            return err_format(p->errmsg, ERR_INVALID,
                              "%s: %s has a value without a name; a number must not contain a "
                              "comma, as in 30,000",
                              p->file, *path != 0 ? path : "the table");
        }
        if (lua_type(p->L, -1) != LUA_TSTRING) {
            const char *type = luaL_typename(p->L, -1);
            lua_pop(p->L, 1);
            return err_format(p->errmsg, ERR_INVALID,
                              "%s: %s has a key of type %s; keys must be strings", p->file,
                              *path != 0 ? path : "the table", type);
        }
        const char *key = lua_tostring(p->L, -1);
        if (!is_key(settings, key) && (unknown == NULL || strcmp(key, unknown) < 0)) {
            unknown = key; /* The table keeps the string alive. */
        }
    }
    return unknown != NULL ? unknown_key(p, settings, path, unknown) : ERR_OK;
}

static enum err read_setting(const struct config_parser *p, const struct setting *s, void *object,
                             const char *path);

/* Reads a table into object, which is the struct that the offsets in settings refer to. */
static enum err read_settings(const struct config_parser *p, const struct setting *settings,
                              void *object, const char *path)
{
    if (lua_type(p->L, -1) != LUA_TTABLE) {
        return wrong_type(p, path, "a table");
    }
    const bool may_omit_required = p->is_partial && *path == 0;
    enum err e = check_keys(p, settings, path);
    for (const struct setting *s = settings; s->key != NULL && e == ERR_OK; s++) {
        char full[PATH_MAX_BYTES];
        join_path(full, path, s->key);
        if (lua_getfield(p->L, -1, s->key) != LUA_TNIL) {
            e = read_setting(p, s, object, full);
        } else if (s->required && !may_omit_required) {
            e = err_format(p->errmsg, ERR_INVALID, "%s: %s is missing", p->file, full);
        }
        lua_pop(p->L, 1);
    }
    return e;
}

/* Checks that the value on top of the stack is a sequence and gets its length. */
static enum err read_list_length(const struct config_parser *p, uint32_t min, uint32_t max,
                                 uint32_t *out, const char *path)
{
    if (lua_type(p->L, -1) != LUA_TTABLE) {
        return wrong_type(p, path, "a list");
    }
    lua_Unsigned length = lua_rawlen(p->L, -1), keys = 0;
    lua_pushnil(p->L);
    while (lua_next(p->L, -2) != 0) {
        lua_pop(p->L, 1);
        keys++;
    }
    if (keys != length) {
        return err_format(p->errmsg, ERR_INVALID, "%s: %s must be a list, without names or holes",
                          p->file, path);
    }
    if (length < min || length > max) {
        return err_format(p->errmsg, ERR_INVALID,
                          "%s: %s has %llu elements; it must have between %u and %u", p->file, path,
                          (unsigned long long)length, min, max);
    }
    *out = (uint32_t)length;
    return ERR_OK;
}

/* Pushes element i of the list on top of the stack and writes its path to full. */
static void push_element(const struct config_parser *p, uint32_t i, const char *path,
                         char full[PATH_MAX_BYTES])
{
    char index[16];
    snprintf(index, sizeof index, "[%u]", i + 1);
    /* A long path is cut so that the index always fits. */
    size_t size = strnlen(path, PATH_MAX_BYTES - sizeof index);
    memcpy(full, path, size);
    memcpy(full + size, index, sizeof index);
    lua_rawgeti(p->L, -1, (lua_Integer)i + 1);
}

/* Appends count elements to the array in object, and returns the first of them. They are zeroed, so
 * config_close() can free them even if they are never read. */
static char *grow_list(const struct setting *s, void *object, uint32_t count)
{
    char **elements = setting_member(s, object);
    uint32_t *total = setting_count(s, object);
    const uint32_t before = *total;
    *total += count;
    *elements = alloc_resize(*elements, *total, s->element_size);
    char *added = *elements + before * s->element_size;
    memset(added, 0, count * s->element_size);
    return added;
}

/* Reads a list of tables, which replaces or extends the array in object. */
static enum err read_list(const struct config_parser *p, const struct setting *s, void *object,
                          const char *path)
{
    uint32_t count = 0;
    enum err e = read_list_length(p, (uint32_t)s->min, (uint32_t)s->max, &count, path);
    if (e != ERR_OK || (count == 0 && s->appends)) {
        return e;
    }
    if (!s->appends) {
        setting_close(s, object);
    }
    const uint32_t before = *setting_count(s, object);
    if (before + count > s->max) {
        return err_format(p->errmsg, ERR_INVALID,
                          "%s: %s has %u elements together with the earlier files; it must have "
                          "at most %u",
                          p->file, path, before + count, (uint32_t)s->max);
    }
    char *added = grow_list(s, object, count);
    for (uint32_t i = 0; i < count && e == ERR_OK; i++) {
        char full[PATH_MAX_BYTES];
        push_element(p, i, path, full);
        e = read_settings(p, s->settings, added + i * s->element_size, full);
        lua_pop(p->L, 1);
    }
    return e;
}

static enum err read_range(const struct config_parser *p, const struct setting *s, uint64_t out[2],
                           const char *path)
{
    uint32_t count;
    enum err e = read_list_length(p, 2, 2, &count, path);
    for (uint32_t i = 0; i < 2 && e == ERR_OK; i++) {
        char full[PATH_MAX_BYTES];
        push_element(p, i, path, full);
        e = read_integer(p, &out[i], s->min, s->max, full);
        lua_pop(p->L, 1);
    }
    return e;
}

/* Reads a list of host names into a space-separated string. */
static enum err read_host_names(const struct config_parser *p, const struct setting *s, char **out,
                                const char *path)
{
    struct buffer names = {0};
    uint32_t count = 0;
    enum err e = read_list_length(p, (uint32_t)s->min, (uint32_t)s->max, &count, path);
    for (uint32_t i = 0; i < count && e == ERR_OK; i++) {
        char full[PATH_MAX_BYTES], *name = NULL;
        push_element(p, i, path, full);
        e = read_string(p, &name, full);
        if (name != NULL && strpbrk(name, " :/") != NULL) {
            e = err_format(p->errmsg, ERR_INVALID,
                           "%s: %s is \"%s\"; expected a host name like moon.example.com", p->file,
                           full, name);
        }
        buffer_add_format(&names, "%s%s", i > 0 ? " " : "", name != NULL ? name : "");
        free(name);
        lua_pop(p->L, 1);
    }
    free(*out);
    *out = alloc_string(buffer_text(&names));
    buffer_close(&names);
    return e;
}

/* Encodes an arbitrary table as MessagePack. */
static enum err read_data(const struct config_parser *p, struct buffer *out, const char *path)
{
    if (lua_type(p->L, -1) != LUA_TTABLE) {
        return wrong_type(p, path, "a table");
    }
    struct errmsg errmsg = {""};
    buffer_clear(out);
    if (value_encode(p->L, -1, FILE_MAX_BYTES, out, &errmsg) != ERR_OK) {
        return err_format(p->errmsg, ERR_INVALID, "%s: %s: %s", p->file, path, errmsg.text);
    }
    return ERR_OK;
}

/* Returns true if the value is "off" or false. */
static bool is_off(lua_State *L)
{
    if (lua_type(L, -1) == LUA_TSTRING) {
        return strcmp(lua_tostring(L, -1), "off") == 0;
    }
    return lua_isboolean(L, -1) && !lua_toboolean(L, -1);
}

static enum err read_setting(const struct config_parser *p, const struct setting *s, void *object,
                             const char *path)
{
    void *member = setting_member(s, object);
    switch (s->kind) {
    case SETTING_TEXT:
        return read_string(p, member, path);
    case SETTING_ADDRESS:
        if (is_off(p->L)) {
            setting_close(s, object);
            return ERR_OK;
        }
        return lua_type(p->L, -1) == LUA_TSTRING ? read_string(p, member, path)
                                                 : wrong_type(p, path, "an address, or \"off\"");
    case SETTING_NAMES:
        return read_host_names(p, s, member, path);
    case SETTING_BOOL:
        if (lua_type(p->L, -1) != LUA_TBOOLEAN) {
            return wrong_type(p, path, "true or false");
        }
        *(bool *)member = lua_toboolean(p->L, -1) != 0;
        return ERR_OK;
    case SETTING_INTEGER:
        return read_integer(p, member, s->min, s->max, path);
    case SETTING_RANGE:
        return read_range(p, s, member, path);
    case SETTING_GROUP:
        return read_settings(p, s->settings, object, path);
    case SETTING_LIST:
        return read_list(p, s, object, path);
    case SETTING_DATA:
        break;
    }
    return read_data(p, member, path);
}

/* ---- the sandbox ---------------------------------------------------------------------------- */

/* A lua_Alloc that enforces MEMORY_MAX_BYTES. ud points to the number of bytes in use. */
static void *capped_alloc(void *ud, void *old, size_t old_size, size_t new_size)
{
    size_t *used = ud;
    size_t before = old != NULL ? old_size : 0; /* For a new block, old_size is a type tag. */
    if (new_size == 0) {
        free(old);
        *used -= before;
        return NULL;
    }
    if (new_size > before && *used + (new_size - before) > MEMORY_MAX_BYTES) {
        return NULL;
    }
    void *memory = realloc(old, new_size);
    if (memory != NULL) {
        *used = *used - before + new_size;
    }
    return memory;
}

static void on_instruction_limit(lua_State *L, lua_Debug *ar)
{
    (void)ar;
    luaL_where(L, 0); /* the function that was interrupted */
    lua_pushliteral(L, "instruction limit exceeded");
    lua_concat(L, 2);
    lua_error(L);
}

struct load_args {
    struct bytes text;
    const char *file;
    bool is_partial; /* See struct config_parser. */
    struct config *config;
    struct errmsg *errmsg;
    enum err err; /* Result of the validation, unless Lua has raised an error. */
};

/* [-1, +0, e] Evaluates and parses the file. Must run in protected mode. */
static int load_protected(lua_State *L)
{
    struct load_args *args = lua_touserdata(L, 1);
    value_open(L);
    lua_pushfstring(L, "@%s", args->file);
    if (user_source_load_settings(L, args->text, lua_tostring(L, -1)) != LUA_OK) {
        return lua_error(L);
    }
    user_source_push_strict_globals(L);
    lua_setupvalue(L, -2, 1); /* _ENV */
    lua_sethook(L, on_instruction_limit, LUA_MASKCOUNT, INSTRUCTIONS_MAX);
    lua_call(L, 0, 1);
    lua_sethook(L, NULL, 0, 0);
    const struct config_parser p = {
        .L = L, .file = args->file, .is_partial = args->is_partial, .errmsg = args->errmsg};
    if (lua_type(L, -1) != LUA_TTABLE) {
        args->err =
            err_format(args->errmsg, ERR_INVALID,
                       "%s: the file must return a table (\"return { cluster = ... }\"), not a "
                       "%s",
                       args->file, luaL_typename(L, -1));
        return 0;
    }
    args->err = read_settings(&p, config_schema, args->config, "");
    return 0;
}

/* Formats a Lua error, adding the file name if it is missing. */
static enum err format_lua_error(const char *path, const char *message, struct errmsg *errmsg)
{
    if (message == NULL) {
        message = "the file raised a non-string error";
    }
    if (strncmp(message, path, strlen(path)) == 0) {
        return err_format(errmsg, ERR_INVALID, "%s", message);
    }
    return err_format(errmsg, ERR_INVALID, "%s: %s", path, message);
}

static enum err load_text(struct load_args *args)
{
    size_t used = 0;
    lua_State *L = lua_newstate(capped_alloc, &used);
    if (L == NULL) {
        return err_format(args->errmsg, ERR_IO, "%s: out of memory", args->file);
    }
    lua_pushcfunction(L, load_protected);
    lua_pushlightuserdata(L, args);
    enum err e = ERR_OK;
    if (lua_pcall(L, 1, 0, 0) != LUA_OK) {
        e = format_lua_error(args->file, lua_tostring(L, -1), args->errmsg);
    } else {
        e = args->err;
    }
    lua_close(L);
    return e;
}

/* ---- entry points --------------------------------------------------------------------------- */

enum err config_overlay_text(const char *path, struct bytes text, struct config *c,
                             struct errmsg *errmsg)
{
    struct load_args args = {
        .text = text, .file = path, .is_partial = true, .config = c, .errmsg = errmsg};
    return load_text(&args);
}

static void add_defaults(const struct setting *settings, struct buffer *out)
{
    buffer_add_format(out, "{");
    for (const struct setting *s = settings; s->key != NULL; s++) {
        if (s->kind == SETTING_GROUP) {
            buffer_add_format(out, "%s = ", s->key);
            add_defaults(s->settings, out);
            buffer_add_format(out, ", ");
        } else if (s->def != NULL) {
            buffer_add_format(out, "%s = %s, ", s->key, s->def);
        }
    }
    buffer_add_format(out, "}");
}

/* Generates Lua source from the schema defaults and loads it like a file. */
void config_defaults(const char *path, struct config *out)
{
    *out = (struct config){0};
    struct buffer text = {0};
    struct errmsg errmsg;
    buffer_add_format(&text, "return ");
    add_defaults(config_schema, &text);
    enum err e = config_overlay_text("defaults", buffer_bytes(&text), out, &errmsg);
    ASSERT(e == ERR_OK);
    buffer_close(&text);
    out->path = alloc_string(path);
}

static enum err load_over_defaults(const char *path, struct bytes text, bool is_partial,
                                   struct config *out, struct errmsg *errmsg)
{
    config_defaults(path, out);
    struct load_args args = {
        .text = text, .file = path, .is_partial = is_partial, .config = out, .errmsg = errmsg};
    return load_text(&args);
}

enum err config_load_text(const char *path, struct bytes text, struct config *out,
                          struct errmsg *errmsg)
{
    return load_over_defaults(path, text, false, out, errmsg);
}

static enum err read_config(const char *path, struct buffer *text, struct errmsg *errmsg)
{
    struct errmsg reason;
    enum err e = read_file(path, FILE_MAX_BYTES, text, &reason);
    if (e == ERR_TOO_LARGE) {
        return err_format(errmsg, ERR_INVALID, "the configuration %s is larger than %d MiB", path,
                          FILE_MAX_BYTES >> 20);
    }
    if (e != ERR_OK) {
        return err_format(errmsg, e, "cannot read the configuration %s", reason.text);
    }
    return ERR_OK;
}

static enum err load_file(const char *path, bool is_partial, struct config *out,
                          struct errmsg *errmsg)
{
    *out = (struct config){0};
    struct buffer text = {0};
    enum err e = read_config(path, &text, errmsg);
    if (e == ERR_OK) {
        e = load_over_defaults(path, buffer_bytes(&text), is_partial, out, errmsg);
    }
    buffer_close(&text);
    return e;
}

enum err config_load(const char *path, struct config *out, struct errmsg *errmsg)
{
    return load_file(path, false, out, errmsg);
}

enum err config_load_partial(const char *path, struct config *out, struct errmsg *errmsg)
{
    return load_file(path, true, out, errmsg);
}

enum err config_overlay(const char *path, struct config *c, struct errmsg *errmsg)
{
    struct buffer text = {0};
    enum err e = read_config(path, &text, errmsg);
    if (e == ERR_OK) {
        e = config_overlay_text(path, buffer_bytes(&text), c, errmsg);
    }
    buffer_close(&text);
    return e;
}
