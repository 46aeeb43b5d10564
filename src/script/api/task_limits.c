/* moonkeeper.core: the limits on the CPU time, memory and lifetime of tasks. */
#include <lauxlib.h>

#include "base/min.h"
#include "script/api/api.h"
#include "script/core/thread.h"
#include "script/tasks/preempt.h"
#include "script/tasks/task.h"

/* ---- limits on CPU time and memory ----------------------------------------------------------- */

/* reset_budget(): like check(), but yields if the task has run for a whole time slice. Queue
 * consumers call this so that draining a backlog neither blocks the app nor exceeds the budget. */
static int core_reset_budget(lua_State *L)
{
    task_check_canceled(L);
    if (task_can_wait(L) && task_should_yield(thread_app(L)->host->current)) {
        return task_yield(L, api_on_woken);
    }
    return 0;
}

/* heap_limit() -> the app's memory limit in bytes */
static int core_heap_limit(lua_State *L)
{
    lua_pushinteger(L, (lua_Integer)thread_app(L)->memory.limit_bytes);
    return 1;
}

/* double_heap_limit(): lets the app use twice the configured memory, and as many tasks as fit in it. */
static int core_double_heap_limit(lua_State *L)
{
    enum { TASK_BYTES_MIN = 2048 };
    struct app *app = thread_app(L);
    memory_set_limit(&app->memory, 2 * app->host->options.limits.memory_bytes);
    app->extra_tasks = (uint32_t)(app->memory.limit_bytes / TASK_BYTES_MIN);
    return 0;
}

/* claim_heap(): charges the task's allocations to its user until release_heap(), and waits if that
 * user is at its limit. See tasks/heap_claims.h. */
static int core_claim_heap(lua_State *L)
{
    struct task *task = task_require_waitable(L);
    heap_claim_acquire(task);
    return heap_claim_admit(task) != NULL ? task_yield(L, api_on_woken) : 0;
}

/* release_heap() */
static int core_release_heap(lua_State *L)
{
    heap_claim_release(thread_app(L)->host->current);
    return 0;
}

/* call_atomic(fn, ...) -> results of fn. Postpones a kill of the task until fn has returned, so that
 * state shared with other tasks is never left half updated. fn must be short and must not block. */
static int core_call_atomic(lua_State *L)
{
    struct task *task = thread_app(L)->host->current;
    const bool was_atomic = task->no_preempt;
    task->no_preempt = true;
    int status = lua_pcall(L, lua_gettop(L) - 1, LUA_MULTRET, 0);
    task->no_preempt = was_atomic;
    return status == LUA_OK ? lua_gettop(L) : lua_error(L);
}

/* ---- grace periods, expiry and stalls -------------------------------------------------------- */

/* Also extends the grace period of the app, so that a reload or a shutdown waits long enough. */
static void extend_grace(struct task *task, uint64_t grace_us)
{
    task->grace_us = max_u64(task->grace_us, grace_us);
    task->app->grace_us = max_u64(task->app->grace_us, grace_us);
}

/* extend_grace(grace_ms): lets the current task unwind for at least grace_ms after a cancellation.
 * The deadline of its lease or leadership still applies. */
static int core_extend_grace(lua_State *L)
{
    enum { GRACE_MS_MAX = INT32_MAX }; /* prevents an overflow of the deadline */
    lua_Integer grace_ms = luaL_checkinteger(L, 1);
    luaL_argcheck(L, grace_ms >= 0, 1, "must not be negative");
    extend_grace(task_require_waitable(L), min_u64((uint64_t)grace_ms, GRACE_MS_MAX) * 1000);
    return 0;
}

/* set_expiry(task, at_ms, grace_ms?, cancels?): prevents the task and its descendants from running
 * after at_ms, even if the process was paused. A time in the past kills them. grace_ms extends the
 * time allowed for unwinding after a cancellation. For `cancels`, see task_enforce_expiry(). */
