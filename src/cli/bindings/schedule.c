/* The wall clock and cron schedules. */
#include <poll.h>

#include "cli/bindings/bindings.h"
#include "cli/slots.h"
#include "os/loop.h"

#define SCHEDULE_TYPE "cli.schedule"

static struct slots *check_schedule(lua_State *L)
{
    return luaL_checkudata(L, 1, SCHEDULE_TYPE);
}

/* :next(after_ms) -> ms | nil */
static int schedule_next(lua_State *L)
{
    int64_t next_ms;
    if (slots_next(check_schedule(L), luaL_checkinteger(L, 2), &next_ms)) {
        lua_pushinteger(L, next_ms);
    } else {
        lua_pushnil(L);
    }
    return 1;
}

/* :text(ms) -> "2026-03-29 03:00 +02:00" */
static int schedule_text(lua_State *L)
{
    char text[SLOT_TEXT_MAX];
    lua_pushstring(L, slots_text(check_schedule(L), luaL_checkinteger(L, 2), text));
    return 1;
}

/* :clock_change(from_ms, to_ms) -> change in UTC offset, in seconds */
static int schedule_clock_change(lua_State *L)
{
    lua_pushinteger(
        L, slots_clock_change(check_schedule(L), luaL_checkinteger(L, 2), luaL_checkinteger(L, 3)));
    return 1;
}

/* :parse(text) -> ms. Exits with a usage error on invalid input. */
static int schedule_parse(lua_State *L)
{
    int64_t ms;
    struct errmsg errmsg = {""};
    if (slots_parse_time(check_schedule(L), luaL_checkstring(L, 2), &ms, &errmsg) != ERR_OK) {
        return bindings_exit(L, cli_usage_error(bindings_cli(L), "%s", errmsg.text));
    }
    lua_pushinteger(L, ms);
    return 1;
}

static int schedule_gc(lua_State *L)
{
    slots_close(check_schedule(L));
    return 0;
}

/* schedule(spec, tz) -> Schedule | nil, message */
static int core_schedule(lua_State *L)
{
    static const luaL_Reg methods[] = {
        {"next", schedule_next},   {"text", schedule_text}, {"clock_change", schedule_clock_change},
        {"parse", schedule_parse}, {"__gc", schedule_gc},   {NULL, NULL},
    };
    struct errmsg errmsg = {""};
    struct slots *slots = lua_newuserdatauv(L, sizeof *slots, 0);
    *slots = (struct slots){0};
    if (luaL_newmetatable(L, SCHEDULE_TYPE)) {
        luaL_setfuncs(L, methods, 0);
        lua_pushvalue(L, -1);
        lua_setfield(L, -2, "__index");
    }
    lua_setmetatable(L, -2);
    if (slots_open(luaL_checkstring(L, 1), luaL_checkstring(L, 2), slots, &errmsg) != ERR_OK) {
        lua_pushnil(L);
        lua_pushstring(L, errmsg.text);
        return 2;
    }
    return 1;
}

/* now_ms() -> wall clock time */
static int core_now_ms(lua_State *L)
{
    struct clock_port clock = loop_clock();
    lua_pushinteger(L, clock_wall_ms(&clock));
    return 1;
}

/* sleep(ms) */
static int core_sleep(lua_State *L)
{
    poll(NULL, 0, (int)luaL_checkinteger(L, 1));
    return 0;
}

const luaL_Reg bindings_schedule_functions[] = {
    {"now_ms", core_now_ms},
    {"schedule", core_schedule},
    {"sleep", core_sleep},
    {NULL, NULL},
};
