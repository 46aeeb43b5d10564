/* Script syntax check, run before startup, and default app names. */
#include <ctype.h>
#include <lauxlib.h>
#include <stdio.h>
#include <string.h>

#include "script/core/bundled.h"
#include "script/script.h"

/* Compiles a script, including the modules of a bundled script. */
static int compile_script(lua_State *L, const char *path, enum err *err, struct errmsg *errmsg)
{
    if (!is_bundled_path(path)) {
        return luaL_loadfilex(L, path, "t");
    }
    struct bytes text;
    *err = bundled_find(path, &text, errmsg);
    if (*err != ERR_OK) {
        return LUA_OK;
    }
    lua_pushfstring(L, "@%s", path);
    int status = luaL_loadbufferx(L, (const char *)text.data, text.size, lua_tostring(L, -1), "t");
    const struct embedded_file *module = NULL;
    while (status == LUA_OK && (module = bundled_next_module(path, module)) != NULL) {
        lua_settop(L, 0);
        status = bundled_load_module(L, module);
    }
    return status;
}

enum err script_check(const char *path, struct errmsg *errmsg)
{
    lua_State *L = luaL_newstate();
    if (L == NULL) {
        return err_format(errmsg, ERR_IO, "out of memory");
    }
    enum err e = ERR_OK;
    int status = compile_script(L, path, &e, errmsg);
    if (status != LUA_OK) {
        e = err_format(errmsg, status == LUA_ERRFILE ? ERR_IO : ERR_INVALID, "%s",
                       lua_tostring(L, -1));
    }
    lua_close(L);
    return e;
}

void script_default_name(const char *path, char out[SCRIPT_NAME_MAX])
{
    const char *slash = strrchr(path, '/');
    const char *base = slash != NULL ? slash + 1 : path;
    base = is_bundled_path(base) ? strchr(base, ':') + 1 : base;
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
