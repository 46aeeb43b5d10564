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
#include "lua/value.h"
#include "os/read_file.h"

enum {
    MEMORY_MAX_BYTES = 8 << 20,
    FILE_MAX_BYTES = 1 << 20,
    INSTRUCTIONS_MAX = 10000000,
    PATH_MAX_BYTES = 256,
    SETTINGS_MAX = 64, /* Per table. */
};

/* Parser state. The current value is at the top of the Lua stack. */
struct config_parser {
    lua_State *L;
    const char *file;
    bool overlay; /* Required top-level settings may be omitted. */
    struct errmsg *errmsg;
};

/* ---- reading values ------------------------------------------------------------------------- */

static enum err wrong_type(const struct config_parser *r, const char *path, const char *expected)
{
    return err_format(r->errmsg, ERR_INVALID, "%s: %s must be %s, not a %s", r->file, path,
                      expected, luaL_typename(r->L, -1));
}

static enum err parse_string(const struct config_parser *r, char **out, const char *path)
{
    size_t size;
    if (lua_type(r->L, -1) != LUA_TSTRING) {
        return wrong_type(r, path, "a string");
    }
    const char *text = lua_tolstring(r->L, -1, &size);
    if (size == 0 || strlen(text) != size) {
        return err_format(r->errmsg, ERR_INVALID, "%s: %s is empty or contains a NUL byte", r->file,
                          path);
    }
    free(*out);
    *out = alloc_string(text);
    return ERR_OK;
}

static enum err parse_integer(const struct config_parser *r, uint64_t *out, int64_t min,
                              int64_t max, const char *path)
{
    if (lua_type(r->L, -1) != LUA_TNUMBER) {
        return wrong_type(r, path, "an integer");
    }
    int exact;
    int64_t value = lua_tointegerx(r->L, -1, &exact);
    if (!exact) {
        return err_format(r->errmsg, ERR_INVALID, "%s: %s is %g, but must be an integer", r->file,
                          path, lua_tonumber(r->L, -1));
    }
    if (value < min || value > max) {
        return err_format(r->errmsg, ERR_INVALID,
                          "%s: %s is %" PRId64 ", but must be between %" PRId64 " and %" PRId64,
                          r->file, path, value, min, max);
    }
    *out = (uint64_t)value;
    return ERR_OK;
}

static void join_path(char out[PATH_MAX_BYTES], const char *path, const char *key)
{
    snprintf(out, PATH_MAX_BYTES, "%s%s%s", path, *path != 0 ? "." : "", key);
}

static enum err unknown_key(const struct config_parser *r, const struct setting *settings,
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
        return err_format(r->errmsg, ERR_INVALID, "%s: unknown key %s; did you mean \"%s\"?",
                          r->file, full, nearest);
    }
    struct buffer known = {0};
    for (size_t i = 0; i < count; i++) {
        buffer_add_format(&known, "%s%s", i > 0 ? ", " : "", names[i]);
    }
    err_format(r->errmsg, ERR_INVALID, "%s: unknown key %s; valid keys: %s", r->file, full,
               buffer_text(&known));
    buffer_close(&known);
    return ERR_INVALID;
}

static bool is_key(const struct setting *settings, const char *key)
{
    while (settings->key != NULL && strcmp(settings->key, key) != 0) {
        settings++;
    }
    return settings->key != NULL;
}

/* Rejects unknown keys. Reports the alphabetically first one so that the message is
 * deterministic. */
static enum err check_keys(const struct config_parser *r, const struct setting *settings,
                           const char *path)
{
    const char *unknown = NULL;
    lua_pushnil(r->L);
    while (lua_next(r->L, -2) != 0) {
        lua_pop(r->L, 1);
        if (lua_type(r->L, -1) != LUA_TSTRING) {
            const char *type = luaL_typename(r->L, -1);
            lua_pop(r->L, 1);
            return err_format(r->errmsg, ERR_INVALID,
                              "%s: %s has a key of type %s; keys must be strings", r->file,
                              *path != 0 ? path : "the table", type);
        }
        const char *key = lua_tostring(r->L, -1);
        if (!is_key(settings, key) && (unknown == NULL || strcmp(key, unknown) < 0)) {
            unknown = key; /* The table keeps the string alive. */
        }
    }
    return unknown != NULL ? unknown_key(r, settings, path, unknown) : ERR_OK;
}

