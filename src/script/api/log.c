/* moonkeeper.core: logging, secrets, and the public text of an app's errors. */
#include <lauxlib.h>
#include <string.h>

#include "lua/value.h"
#include "script/api/api.h"
#include "script/core/app.h"
#include "script/core/bundled.h"
#include "script/core/report.h"
#include "script/core/secrets.h"
#include "script/core/thread.h"
#include "script/hooks/uncaught.h"
#include "script/sandbox/display.h"
#include "script/tasks/failure.h"

/* ---- log ------------------------------------------------------------------------------------- */

enum { LOG_FIELDS_MAX = 16 };

/* Converts the value at index to a log field. Pushes the string that the field borrows, or nil if it
 * needs none. Stack: [-0, +1]. */
static struct log_field to_log_field(lua_State *L, const char *key, int index)
{
    switch (lua_type(L, index)) {
    case LUA_TBOOLEAN:
        lua_pushnil(L);
        return log_bool(key, lua_toboolean(L, index));
    case LUA_TNUMBER:
        lua_pushnil(L);
        return lua_isinteger(L, index) ? log_i64(key, lua_tointeger(L, index))
                                       : log_f64(key, lua_tonumber(L, index));
    default: {
        size_t size;
        const char *text = display_push_value(L, index, &size);
        return log_raw(key, bytes_of(text, size));
    }
    }
}

/* Inserts a key into a sorted list, and returns the new count. A full list loses its last key. */
static size_t insert_sorted(const char *key, const char **keys, size_t count)
{
    if (count == LOG_FIELDS_MAX) {
        if (strcmp(keys[count - 1], key) < 0) {
            return count;
        }
        count--;
    }
    size_t at = count;
    for (; at > 0 && strcmp(keys[at - 1], key) > 0; at--) {
        keys[at] = keys[at - 1];
    }
    keys[at] = key;
    return count + 1;
}

/* Collects the first LOG_FIELDS_MAX string keys in sorted order. The keys are borrowed from the
 * table. */
static size_t collect_sorted_keys(lua_State *L, int index, const char **keys)
{
    size_t count = 0;
    lua_pushnil(L);
    while (lua_next(L, index) != 0) {
        lua_pop(L, 1);
        if (lua_type(L, -1) == LUA_TSTRING) {
            count = insert_sorted(lua_tostring(L, -1), keys, count);
        }
    }
    return count;
}

/* Pushes a unique log field name. Appends an underscore if key, ignoring trailing underscores,
 * collides with a built-in field. Thus "app" becomes "app_" and "app_" becomes "app__". Stack: [-0, +1]. */
static const char *push_field_name(lua_State *L, const char *key)
{
    static const char *const reserved[] = {"ts",  "level", "msg",  "node",
                                           "app", "hook",  "term", "index"};
    size_t size = strlen(key);
    while (size > 0 && key[size - 1] == '_') {
        size--;
    }
    for (size_t i = 0; i < sizeof reserved / sizeof *reserved; i++) {
        if (bytes_is(bytes_of(key, size), reserved[i])) {
            return lua_pushfstring(L, "%s_", key);
        }
    }
    return lua_pushfstring(L, "%s", key);
}

struct builtin_fields {
    struct log_field at[REPORT_FIELDS_MAX];
    size_t count;
};

/* Removes the built-in field named key if it equals the value on top of the stack. Returns true if
 * removed. Stack: [-0, +0]. */
static bool remove_duplicate_field(lua_State *L, const char *key, struct builtin_fields *builtin)
{
    for (size_t i = 0; i < builtin->count; i++) {
        struct log_field *field = &builtin->at[i];
        if (strcmp(field->key, key) != 0) {
            continue;
        }
        bool same =
            field->kind == LOG_FIELD_U64
                ? lua_isinteger(L, -1) && (uint64_t)lua_tointeger(L, -1) == field->u64
                : lua_type(L, -1) == LUA_TSTRING && bytes_is(field->text, lua_tostring(L, -1));
        if (same) {
            builtin->count--;
            memmove(field, field + 1, (builtin->count - i) * sizeof *field);
        }
        return same;
    }
    return false;
}

/* Converts the table at index to log fields sorted by key. The strings remain on the stack. */
static size_t push_fields(lua_State *L, int index, struct builtin_fields *builtin,
                          struct log_field *fields)
{
    const char *keys[LOG_FIELDS_MAX];
    /* Each field leaves its key, name, value and text on the stack. */
    enum { SLOTS_PER_FIELD = 4, TEMPORARY_SLOTS = 8 };
    luaL_checkstack(L, LOG_FIELDS_MAX * SLOTS_PER_FIELD + TEMPORARY_SLOTS, NULL);
    value_resolve_stand_in(L, index);
    size_t count = collect_sorted_keys(L, index, keys);
    int first = lua_gettop(L) + 1;
    /* Anchor all keys first, because the __tostring of a value may remove them from the table. */
    for (size_t i = 0; i < count; i++) {
        lua_pushstring(L, keys[i]);
    }
    for (size_t i = 0; i < count; i++) {
        const char *key = lua_tostring(L, first + (int)i);
        const char *name = push_field_name(L, key);
        lua_pushvalue(L, first + (int)i);
        lua_rawget(L, index);
        /* A field that repeats a built-in one replaces it, and therefore keeps its name. */
        const bool replaces_builtin = remove_duplicate_field(L, key, builtin);
        fields[i] = to_log_field(L, replaces_builtin ? key : name, lua_gettop(L));
    }
    return count;
}

