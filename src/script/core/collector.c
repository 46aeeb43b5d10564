#include "script/core/collector.h"

#include "script/core/host.h"
#include "script/core/thread.h"

enum {
    SMALL_HEAP_BYTES = 4 << 20,
    /* Lua frees old objects only when the heap has doubled, which may never happen. A full collection
     * is therefore forced after this much allocation. The first one also begins the generational
     * mode, so an app that allocates little does not pay for the switch. */
    FULL_COLLECTION_BYTES = 16 << 20,
    DEFAULT_PAUSE_PERCENT = 200,
    SHORT_PAUSE_PERCENT = 125,
};

static void set_incremental(struct app *app, int pause_percent)
{
    lua_gc(app->main, LUA_GCINC, pause_percent, 0, 0);
    app->collector.is_generational = false;
}

static void collect_generations(struct app *app)
{
    if (app->collector.is_generational) {
        lua_gc(app->main, LUA_GCCOLLECT);
    } else {
        lua_gc(app->main, LUA_GCGEN, 0, 0); /* includes a full collection */
    }
    app->collector.is_generational = true;
    app->collector.collected_at_bytes = app->memory.allocated_bytes;
}

bool collector_step(lua_State *L)
{
    if (!thread_app(L)->collector.is_generational) {
        return lua_gc(L, LUA_GCSTEP, 0) != 0;
    }
    /* A generational step never reports the end of a cycle, for which a script may be waiting. */
    lua_gc(L, LUA_GCCOLLECT);
    return true;
}

void collector_update(struct app *app)
{
    const struct memory *memory = &app->memory;
    if (!lua_gc(app->main, LUA_GCISRUNNING)) { /* after a memory error in sandbox/concat.c */
        lua_gc(app->main, LUA_GCRESTART);
    }
    const uint64_t allocated_bytes = memory->allocated_bytes - app->collector.collected_at_bytes;
    if (memory->used_bytes > memory->limit_bytes / 3) {
        /* By default Lua waits for the heap to double, which would trigger an emergency full
         * collection and stall all scripts. */
        set_incremental(app, SHORT_PAUSE_PERCENT);
    } else if (memory->used_bytes <= SMALL_HEAP_BYTES && allocated_bytes >= FULL_COLLECTION_BYTES) {
        collect_generations(app);
    } else if (memory->used_bytes > SMALL_HEAP_BYTES || !app->collector.is_generational) {
        set_incremental(app, DEFAULT_PAUSE_PERCENT);
    }
}
