/* Prints "steps: COUNT FILE:LINE: NAME" after each run of a scenario, for the budget that
 * tests/run.py enforces. The linker redirects the wrapped functions to this file.
 *
 * A step is an event of the simulator. Most scenarios spend less time on events than on starting
 * nodes and apps, so each new Lua state counts as the number of events that take about as long. */
#include <inttypes.h>
#include <lua.h>
#include <stdio.h>

#include "scenario/scenario.h"
#include "sim/world.h"

bool __real_world_step(struct world *w, uint64_t until_us);
bool __wrap_world_step(struct world *w, uint64_t until_us);
lua_State *__real_lua_newstate(lua_Alloc allocate, void *ctx);
lua_State *__wrap_lua_newstate(lua_Alloc allocate, void *ctx);
void __real_scenario_run(const struct scenario_run *run, struct scenario_result *out);
void __wrap_scenario_run(const struct scenario_run *run, struct scenario_result *out);

enum { STEPS_PER_LUA_STATE = 1000 };

static uint64_t steps;

bool __wrap_world_step(struct world *w, uint64_t until_us)
{
    steps++;
    return __real_world_step(w, until_us);
}

lua_State *__wrap_lua_newstate(lua_Alloc allocate, void *ctx)
{
    /* This omits the states of the bytecode cache, whose number depends on the other scenarios. */
    steps += ctx != NULL ? STEPS_PER_LUA_STATE : 0;
    return __real_lua_newstate(allocate, ctx);
}

void __wrap_scenario_run(const struct scenario_run *run, struct scenario_result *out)
{
    const struct scenario_case *c = &run->file->cases[run->number];
    steps = 0; /* This process has inherited the count of the runner. */
    __real_scenario_run(run, out);
    printf("steps: %" PRIu64 " %s:%u: %s\n", steps, run->file->path, c->line, c->name);
    fflush(stdout);
}