/* log(level, message, fields?) */
static int core_log(lua_State *L)
{
    /* in the order of enum log_level */
    static const char *const levels[] = {"debug", "info", "warn", "error", NULL};
    struct app *app = thread_app(L);
    const struct log *log = app->host->options.log;
    int level = luaL_checkoption(L, 1, NULL, levels);
    struct log_field fields[LOG_FIELDS_MAX + REPORT_FIELDS_MAX];
    struct builtin_fields builtin;
    if (log == NULL || level < (int)log->level) {
        return 0;
    }
    size_t size, count = 0;
    const char *message = display_push_value(L, 2, &size);
    builtin.count = report_fields(app, app->host->current, builtin.at);
    if (lua_istable(L, 3)) {
        count = push_fields(L, 3, &builtin, fields);
    }
    memcpy(fields + count, builtin.at, builtin.count * sizeof *builtin.at);
    count += builtin.count;
    overuse_log_line(app, (enum log_level)level, bytes_of(message, size), fields, count);
    return 0;
}

/* ---- secrets and errors ---------------------------------------------------------------------- */

/* has_secrets() -> true if the app's configuration contains a resolved reference */
static int core_has_secrets(lua_State *L)
{
    lua_pushboolean(L, thread_app(L)->withheld_error != NULL);
    return 1;
}

/* add_secret(value, source): masks the value as "<source>" from now on */
static int core_add_secret(lua_State *L)
{
    size_t size;
    const char *value = luaL_checklstring(L, 1, &size);
    secrets_add(&thread_app(L)->secrets, bytes_of(value, size), luaL_checkstring(L, 2));
    return 0;
}

/* mask_secrets(text, values?) -> the text with a list of strings masked, by default the app's
 * secrets; see script/core/secrets.h */
static int core_mask_secrets(lua_State *L)
{
    size_t size;
    const char *text = luaL_checklstring(L, 1, &size);
    if (lua_istable(L, 2)) {
        display_push_masked_with(L, bytes_of(text, size), 2);
    } else {
        display_push_masked(L, bytes_of(text, size));
    }
    return 1;
}

/* contains_secret(text) -> true if the text has a whole secret of the app, or one of its lines */
static int core_contains_secret(lua_State *L)
{
    size_t size;
    const char *text = luaL_checklstring(L, 1, &size);
    lua_pushboolean(L, secrets_occur_in(thread_app(L)->secrets, bytes_of(text, size)));
    return 1;
}

/* measure_maskable(text) -> the size of the part of unfinished output that ends within no secret */
static int core_measure_maskable(lua_State *L)
{
    size_t size;
    const char *text = luaL_checklstring(L, 1, &size);
    size = secrets_measure_complete(thread_app(L)->secrets, bytes_of(text, size));
    lua_pushinteger(L, (lua_Integer)size);
    return 1;
}

/* user_files() -> the text of the app's source files by path, or nothing for a bundled script */
static int core_user_files(lua_State *L)
{
    return is_bundled_path(thread_app(L)->path) ? 0 : app_list_files(L);
}

/* mark_error_harmless(text, is_partial?): lets this text of an error be published although the app has
 * secrets */
static int core_mark_error_harmless(lua_State *L)
{
    app_mark_error_harmless(thread_app(L), luaL_checkstring(L, 1), lua_toboolean(L, 2));
    return 0;
}

/* public_error(where, err) -> the text that library code may store or publish for an error. See
 * report_withhold(). */
static int core_public_error(lua_State *L)
{
    const char *where = luaL_checkstring(L, 1);
    luaL_checkany(L, 2);
    lua_pushstring(L, report_withhold(thread_app(L), where, report_text(L, 2), NULL));
    return 1;
}

/* report_error(where, err, traceback?): reports a script's error as uncaught. For library code that
 * catches the errors of a callback in order to retry it. */
static int core_report_error(lua_State *L)
{
    struct app *app = thread_app(L);
    const char *where = luaL_checkstring(L, 1), *traceback = luaL_optstring(L, 3, NULL);
    luaL_checkany(L, 2);
    char text[FAILURE_TEXT_BYTES];
    const char *message = failure_describe(app->host->current, report_text(L, 2), text);
    uncaught_handle(app, app->host->current, where, message, traceback, app->errors + 1);
    return 0;
}

/* observe_failure(where, err, traceback?): lets a scenario check that the error of a callback, which the
 * library treats as an ordinary failure, is not a programming error */
static int core_observe_failure(lua_State *L)
{
    const char *where = luaL_checkstring(L, 1), *traceback = luaL_optstring(L, 3, "");
    /* report_text() can run the script's __tostring, which a real node should not do for a test. */
    if (thread_app(L)->host->options.simulated) {
        report_observe_failure(thread_app(L), where, report_text(L, 2), traceback);
    }
    return 0;
}

void api_log_add(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"log", core_log},
        {"report_error", core_report_error},
        {"observe_failure", core_observe_failure},
        {"add_secret", core_add_secret},
        {"mask_secrets", core_mask_secrets},
        {"contains_secret", core_contains_secret},
        {"measure_maskable", core_measure_maskable},
        {"has_secrets", core_has_secrets},
        {"user_files", core_user_files},
        {"mark_error_harmless", core_mark_error_harmless},
        {"public_error", core_public_error},
        {NULL, NULL},
    };
    luaL_setfuncs(L, functions, 0);
}