static int core_set_expiry(lua_State *L)
{
    struct task *task = api_check_task(L, 1);
    lua_Integer at_ms = luaL_checkinteger(L, 2);
    uint64_t grace_us = min_u64((uint64_t)luaL_optinteger(L, 3, 0), UINT32_MAX) * 1000;
    if (task->state != TASK_ENDED) {
        /* An expiry of 0 would mean that there is none, so the earliest one is 1. */
        task->expires_us = at_ms > 0 ? (uint64_t)at_ms * 1000 : 1;
        extend_grace(task, grace_us);
        task->cancels_at_expiry = lua_toboolean(L, 4);
        task_enforce_expiry(task);
    }
    return 0;
}

/* extend_for_deferred(task) -> the ms that the task needs because its children have used up
 * its grace period. Kills the children that it is waiting for. */
static int core_extend_for_deferred(lua_State *L)
{
    lua_pushinteger(L, (lua_Integer)(task_extend_for_deferred(api_check_task(L, 1)) / 1000));
    return 1;
}

/* set_urgent(task, is_urgent): see tasks/run_queue.h */
static int core_set_urgent(lua_State *L)
{
    struct task *task = api_check_task(L, 1);
    if (task->state < TASK_RELEASING) {
        run_queue_set_urgent(task, lua_toboolean(L, 2));
    }
    return 0;
}

/* blocked_ms() -> total time for which urgent tasks could not run because of other tasks */
static int core_blocked_ms(lua_State *L)
{
    lua_pushinteger(L, (lua_Integer)(thread_app(L)->schedule.blocked_us / 1000));
    return 1;
}

/* note_timeout(ms, task, is_withdrawable?): records that a call of the task has timed out after
 * this time; see tasks/stalls.h */
static int core_note_timeout(lua_State *L)
{
    struct script_host *host = thread_app(L)->host;
    const uint64_t now_us = host_now_us(host);
    const uint64_t ms = min_u64((uint64_t)luaL_checkinteger(L, 1), now_us / 1000);
    struct task *task = api_check_task(L, 2);
    const enum timeout_kind kind = lua_toboolean(L, 3) ? TIMEOUT_WITHDRAWABLE : TIMEOUT_FINAL;
    if (task->state != TASK_ENDED) { /* Its ancestors may have been freed. */
        stalls_note_timeout(task, kind, now_us - ms * 1000);
    }
    return 0;
}

/* withdraw_timeouts(ms): takes back time in receives that timed out; see tasks/stalls.h */
static int core_withdraw_timeouts(lua_State *L)
{
    const uint64_t ms = (uint64_t)luaL_checkinteger(L, 1);
    stalls_withdraw_timeouts(thread_app(L)->host->current, ms * 1000);
    return 0;
}

/* stall_ms(owner) -> the time for which it has been stalled, and the part of that in timeouts; see
 * tasks/stalls.h */
static int core_stall_ms(lua_State *L)
{
    const struct task_stalls *stalls = &api_check_task(L, 1)->stalls;
    lua_pushinteger(L, (lua_Integer)(stalls_total_us(stalls) / 1000));
    lua_pushinteger(L, (lua_Integer)(stalls_timeouts_us(stalls) / 1000));
    return 2;
}

void api_task_limits_add(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"reset_budget", core_reset_budget},
        {"heap_limit", core_heap_limit},
        {"double_heap_limit", core_double_heap_limit},
        {"claim_heap", core_claim_heap},
        {"release_heap", core_release_heap},
        {"call_atomic", core_call_atomic},
        {"extend_grace", core_extend_grace},
        {"set_expiry", core_set_expiry},
        {"extend_for_deferred", core_extend_for_deferred},
        {"set_urgent", core_set_urgent},
        {"blocked_ms", core_blocked_ms},
        {"note_timeout", core_note_timeout},
        {"withdraw_timeouts", core_withdraw_timeouts},
        {"stall_ms", core_stall_ms},
        {NULL, NULL},
    };
    luaL_setfuncs(L, functions, 0);
}
