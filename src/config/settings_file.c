#include "config/settings_file.h"

#include <errno.h>
#include <lauxlib.h>
#include <limits.h>
#include <lualib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "base/assert.h"
#include "config/schema.h"
#include "lua/embed.h"
#include "lua/user_source.h"
#include "lua/value.h"
#include "os/process/bounded_call.h"
#include "script/core/bundled.h"
#include "script/core/memory.h"
#include "script/sandbox/ordered.h"
#include "wire/map.h"
#include "wire/view.h"
#include "wire/writer.h"

enum { MEMORY_BYTES_MAX = 32 << 20, VALUES_BYTES_MAX = 1 << 20, CPU_TIME_S = 3 };

#define SANDBOX      "moonkeeper/runtime/settings_file.lua"
#define APP_COMMANDS "moonkeeper lint SCRIPT, dev SCRIPT or apps deploy NAME SCRIPT"

/* ---- the child process ---------------------------------------------------------------------- */

/* Takes a path. Returns true if it exists and is not a regular file. [-1, +1, e] */
static int is_special_file(lua_State *L)
{
    struct stat status;
    lua_pushboolean(L, stat(luaL_checkstring(L, 1), &status) == 0 && !S_ISREG(status.st_mode));
    return 1;
}

/* Takes the text of a file, its chunk name and its environment. Returns its main function, or raises
 * the syntax error. [-3, +1, e] */
static int compile_file(lua_State *L)
{
    size_t size;
    const char *text = luaL_checklstring(L, 1, &size);
    if (user_source_load_settings(L, bytes_of(text, size), luaL_checkstring(L, 2)) != LUA_OK) {
        return lua_error(L);
    }
    lua_pushvalue(L, 3);
    lua_setupvalue(L, -2, 1);
    return 1;
}

/* Takes the path and a list for the paths that are read. Returns the encoded settings, and whether
 * they are empty. [-2, +2, e] */
static int evaluate_protected(lua_State *L)
{
    luaL_openlibs(L);
    value_open(L);
    /* Otherwise, a list built with pairs would differ in each deployment. */
    ordered_open(L, (struct ordered_options){0});
    const struct bytes sandbox = embed_find(SANDBOX);
    if (luaL_loadbuffer(L, (const char *)sandbox.data, sandbox.size, "=" SANDBOX) != LUA_OK) {
        return lua_error(L);
    }
    /* The chunk takes these three values, and returns the function that evaluates a file. */
    lua_pushcfunction(L, is_special_file);
    lua_pushcfunction(L, compile_file);
    user_source_push_strict_globals(L);
    lua_call(L, 3, 1);
    lua_insert(L, 1);  /* function, path, paths */
    lua_call(L, 2, 2); /* settings, is_empty */
    struct errmsg errmsg = {""};
    struct buffer *values = value_buffer_push(L);
    if (value_encode(L, 1, VALUES_BYTES_MAX, values, &errmsg) != ERR_OK) {
        return luaL_error(L, "the returned value: %s", errmsg.text);
    }
    lua_pushlstring(L, (const char *)values->data, values->size);
    lua_pushvalue(L, 2);
    return 2;
}

/* Writes {values, is_empty, paths} or {error, paths}. The Lua state is not closed, because the
 * process exits afterward. */
static void evaluate(const void *path, struct buffer *out)
{
    struct memory memory;
    memory_init(&memory, MEMORY_BYTES_MAX);
    lua_State *L = lua_newstate(memory_resize, &memory);
    ASSERT(L != NULL);
    /* The list is created outside the protected call, so that it survives an error. */
    lua_newtable(L);
    const int paths = lua_gettop(L);
    lua_pushcfunction(L, evaluate_protected);
    lua_pushstring(L, path);
    lua_pushvalue(L, paths);
    struct open_map map = map_begin(out);
    if (lua_pcall(L, 2, 2, 0) == LUA_OK) {
        write_text(out, "values");
        buffer_add(out, lua_tostring(L, -2), lua_rawlen(L, -2));
        write_bool_field(out, "is_empty", lua_toboolean(L, -1));
    } else if (lua_type(L, -1) == LUA_TSTRING) {
        write_text_field(out, "error", lua_tostring(L, -1));
    } else {
        write_text_field(out, "error", "the file raised a non-string error");
    }
    write_text(out, "paths");
    write_array(out, (uint32_t)lua_rawlen(L, paths));
    for (lua_Integer i = 1; lua_rawgeti(L, paths, i) == LUA_TSTRING; i++) {
        write_text(out, lua_tostring(L, -1));
        lua_pop(L, 1);
    }
    map_end(map);
}

