/* Module searchers for require. The order is: built-in modules, the bundled script's private
 * modules, and Lua source files on package.path. C modules cannot be loaded.
 *
 * A substitute is the version of a third-party module that moonkeeper.runtime.compat provides. It
 * is used if the app lacks the module, and may also replace the app's own version. */
#include <lauxlib.h>
#include <lualib.h>
#include <string.h>

#include "lua/compile.h"
#include "lua/embed.h"
#include "machine/machine.h"
#include "script/core/bundled.h"
#include "script/core/host.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/sandbox/openresty.h"
#include "script/sandbox/sandbox.h"

void modules_require(lua_State *L, const char *name)
{
    lua_getfield(L, LUA_REGISTRYINDEX, REQUIRE_KEY);
    lua_pushstring(L, name);
    lua_call(L, 1, 1);
}

static int search_embedded(lua_State *L)
{
    const char *module = luaL_checkstring(L, 1);
    static const char *const patterns[] = {"%s.lua", "%s/init.lua"};
    const char *path = luaL_gsub(L, module, ".", "/");
    for (size_t i = 0; i < sizeof patterns / sizeof patterns[0]; i++) {
        const char *name = lua_pushfstring(L, patterns[i], path);
        struct bytes source = embed_find(name);
        if (source.data != NULL) {
            lua_pushfstring(L, "@%s", name);
            if (compile_chunk(L, source, lua_tostring(L, -1)) != LUA_OK) {
                return lua_error(L);
            }
            lua_pushstring(L, name);
            return 2;
        }
    }
    /* require joins the messages of all searchers, and the end of a long error may be cut off. The
     * hint about C modules is therefore given here, before the list of files from search_path(). */
    lua_pushfstring(L,
                    "no built-in module '%s'\n\t"
                    "C modules cannot be loaded; use a library in pure Lua, or run a program with "
                    "mk.exec.run",
                    module);
    return 1;
}

/* Searches the private modules of the current bundled script. */
static int search_bundled(lua_State *L)
{
    const char *module = luaL_checkstring(L, 1);
    const char *script = thread_app(L)->path;
    if (!is_bundled_path(script)) {
        lua_pushnil(L);
        return 1;
    }
    const char *name = lua_pushfstring(L, "%s.lua", luaL_gsub(L, module, ".", "/"));
    const struct embedded_file *file = NULL;
    while ((file = bundled_next_module(script, file)) != NULL) {
        if (strcmp(file->name, name) == 0) {
            if (bundled_load_module(L, file) != LUA_OK) {
                return lua_error(L);
            }
            lua_pushstring(L, name);
            return 2;
        }
    }
    lua_pushfstring(L, "no module '%s' in %s", module, script);
    return 1;
}

/* Pushes the loader of a substitute for the module in argument 1 and returns true, or pushes nil.
 * `source` is the stack index of the app's own version of the module, or 0. Stack: [-0, +1]. */
static bool push_substitute(lua_State *L, int source)
{
    modules_require(L, "moonkeeper.runtime.compat");
    lua_getfield(L, -1, "find");
    lua_replace(L, -2);
    lua_pushvalue(L, 1);
    if (source != 0) {
        lua_pushvalue(L, source);
    }
    lua_call(L, source != 0 ? 2 : 1, 1);
    return lua_isfunction(L, -1);
}

/* Pushes the loader of the module in argument 1 and the file name, and returns true. Returns false
 * if the file cannot be read, and describes the first timeout in `timeout`.
 * Stack: [-0, +0] on failure. On success, temporary values remain below the two results.
 * Raises: syntax error. */
static bool push_file_loader(lua_State *L, const char *file, struct errmsg *timeout)
{
    struct bytes text;
    struct errmsg errmsg;
    const enum err e = sources_read(&thread_app(L)->sources, file, &text, &errmsg);
    if (e == ERR_TIMEOUT && timeout->text[0] == 0) {
        *timeout = errmsg;
    }
    if (e != ERR_OK) {
        return false;
    }
    /* The text is borrowed until the file is read again. The Lua code that looks for a substitute
     * could do that, so the text is copied first. */
    text = bytes_of(lua_pushlstring(L, (const char *)text.data, text.size), text.size);
    if (!push_substitute(L, lua_gettop(L)) && modules_compile(L, file, text) != LUA_OK) {
        luaL_error(L, "error loading module '%s' from file '%s':\n\t%s", lua_tostring(L, 1), file,
                   lua_tostring(L, -1));
    }
    lua_pushstring(L, file);
    return true;
}

/* Like push_file_loader(), for a relative path that the script may have meant to start at its own
 * directory. The working directory differs between commands, and a deployed app has none. */
static bool push_relative_loader(lua_State *L, const char *file, struct errmsg *timeout)
{
    const char *script = thread_app(L)->path, *slash = strrchr(script, '/');
    if (file[0] == '/' || slash == NULL) {
        return false;
    }
    lua_pushlstring(L, script, (size_t)(slash - script) + 1); /* includes the slash */
    lua_pushstring(L, strncmp(file, "./", 2) == 0 ? file + 2 : file);
    lua_concat(L, 2);
    if (push_file_loader(L, lua_tostring(L, -1), timeout)) {
        return true;
    }
    lua_pop(L, 1);
    return false;
}

