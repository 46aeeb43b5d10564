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
    const bool is_enabled = host->manager != NULL && host->manager->app_console;
    if (!is_enabled || strncmp(topic, CONSOLE_PREFIX, size) != 0) {
        return NULL;
    }
    return app_find(host, topic + size);
}

/* Returns the size to which the console may grow the heap. A runaway loop must fail before it
 * exhausts the app, so that is two thirds of the app's limit. A fuller heap must remain open to
 * inspection, so the console then gets half of the free memory, up to INSPECTION_BYTES. */
static size_t compute_memory_limit(const struct memory *memory)
{
    enum { INSPECTION_BYTES = 2 << 20 };
    const size_t used_bytes = min_u64(memory->used_bytes, memory->limit_bytes);
    const size_t room_bytes = min_u64(INSPECTION_BYTES, (memory->limit_bytes - used_bytes) / 2);
    return max_u64(memory->limit_bytes / 3 * 2, used_bytes + room_bytes);
}

void console_push(lua_State *L)
{
    static const char chunk_name[] = "@moonkeeper/runtime/console.lua";
    static const luaL_Reg extras[] = {
        {"next", ordered_raw_next}, {"list_files", app_list_files}, {NULL, NULL}};
    struct app *app = thread_app(L);
    app->console_limit_bytes = compute_memory_limit(&app->memory);
    const char *path = chunk_name + strlen("@");
    if (compile_chunk(L, embed_find(path), chunk_name) != LUA_OK) {
        lua_error(L);
    }
    lua_pushcfunction(L, luaopen_debug);
    lua_call(L, 0, 1);
    luaL_setfuncs(L, extras, 0);
}