/* ---- the caller ----------------------------------------------------------------------------- */

static bool has_key(struct bytes map, const char *key)
{
    return !view_is_nil(view_get(map, key));
}

/* Returns true if a value looks like an element of a node's setting `apps`. */
static bool names_lua_script(struct bytes app)
{
    char script[PATH_MAX];
    view_text(app, "script", script, sizeof script);
    const char *extension = strrchr(script, '.');
    return is_bundled_path(script) || (extension != NULL && strcmp(extension, ".lua") == 0);
}

/* Recognizes the configuration of a node. An app may have a setting such as data_dir, members or
 * apps too, so the presence of a single key does not decide. */
static bool configures_node(struct bytes values)
{
    bool has_peers = has_key(values, "peer") || has_key(values, "members");
    bool has_apps = names_lua_script(view_at(view_get(values, "apps"), 0));
    return has_apps || (has_peers && has_key(values, "data_dir"));
}

enum err settings_file_load(const char *path, struct settings_file *out, struct errmsg *errmsg)
{
    *out = (struct settings_file){0};
    if (access(path, R_OK) != 0) {
        return err_format(errmsg, err_from_errno(errno), "cannot read the configuration %s: %s",
                          path, strerror(errno));
    }
    struct errmsg reason = {""};
    enum err e = bounded_call(evaluate, path, CPU_TIME_S, &out->memory, &reason);
    if (e != ERR_OK) {
        /* A file that exceeds its CPU time is invalid, and a retry would not help. */
        return err_format(errmsg, e == ERR_TIMEOUT ? ERR_INVALID : e, "%s: %s", path, reason.text);
    }
    const struct bytes reply = buffer_bytes(&out->memory);
    out->paths = view_get(reply, "paths");
    if (!has_key(reply, "values")) {
        view_text(reply, "error", reason.text, sizeof reason.text);
        /* Most Lua errors already start with the name of the file. */
        if (strncmp(reason.text, path, strlen(path)) == 0) {
            return err_format(errmsg, ERR_INVALID, "%s", reason.text);
        }
        return err_format(errmsg, ERR_INVALID, "%s: %s", path, reason.text);
    }
    out->values = view_get(reply, "values");
    out->is_empty = view_bool(reply, "is_empty");
    out->configures_node = configures_node(out->values);
    return ERR_OK;
}

void settings_file_close(struct settings_file *file)
{
    buffer_close(&file->memory);
    *file = (struct settings_file){0};
}

enum err settings_file_check_kind(const char *path, const struct settings_file *file,
                                  struct errmsg *errmsg)
{
    if (!file->configures_node) {
        return ERR_OK;
    }
    return err_format(errmsg, ERR_INVALID,
                      "%s configures a node, not an app; pass it with --config to moonkeeper "
                      "start, dev or lint",
                      path);
}

enum err settings_file_check_is_script(const char *path, struct errmsg *errmsg)
{
    struct stat status;
    if (stat(path, &status) != 0 || !S_ISREG(status.st_mode)) {
        return ERR_OK; /* A pipe can be read only once, and the caller needs its contents. */
    }
    struct settings_file file;
    /* A script normally fails to load as settings, or returns nothing, so errors are ignored. */
    bool is_data = settings_file_load(path, &file, NULL) == ERR_OK && !file.is_empty;
    enum err e = settings_file_check_kind(path, &file, errmsg);
    if (e == ERR_OK && is_data) {
        e = err_format(errmsg, ERR_INVALID,
                       "%s contains settings, not a script; pass it with --config to " APP_COMMANDS,
                       path);
    }
    settings_file_close(&file);
    return e;
}

static bool has_node_setting(struct bytes values)
{
    for (const struct setting *s = config_schema; s->key != NULL; s++) {
        if (has_key(values, s->key)) {
            return true;
        }
    }
    return false;
}

const char *settings_file_suggest_commands(const char *path)
{
    struct settings_file file;
    bool is_for_app = settings_file_load(path, &file, NULL) == ERR_OK && !file.is_empty &&
                      !has_node_setting(file.values);
    settings_file_close(&file);
    if (!is_for_app) {
        return NULL;
    }
    return "If these are the settings of an app, pass them with --config to " APP_COMMANDS;
}
