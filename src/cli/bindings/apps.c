/* Creating, reading and checking the files of an app. */
#include <errno.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "cli/bindings/bindings.h"
#include "cli/dev/check_apps.h"
#include "config/settings_file.h"
#include "lua/embed.h"
#include "lua/value.h"
#include "machine/machine.h"
#include "os/lua_files.h"
#include "scenario/report_page.h"

extern const struct embedded_file *const project_files; /* See CMakeLists.txt. */

/* project_files() -> the sources of `apps new`, as a map from their paths in lua/ to their texts */
static int core_project_files(lua_State *L)
{
    lua_newtable(L);
    for (const struct embedded_file *file = project_files; file->name != NULL; file++) {
        lua_pushlstring(L, (const char *)file->data, file->size);
        lua_setfield(L, -2, file->name);
    }
    return 1;
}

/* make_directory(path) -> true | nil, reason, whether the path already exists */
static int core_make_directory(lua_State *L)
{
    if (mkdir(luaL_checkstring(L, 1), 0777) == 0) {
        lua_pushboolean(L, true);
        return 1;
    }
    const int error = errno;
    lua_pushnil(L);
    lua_pushstring(L, strerror(error));
    lua_pushboolean(L, error == EEXIST);
    return 3;
}

/* list_lua_files(path, is_for_tests?) -> relative paths | nil if path is not a directory. Exits on
 * failure. */
static int core_list_lua_files(lua_State *L)
{
    struct errmsg errmsg = {""};
    const char *path = luaL_checkstring(L, 1);
    const bool is_for_tests = lua_toboolean(L, 2) != 0;
    struct buffer *paths = value_buffer_push(L);
    enum err e = lua_files_list(path, is_for_tests, paths, &errmsg);
    /* If the path is not a directory, the buffer stays empty, which decodes as nil. */
    bindings_check(L, e == ERR_NOT_FOUND ? ERR_OK : e, &errmsg);
    bindings_push_decoded(L, buffer_bytes(paths));
    return 1;
}

/* real_path(path) -> the absolute path without symbolic links | nil if it does not exist */
static int core_real_path(lua_State *L)
{
    char resolved[PATH_MAX];
    lua_pushstring(L, realpath(luaL_checkstring(L, 1), resolved));
    return 1;
}

/* read_config(path, may_configure_node?) -> the table that a settings file returns. Exits on
 * failure. */
static int core_read_config(lua_State *L)
{
    struct errmsg errmsg = {""};
    const char *path = luaL_checkstring(L, 1);
    bool may_configure_node = lua_toboolean(L, 2);
    struct buffer *values = value_buffer_push(L);
    struct settings_file file;
    enum err e = settings_file_load(path, &file, &errmsg);
    if (e == ERR_OK && !may_configure_node) {
        e = settings_file_check_kind(path, &file, &errmsg);
    }
    /* The calls that follow can raise a Lua error, so the values move to a garbage-collected buffer
     * and the file is closed first. */
    buffer_add_bytes(values, file.values);
    settings_file_close(&file);
    bindings_check(L, e, &errmsg);
    bindings_push_decoded(L, buffer_bytes(values));
    return 1;
}

/* require_script(path): exits if the file contains settings. */
static int core_require_script(lua_State *L)
{
    struct errmsg errmsg = {""};
    bindings_check(L, settings_file_check_is_script(luaL_checkstring(L, 1), &errmsg), &errmsg);
    return 0;
}

/* lint_app(name, path, files, config?, environment?) -> error message | nil, cause. The cause is
 * a table with the flags of struct script_check_result that explain the error. Without a config, checks the files but does not run the main chunk. */
static int core_lint_app(lua_State *L)
{
    lua_settop(L, 5);
    bool has_config = !lua_isnoneornil(L, 4);
    /* Without a config, an empty source takes the place of the main chunk. */
    struct script_app app = {.name = luaL_checkstring(L, 1),
                             .kind = SCRIPT_APP_DEPLOYED,
                             .path = luaL_checkstring(L, 2),
                             .source = has_config ? NULL : "",
                             .lint = true,
                             .lint_strictly = true};
    app.files = buffer_bytes(bindings_encode(L, 3));
    app.config = has_config ? buffer_bytes(bindings_encode(L, 4)) : (struct bytes){0};
    struct script_check_result checked;
    enum err e = check_app(&app, buffer_bytes(bindings_encode(L, 5)), &checked);
    lua_pushstring(L, e != ERR_OK ? buffer_text(&checked.error) : NULL);
    lua_createtable(L, 0, 3);
    lua_pushboolean(L, checked.config_invalid);
    lua_setfield(L, -2, "violates_schema");
    lua_pushboolean(L, checked.config_rejected);
    lua_setfield(L, -2, "has_rejected_settings");
    lua_pushstring(L, checked.missing_module[0] != 0 ? checked.missing_module : NULL);
    lua_setfield(L, -2, "missing_module");
    script_check_result_close(&checked);
    return 2;
}

/* lint_machine(source) -> error message | nil, name, version, hash */
static int core_lint_machine(lua_State *L)
{
    size_t size;
    const char *source = luaL_checklstring(L, 1, &size);
    struct machine_info info;
    struct errmsg errmsg = {""};
    enum err e = machines_lint(bytes_of(source, size), &info, &errmsg);
    if (e != ERR_OK) {
        lua_pushstring(L, errmsg.text);
        return 1;
    }
    lua_pushnil(L);
    lua_pushstring(L, info.name);
    lua_pushinteger(L, (lua_Integer)info.version);
    char hash[17];
    snprintf(hash, sizeof hash, "%016llx", (unsigned long long)info.hash);
    lua_pushstring(L, hash);
    return 4;
}

/* machine_has_command(source, name) -> boolean */
static int core_machine_has_command(lua_State *L)
{
    size_t size;
    const char *source = luaL_checklstring(L, 1, &size);
    lua_pushboolean(L, machines_source_has_command(bytes_of(source, size), luaL_checkstring(L, 2)));
    return 1;
}

/* write_timeline(path, data): writes the page of `apps trace --report`. Exits on failure. */
static int core_write_timeline(lua_State *L)
{
    struct errmsg errmsg = {""};
    const char *path = luaL_checkstring(L, 1);
    struct bytes data = buffer_bytes(bindings_encode(L, 2));
    bindings_check(L, report_page_write_data(data, path, &errmsg), &errmsg);
    return 0;
}

const luaL_Reg bindings_app_functions[] = {
    {"lint_app", core_lint_app},
    {"lint_machine", core_lint_machine},
    {"list_lua_files", core_list_lua_files},
    {"machine_has_command", core_machine_has_command},
    {"make_directory", core_make_directory},
    {"project_files", core_project_files},
    {"read_config", core_read_config},
    {"real_path", core_real_path},
    {"require_script", core_require_script},
    {"write_timeline", core_write_timeline},
    {NULL, NULL},
};