static enum err read_setting(const struct config_parser *r, const struct setting *s, void *object,
                             const char *path);

static enum err read_settings(const struct config_parser *r, const struct setting *settings,
                              void *object, const char *path)
{
    if (lua_type(r->L, -1) != LUA_TTABLE) {
        return wrong_type(r, path, "a table");
    }
    enum err e = check_keys(r, settings, path);
    for (const struct setting *s = settings; s->key != NULL && e == ERR_OK; s++) {
        char full[PATH_MAX_BYTES];
        join_path(full, path, s->key);
        if (lua_getfield(r->L, -1, s->key) != LUA_TNIL) {
            e = read_setting(r, s, object, full);
        } else if (s->required && (*path != 0 || !r->overlay)) {
            e = err_format(r->errmsg, ERR_INVALID, "%s: %s is missing", r->file, full);
        }
        lua_pop(r->L, 1);
    }
    return e;
}

/* Checks that the value on top of the stack is a sequence and gets its length. */
static enum err list_length(const struct config_parser *r, uint32_t min, uint32_t max,
                            uint32_t *out, const char *path)
{
    if (lua_type(r->L, -1) != LUA_TTABLE) {
        return wrong_type(r, path, "a list");
    }
    lua_Unsigned length = lua_rawlen(r->L, -1), keys = 0;
    lua_pushnil(r->L);
    while (lua_next(r->L, -2) != 0) {
        lua_pop(r->L, 1);
        keys++;
    }
    if (keys != length) {
        return err_format(r->errmsg, ERR_INVALID, "%s: %s must be a list, without names or holes",
                          r->file, path);
    }
    if (length < min || length > max) {
        return err_format(r->errmsg, ERR_INVALID,
                          "%s: %s has %llu elements; it must have between %u and %u", r->file, path,
                          (unsigned long long)length, min, max);
    }
    *out = (uint32_t)length;
    return ERR_OK;
}

/* Pushes element i of the list on top of the stack and writes its path to full. */
static void push_element(const struct config_parser *r, uint32_t i, const char *path,
                         char full[PATH_MAX_BYTES])
{
    char index[16];
    snprintf(index, sizeof index, "[%u]", i + 1);
    size_t size = strnlen(path, PATH_MAX_BYTES - sizeof index);
    memcpy(full, path, size);
    memcpy(full + size, index, sizeof index);
    lua_rawgeti(r->L, -1, (lua_Integer)i + 1);
}

static enum err read_list(const struct config_parser *r, const struct setting *s, void *object,
                          const char *path)
{
    uint32_t count = 0, before;
    enum err e = list_length(r, (uint32_t)s->min, (uint32_t)s->max, &count, path);
    if (e != ERR_OK || (count == 0 && s->appends)) {
        return e;
    }
    if (!s->appends) {
        setting_close(s, object);
    }
    char **elements = setting_member(s, object);
    uint32_t *total = (uint32_t *)(void *)((char *)object + s->count_offset);
    before = *total;
    *total += count;
    *elements = alloc_resize(*elements, *total, s->size);
    memset(*elements + before * s->size, 0, count * s->size);
    for (uint32_t i = 0; i < count && e == ERR_OK; i++) {
        char full[PATH_MAX_BYTES];
        push_element(r, i, path, full);
        e = read_settings(r, s->settings, *elements + (before + i) * s->size, full);
        lua_pop(r->L, 1);
    }
    return e;
}

