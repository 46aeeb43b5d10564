#include "script/calls/console.h"

#include <lauxlib.h>
#include <lualib.h>
#include <string.h>

#include "base/min.h"
#include "lua/compile.h"
#include "lua/embed.h"
#include "script/core/app.h"
#include "script/core/manager_state.h"
#include "script/core/thread.h"
#include "script/sandbox/ordered.h"

struct app *console_find_app(const struct script_host *host, const char *topic)
{
    const size_t size = strlen(CONSOLE_PREFIX);
    bool is_enabled = host->manager != NULL && host->manager->app_console;
    return is_enabled && strncmp(topic, CONSOLE_PREFIX, size) == 0 ? app_find(host, topic + size)
                                                                   : NULL;
}

void console_push(lua_State *L)
{
    static const char chunk_name[] = "@moonkeeper/runtime/console.lua";
    static const luaL_Reg extras[] = {
        {"next", ordered_raw_next}, {"list_files", app_list_files}, {NULL, NULL}};
    /* A runaway loop must fail before it exhausts the app, but a full heap must remain
     * open to inspection. */
    enum { INSPECTION_BYTES = 2 << 20 };
    struct app *app = thread_app(L);
    size_t used_bytes = min_u64(app->memory.used_bytes, app->memory.limit_bytes);
    size_t room_bytes = min_u64(INSPECTION_BYTES, (app->memory.limit_bytes - used_bytes) / 2);
    app->console_limit_bytes = max_u64(app->memory.limit_bytes / 3 * 2, used_bytes + room_bytes);
    if (compile_chunk(L, embed_find(chunk_name + 1), chunk_name) != LUA_OK) {
        lua_error(L);
    }
    lua_pushcfunction(L, luaopen_debug);
    lua_call(L, 0, 1);
    luaL_setfuncs(L, extras, 0);
}
