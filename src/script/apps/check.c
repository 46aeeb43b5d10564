/* Script syntax check, run before startup, and default app names. */
#include <ctype.h>
#include <lauxlib.h>
#include <stdio.h>
#include <string.h>

#include "script/core/bundled.h"
#include "script/core/sources.h"
#include "script/script.h"

/* Converts the status of lua_load(). After a failure, the message is on top of the stack. */
static enum err check_status(lua_State *L, int status, struct errmsg *errmsg)
{
    if (status == LUA_OK) {
        return ERR_OK;
    }
    return err_format(errmsg, ERR_INVALID, "%s", lua_tostring(L, -1));
}

static enum err compile_file(lua_State *L, const char *path, struct errmsg *errmsg)
{
    struct buffer text = {};
    enum err e = ERR_IO;
    if (sources_read_file(path, &text, errmsg) == ERR_OK) {
        e = check_status(L, sources_compile(L, path, buffer_bytes(&text)), errmsg);
    }
    buffer_close(&text);
    return e;
}

/* Compiles a script, including the modules of a bundled script. */
static enum err compile_script(lua_State *L, const char *path, struct errmsg *errmsg)
{
    if (!is_bundled_path(path)) {
        return compile_file(L, path, errmsg);
    }
    struct bytes text;
    const enum err err = bundled_find(path, &text, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    lua_pushfstring(L, "@%s", path);
    int status = luaL_loadbufferx(L, (const char *)text.data, text.size, lua_tostring(L, -1), "t");
    const struct embedded_file *module = bundled_next_module(path, NULL);
    while (status == LUA_OK && module != NULL) {
        lua_settop(L, 0);
        status = bundled_load_module(L, module);
        module = bundled_next_module(path, module);
    }
    return check_status(L, status, errmsg);
}

enum err script_check(const char *path, struct errmsg *errmsg)
{
    lua_State *L = luaL_newstate();
    if (L == NULL) {
        return err_format(errmsg, ERR_IO, "out of memory");
    }
    const enum err e = compile_script(L, path, errmsg);
    lua_close(L);
    return e;
}

void script_default_name(const char *path, char out[SCRIPT_NAME_MAX])
{
    const char *slash = strrchr(path, '/');
    const char *base = slash != NULL ? slash + 1 : path;
    if (is_bundled_path(base)) {
        base = strchr(base, ':') + 1;
    }
    snprintf(out, SCRIPT_NAME_MAX, "%s", base);
    char *dot = strrchr(out, '.');
    if (dot != NULL && dot != out) {
        *dot = 0;
    }
    for (char *c = out; *c != 0; c++) {
        if (!isalnum((unsigned char)*c) && strchr("_-.", *c) == NULL) {
            *c = '_';
        }
    }
}