static enum err read_range(const struct config_parser *r, const struct setting *s, uint64_t out[2],
                           const char *path)
{
    uint32_t count;
    enum err e = list_length(r, 2, 2, &count, path);
    for (uint32_t i = 0; i < 2 && e == ERR_OK; i++) {
        char full[PATH_MAX_BYTES];
        push_element(r, i, path, full);
        e = parse_integer(r, &out[i], s->min, s->max, full);
        lua_pop(r->L, 1);
    }
    return e;
}

/* Reads a list of names into a space-separated string. */
static enum err read_names(const struct config_parser *r, const struct setting *s, char **out,
                           const char *path)
{
    struct buffer names = {0};
    uint32_t count = 0;
    enum err e = list_length(r, (uint32_t)s->min, (uint32_t)s->max, &count, path);
    for (uint32_t i = 0; i < count && e == ERR_OK; i++) {
        char full[PATH_MAX_BYTES], *name = NULL;
        push_element(r, i, path, full);
        e = parse_string(r, &name, full);
        if (name != NULL && strpbrk(name, " :/") != NULL) {
            e = err_format(r->errmsg, ERR_INVALID,
                           "%s: %s is \"%s\"; expected a host name like moon.example.com", r->file,
                           full, name);
        }
        buffer_add_format(&names, "%s%s", i > 0 ? " " : "", name != NULL ? name : "");
        free(name);
        lua_pop(r->L, 1);
    }
    free(*out);
    *out = alloc_string(buffer_text(&names));
    buffer_close(&names);
    return e;
}

/* Encodes an arbitrary table as MessagePack. */
static enum err read_data(const struct config_parser *r, struct buffer *out, const char *path)
{
    if (lua_type(r->L, -1) != LUA_TTABLE) {
        return wrong_type(r, path, "a table");
    }
    struct errmsg errmsg = {""};
    buffer_clear(out);
    enum err e = value_encode(r->L, -1, FILE_MAX_BYTES, out, &errmsg);
    return e == ERR_OK
               ? e
               : err_format(r->errmsg, ERR_INVALID, "%s: %s: %s", r->file, path, errmsg.text);
}

/* Returns true if the value is "off" or false. */
static bool is_off(lua_State *L)
{
    return lua_type(L, -1) == LUA_TSTRING ? strcmp(lua_tostring(L, -1), "off") == 0
                                          : lua_isboolean(L, -1) && !lua_toboolean(L, -1);
}

static enum err read_setting(const struct config_parser *r, const struct setting *s, void *object,
                             const char *path)
{
    void *member = setting_member(s, object);
    switch (s->kind) {
    case SETTING_TEXT:
        return parse_string(r, member, path);
    case SETTING_ADDRESS:
        if (is_off(r->L)) {
            setting_close(s, object);
            return ERR_OK;
        }
        return lua_type(r->L, -1) == LUA_TSTRING ? parse_string(r, member, path)
                                                 : wrong_type(r, path, "an address, or \"off\"");
    case SETTING_NAMES:
        return read_names(r, s, member, path);
    case SETTING_BOOL:
        if (lua_type(r->L, -1) != LUA_TBOOLEAN) {
            return wrong_type(r, path, "true or false");
        }
        *(bool *)member = lua_toboolean(r->L, -1) != 0;
        return ERR_OK;
    case SETTING_INTEGER:
        return parse_integer(r, member, s->min, s->max, path);
    case SETTING_RANGE:
        return read_range(r, s, member, path);
    case SETTING_GROUP:
        return read_settings(r, s->settings, object, path);
    case SETTING_LIST:
        return read_list(r, s, object, path);
    case SETTING_DATA:
        break;
    }
    return read_data(r, member, path);
}

/* ---- the sandbox ---------------------------------------------------------------------------- */

static void *capped_alloc(void *ud, void *old, size_t old_size, size_t new_size)
{
    size_t *used = ud;
    size_t before = old != NULL ? old_size : 0;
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
        *used += new_size - before;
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
    bool overlay;
    struct config *config;
    struct errmsg *errmsg;
    enum err err;
};

