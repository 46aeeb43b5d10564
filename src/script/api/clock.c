/* moonkeeper.core: monotonic time, wall-clock time and cluster time. */
#include <lauxlib.h>

#include "base/min.h"
#include "script/api/api.h"
#include "script/core/thread.h"
#include "script/debug/task_info.h"

/* now_ms() -> monotonic time */
static int core_now_ms(lua_State *L)
{
    lua_pushinteger(L, (lua_Integer)(host_now_us(thread_app(L)->host) / 1000));
    return 1;
}

/* clock_error_ms(wall_ms) -> its lead over the majority's time, or 0 if within a minute */
static int core_clock_error_ms(lua_State *L)
{
    struct script_host *host = thread_app(L)->host;
    lua_Integer wall_ms = luaL_checkinteger(L, 1);
    /* The range leaves room for the subtractions that follow. */
    luaL_argcheck(L, wall_ms > INT64_MIN / 2 && wall_ms < INT64_MAX / 2, 1, "time is out of range");
    /* Clocks are compared by their origin, which is their reading at monotonic time 0. */
    int64_t origin_ms = wall_ms - (int64_t)(host_now_us(host) / 1000);
    lua_pushinteger(L, majority_clock_error_ms(&host->view.majority_clock, origin_ms));
    return 1;
}

/* clock_dispute() -> the monotonic times in ms from and until which this leader delays scheduled work */
static int core_clock_dispute(lua_State *L)
{
    const struct clock_dispute *dispute = &thread_app(L)->host->view.clock_dispute;
    lua_pushinteger(L, (lua_Integer)(dispute->from_us / 1000));
    lua_pushinteger(L, (lua_Integer)(dispute->until_us / 1000));
    return 2;
}

/* wall_ms() -> Unix time */
static int core_wall_ms(lua_State *L)
{
    lua_pushinteger(L, task_info_read_wall_ms(L));
    return 1;
}

/* median_wall_ms() -> Unix time according to the median of the voters' clocks */
static int core_median_wall_ms(lua_State *L)
{
    struct script_host *host = thread_app(L)->host;
    if (!host->view.majority_clock.has_median) {
        return core_wall_ms(L);
    }
    /* median_ms is the reading of the median clock at monotonic time 0. */
    lua_pushinteger(L, host->view.majority_clock.median_ms + (int64_t)(host_now_us(host) / 1000));
    return 1;
}

/* cluster_time_ms() -> this node's estimate of cluster time */
static int core_cluster_time_ms(lua_State *L)
{
    struct script_host *host = thread_app(L)->host;
    struct script_view view;
    inbox_view(&host->inbox, &view);
    /* The last sample is extrapolated only while the lease lasts. */
    uint64_t to_us = min_u64(host_now_us(host), view.lease_until_us);
    uint64_t since_us = to_us > view.cluster_time_at_us ? to_us - view.cluster_time_at_us : 0;
    lua_pushinteger(L, (lua_Integer)((view.cluster_time_us + since_us) / 1000));
    return 1;
}

void api_clock_add(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"now_ms", core_now_ms},
        {"clock_error_ms", core_clock_error_ms},
        {"clock_dispute", core_clock_dispute},
        {"wall_ms", core_wall_ms},
        {"median_wall_ms", core_median_wall_ms},
        {"cluster_time_ms", core_cluster_time_ms},
        {NULL, NULL},
    };
    luaL_setfuncs(L, functions, 0);
}