/* Searches package.path in the app's sources, which need not be in the file system. */
static int search_path(lua_State *L)
{
    const char *stem = luaL_gsub(L, luaL_checkstring(L, 1), ".", "/");
    lua_getglobal(L, "package");
    if (lua_getfield(L, -1, "path") != LUA_TSTRING) {
        return luaL_error(L, "package.path must be a string");
    }
    const char *files = luaL_gsub(L, lua_tostring(L, -1), "?", stem);
    /* The search continues after a timeout, because a saved copy of the app may have a later path. */
    struct errmsg timeout = {""};
    for (const char *at = files; *at != 0;) {
        size_t size = strcspn(at, ";");
        const char *file = lua_pushlstring(L, at, size);
        if (push_file_loader(L, file, &timeout) || push_relative_loader(L, file, &timeout)) {
            return 2;
        }
        lua_pop(L, 1);
        at += size;
        if (*at == ';') {
            at++;
        }
    }
    if (push_substitute(L, 0)) {
        return 1;
    }
    if (timeout.text[0] != 0) {
        return luaL_error(L, "error loading module '%s': %s", lua_tostring(L, 1), timeout.text);
    }
    lua_pushfstring(L, "no file '%s'", luaL_gsub(L, files, ";", "'\n\tno file '"));
    return 1;
}

/* Pushes the script's directory. For a bundled script, pushes nil and returns false. */
static bool push_script_dir(lua_State *L, const char *script)
{
    const char *slash = strrchr(script, '/');
    if (is_bundled_path(script)) {
        lua_pushnil(L);
        return false;
    }
    if (slash == NULL) {
        lua_pushliteral(L, ".");
    } else if (slash == script) {
        lua_pushliteral(L, "/");
    } else {
        lua_pushlstring(L, script, (size_t)(slash - script));
    }
    return true;
}

/* Pushes SOURCES_PATH for the script's directory, or "" for a bundled script. */
static void push_default_path(lua_State *L, const char *script)
{
    if (!push_script_dir(L, script)) {
        lua_pop(L, 1);
        lua_pushliteral(L, "");
        return;
    }
    luaL_gsub(L, SOURCES_PATH("DIR"), "DIR", lua_tostring(L, -1));
    lua_remove(L, -2);
}

/* package.searchers = { preload, embedded, bundled, path } */
static void set_searchers(lua_State *L)
{
    lua_getfield(L, -1, "searchers");
    lua_createtable(L, 4, 0);
    lua_rawgeti(L, -2, 1);
    lua_rawseti(L, -2, 1);
    lua_pushcfunction(L, search_embedded);
    lua_rawseti(L, -2, 2);
    lua_pushcfunction(L, search_bundled);
    lua_rawseti(L, -2, 3);
    lua_pushcfunction(L, search_path);
    lua_rawseti(L, -2, 4);
    /* require looks up this field in its upvalue, which is the package table itself. */
    lua_setfield(L, -3, "searchers");
    lua_pop(L, 1);
}

int modules_compile(lua_State *L, const char *path, struct bytes text)
{
    int status = sources_compile(L, path, text);
    if (status == LUA_OK) {
        openresty_provide(L, text);
    }
    return status;
}

void modules_open(lua_State *L, const struct script_app *app)
{
    luaL_requiref(L, LUA_LOADLIBNAME, luaopen_package, 1);
    lua_getglobal(L, "require");
    lua_setfield(L, LUA_REGISTRYINDEX, REQUIRE_KEY);
    lua_pushnil(L);
    lua_setfield(L, -2, "loadlib");
    if (app->lua_path != NULL) {
        lua_pushstring(L, app->lua_path);
    } else {
        push_default_path(L, app->path);
    }
    if (app->lua_path_extra != NULL) {
        const char *path = lua_tostring(L, -1);
        lua_pushfstring(L, "%s%s%s", path, *path != 0 ? ";" : "", app->lua_path_extra);
        lua_remove(L, -2);
    }
    lua_setfield(L, -2, "path");
    lua_pushliteral(L, "");
    lua_setfield(L, -2, "cpath");
    set_searchers(L);
    lua_pop(L, 1);
}

/* read_relative_file(path) -> contents | nil, err. Relative paths are resolved against the script's
 * directory. Blocks the script thread, like require. */
static int read_relative_file(lua_State *L)
{
    const char *path = luaL_checkstring(L, 1);
    if (path[0] != '/') {
        if (!push_script_dir(L, thread_app(L)->path)) {
            return report_fail(L, ERR_NOT_FOUND, "bundled scripts cannot use relative paths");
        }
        path = lua_pushfstring(L, "%s/%s", lua_tostring(L, -1),
                               strncmp(path, "./", 2) == 0 ? path + 2 : path);
    }
    struct bytes text = {0};
    struct errmsg errmsg = {""};
    enum err e = sources_read(&thread_app(L)->sources, path, &text, &errmsg);
    if (e == ERR_OK && text.size > MACHINE_SOURCE_BYTES_MAX) {
        e = err_format(&errmsg, ERR_TOO_LARGE, "%s: exceeds the maximum state machine source size",
                       path);
    }
    if (e != ERR_OK) {
        return report_fail(L, e, errmsg.text);
    }
    line_counts_add_file(thread_app(L), path);
    lua_pushlstring(L, (const char *)text.data, text.size);
    return 1;
}

/* embedded_file(path) -> contents of a file of the Lua library */
static int embedded_file(lua_State *L)
{
    const struct bytes text = embed_find(luaL_checkstring(L, 1));
    luaL_argcheck(L, text.size > 0, 1, "no such file");
    lua_pushlstring(L, (const char *)text.data, text.size);
    return 1;
}

void modules_add_bindings(lua_State *L)
{
    lua_pushcfunction(L, embedded_file);
    lua_setfield(L, -2, "embedded_file");
    lua_pushcfunction(L, read_relative_file);
    lua_setfield(L, -2, "read_relative_file");
}