/* [-1, +0, e] Evaluates and parses the file. Must run in protected mode. */
static int load_protected(lua_State *L)
{
    struct load_args *l = lua_touserdata(L, 1);
    value_open(L);
    lua_pushfstring(L, "@%s", l->file);
    if (luaL_loadbufferx(L, (const char *)l->text.data, l->text.size, lua_tostring(L, -1), "t") !=
        LUA_OK) {
        return lua_error(L);
    }
    lua_newtable(L);
    lua_setupvalue(L, -2, 1); /* Empty _ENV. */
    lua_sethook(L, on_instruction_limit, LUA_MASKCOUNT, INSTRUCTIONS_MAX);
    lua_call(L, 0, 1);
    lua_sethook(L, NULL, 0, 0);
    const struct config_parser r = {
        .L = L, .file = l->file, .overlay = l->overlay, .errmsg = l->errmsg};
    if (lua_type(L, -1) != LUA_TTABLE) {
        l->err =
            err_format(l->errmsg, ERR_INVALID,
                       "%s: the file must return a table (\"return { cluster = ... }\"), not a "
                       "%s",
                       l->file, luaL_typename(L, -1));
        return 0;
    }
    l->err = read_settings(&r, config_schema, l->config, "");
    return 0;
}

/* Formats a Lua error, adding the file name if it is missing. */
static enum err format_lua_error(const char *path, const char *message, struct errmsg *errmsg)
{
    if (message == NULL) {
        message = "the file raised a non-string error";
    }
    bool names_file = strncmp(message, path, strlen(path)) == 0;
    return err_format(errmsg, ERR_INVALID, "%s%s%s", names_file ? "" : path, names_file ? "" : ": ",
                      message);
}

static enum err load_text(struct load_args *load_args)
{
    size_t used = 0;
    lua_State *L = lua_newstate(capped_alloc, &used);
    if (L == NULL) {
        return err_format(load_args->errmsg, ERR_IO, "%s: out of memory", load_args->file);
    }
    lua_pushcfunction(L, load_protected);
    lua_pushlightuserdata(L, load_args);
    enum err e = ERR_OK;
    if (lua_pcall(L, 1, 0, 0) != LUA_OK) {
        e = format_lua_error(load_args->file, lua_tostring(L, -1), load_args->errmsg);
    } else {
        e = load_args->err;
    }
    lua_close(L);
    return e;
}

enum err config_overlay_text(const char *path, struct bytes text, struct config *c,
                             struct errmsg *errmsg)
{
    struct load_args load_args = {
        .text = text, .file = path, .overlay = true, .config = c, .errmsg = errmsg};
    return load_text(&load_args);
}

static void add_defaults(const struct setting *settings, struct buffer *out)
{
    buffer_add_format(out, "{");
    for (const struct setting *s = settings; s->key != NULL; s++) {
        if (s->kind == SETTING_GROUP) {
            buffer_add_format(out, "%s = ", s->key);
            add_defaults(s->settings, out);
        } else if (s->def != NULL) {
            buffer_add_format(out, "%s = %s", s->key, s->def);
        }
        buffer_add_format(out, s->kind == SETTING_GROUP || s->def != NULL ? ", " : "");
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

static enum err load_over_defaults(const char *path, struct bytes text, bool partial,
                                   struct config *out, struct errmsg *errmsg)
{
    config_defaults(path, out);
    struct load_args load_args = {
        .text = text, .file = path, .overlay = partial, .config = out, .errmsg = errmsg};
    return load_text(&load_args);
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
        return err_format(errmsg, ERR_INVALID, "the configuration %s is larger than 1 MiB", path);
    }
    if (e != ERR_OK) {
        return err_format(errmsg, e, "cannot read the configuration %s", reason.text);
    }
    return ERR_OK;
}

static enum err load_file(const char *path, bool partial, struct config *out, struct errmsg *errmsg)
{
    *out = (struct config){0};
    struct buffer text = {0};
    enum err e = read_config(path, &text, errmsg);
    if (e == ERR_OK) {
        e = load_over_defaults(path, buffer_bytes(&text), partial, out, errmsg);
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
