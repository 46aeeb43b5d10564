/* moonkeeper.core: tasks and waiting. */
#include <lauxlib.h>
#include <string.h>

#include "base/hash.h"
#include "base/min.h"
#include "script/api/api.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/debug/dead_tasks.h"
#include "script/debug/task_info.h"
#include "script/tasks/failure.h"
#include "script/tasks/open_calls.h"
#include "script/tasks/preempt.h"
#include "script/tasks/task.h"

/* A time beyond FINITE_MS_MAX becomes FAR_FUTURE_US. UINT64_MAX would mean that there is none. */
#define FINITE_MS_MAX 1e15
#define FAR_FUTURE_US (UINT64_MAX - 1)

uint64_t api_opt_deadline_us(lua_State *L, int index)
{
    if (lua_isnoneornil(L, index)) {
        return UINT64_MAX;
    }
    int is_number;
    lua_Number ms = lua_tonumberx(L, index, &is_number);
    if (!is_number) {
        report_usage_error(L, lua_pushfstring(L, "duration in ms must be a number, got %s",
                                              luaL_typename(L, index)));
    } else if (!(ms >= 0)) { /* This also rejects NaN. */
        report_usage_error(L, "duration must not be negative");
    }
    uint64_t now_us = host_now_us(thread_app(L)->host);
    return ms < FINITE_MS_MAX ? now_us + (uint64_t)(ms * 1000) : FAR_FUTURE_US;
}

static struct task *check_task(lua_State *L, int index)
{
    return luaL_checkudata(L, index, TASK_TYPE);
}

/* current() -> Task */
static int core_current(lua_State *L)
{
    struct task *task = thread_app(L)->host->current;
    if (task == NULL) {
        lua_pushnil(L);
    } else {
        task_push(L, task);
    }
    return 1;
}

/* lookup_inherited(t, task?) -> t[task] for the task, by default the current one, or for its closest
 * ancestor with an entry, or nil */
static int core_lookup_inherited(lua_State *L)
{
    luaL_checktype(L, 1, LUA_TTABLE);
    struct task *task = lua_isnoneornil(L, 2) ? thread_app(L)->host->current : check_task(L, 2);
    for (; task != NULL && task->state != TASK_ENDED; task = task->parent) {
        lua_settop(L, 2);
        task_push(L, task);
        if (lua_rawget(L, 1) != LUA_TNIL) {
            return 1;
        }
    }
    lua_pushnil(L);
    return 1;
}

/* ---- sleeping -------------------------------------------------------------------------------- */

static int on_woken(lua_State *L, int status, lua_KContext ctx)
{
    (void)status;
    (void)ctx;
    task_check_canceled(L);
    return 0;
}

/* sleep(ms) */
static int core_sleep(lua_State *L)
{
    luaL_checknumber(L, 1);
    uint64_t until_us = api_opt_deadline_us(L, 1);
    task_require_waitable(L);
    return task_wait(L, until_us, on_woken, 0);
}

/* sleep_until(deadline_ms): the deadline uses the core.now_ms clock */
static int core_sleep_until(lua_State *L)
{
    lua_Number at_ms = luaL_checknumber(L, 1);
    task_require_waitable(L);
    uint64_t at_us = FAR_FUTURE_US;
    if (at_ms < FINITE_MS_MAX) {
        at_us = at_ms > 0 ? (uint64_t)(at_ms * 1000) : 0;
    }
    return task_wait(L, at_us, on_woken, 0);
}

/* until_ms(ms?) -> deadline on the core.now_ms clock, or nil if ms is absent. Errors are reported
 * at the calling script line. */
static int core_until_ms(lua_State *L)
{
    uint64_t until_us = api_opt_deadline_us(L, 1);
    if (until_us == UINT64_MAX) {
        lua_pushnil(L);
    } else {
        lua_pushinteger(L, (lua_Integer)(until_us / 1000));
    }
    return 1;
}

/* checkpoint(): yields, resets the CPU budget, and raises an error if the task was canceled. In
 * simulation, also sleeps for the CPU time consumed. */
static int core_checkpoint(lua_State *L)
{
    struct task *task = task_require_waitable(L);
    struct script_host *host = task->app->host;
    /* The extra microsecond lets simulated time advance even if no CPU time has been measured. */
    uint64_t used_us = host->options.preempt == NULL ? preempt_used_us(task) + 1 : 0;
    return task_wait(L, host_now_us(host) + used_us, on_woken, 0);
}

/* ---- park and wake, the primitives of events, channels and joins ----------------------------- */

/* ticket() -> ID of the current task's next wait */
static int core_ticket(lua_State *L)
{
    lua_pushinteger(L, (lua_Integer)task_require_waitable(L)->ticket);
    return 1;
}

static int on_unparked(lua_State *L, int status, lua_KContext ctx)
{
    (void)status;
    (void)ctx;
    static const char *const names[] = {"none", "woken", "timeout", "canceled"}; /* task_wake */
    lua_pushstring(L, names[thread_app(L)->host->current->wake]);
    return 1;
}

/* park(ms?) -> "woken" | "timeout" | "canceled". Call check() after a cancellation. */
static int core_park(lua_State *L)
{
    uint64_t until_us = api_opt_deadline_us(L, 1);
    struct task *task = thread_app(L)->host->current;
    if (task_must_unwind(task)) {
        lua_pushliteral(L, "canceled");
        return 1;
    }
    task_require_waitable(L);
    return task_wait(L, until_us, on_unparked, 0);
}

/* wake(task, ticket) -> true if the task was in the wait identified by ticket */
static int core_wake(lua_State *L)
{
    struct task *task = check_task(L, 1);
    bool waits =
        (lua_Integer)task->ticket == luaL_checkinteger(L, 2) && task->state == TASK_WAITING;
    if (waits) {
        task_wake(task, WAKE_CALL);
    }
    lua_pushboolean(L, waits);
    return 1;
}

/* check(): raises an error if the current task was canceled */
static int core_check(lua_State *L)
{
    task_check_canceled(L);
    return 0;
}

/* ---- limits on CPU time and memory ----------------------------------------------------------- */

/* reset_budget(): like check(), but yields if the task has run for a whole time slice. Queue
 * consumers call this so that draining a backlog neither blocks the app nor exceeds the budget. */
static int core_reset_budget(lua_State *L)
{
    task_check_canceled(L);
    if (task_can_wait(L) && task_should_yield(thread_app(L)->host->current)) {
        return task_yield(L, on_woken);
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
    return heap_claim_admit(task) != NULL ? task_yield(L, on_woken) : 0;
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

/* ---- exit notifications ---------------------------------------------------------------------- */

/* watch_exit() -> current task. Registers the task to be reported by next_exit(). Returns nil in a
 * main chunk or eval, whose resources live as long as the app. */
static int core_watch_exit(lua_State *L)
{
    struct task *task = api_spawn_parent(L);
    if (task == NULL) {
        lua_pushnil(L);
        return 1;
    }
    /* The entry in this table keeps the task alive until next_exit() has returned it. */
    lua_rawgetp(L, LUA_REGISTRYINDEX, &task_exits_key);
    task_push(L, task);
    lua_pushvalue(L, -1);
    lua_rawsetp(L, -3, task);
    task->exit_watched = true;
    return 1;
}

static int wait_next_exit(lua_State *L, int status, lua_KContext ctx)
{
    struct app *app = thread_app(L);
    (void)status;
    (void)ctx;
    app->exit_waiter = NULL;
    struct task *self = task_require_waitable(L);
    struct task *task = TAILQ_FIRST(&app->exited_tasks);
    if (task == NULL) {
        app->exit_waiter = self;
        return task_wait(L, UINT64_MAX, wait_next_exit, 0);
    }
    lua_rawgetp(L, LUA_REGISTRYINDEX, &task_exits_key);
    lua_rawgetp(L, -1, task);
    lua_pushnil(L);
    lua_rawsetp(L, -3, task); /* Removes the entry of watch_exit(), and leaves the task on top. */
    TAILQ_REMOVE(&app->exited_tasks, task, exit_link);
    task->exit_watched = false;
    task->exit_queued = false;
    return 1;
}

/* next_exit() -> next registered task that has finished or been canceled. Blocks until there is
 * such a task. Only one task per app may call this. */
static int core_next_exit(lua_State *L)
{
    return wait_next_exit(L, LUA_OK, 0);
}

/* ---- Task ------------------------------------------------------------------------------------ */

/* Pushes the results of the finished task at index 1, or nil and its error. Returns their count. */
static int push_outcome(lua_State *L, struct task *task)
{
    lua_getiuservalue(L, 1, TASK_UV_RESULT);
    if (task->outcome != TASK_RETURNED) {
        lua_pushnil(L);
        lua_insert(L, -2);
        if (lua_isnil(L, -1)) { /* No error value was stored, as after a kill. */
            lua_pop(L, 1);
            report_push(L, ERR_CANCELED, task->kill_reason);
        }
        return 2;
    }
    if (!lua_istable(L, -1)) {
        return 0;
    }
    int table = lua_gettop(L); /* The results are stored in the format of table.pack(). */
    lua_getfield(L, table, "n");
    int count = (int)lua_tointeger(L, -1);
    luaL_checkstack(L, count, "results");
    for (int i = 1; i <= count; i++) {
        lua_rawgeti(L, table, i);
    }
    return api_task_observer_on_join(L, count);
}

static int on_joined(lua_State *L, int status, lua_KContext ctx)
{
    (void)status;
    (void)ctx;
    enum task_wake wake = task_wake_reason(L);
    struct task *task = lua_touserdata(L, 1);
    if (task->state != TASK_ENDED) {
        return wake == WAKE_TIME ? report_fail(L, ERR_TIMEOUT, NULL) : 0;
    }
    return push_outcome(L, task);
}

/* Task:join(ms?) -> results | nil, err */
static int task_join(lua_State *L)
{
    struct task *task = check_task(L, 1);
    if (task->state == TASK_ENDED) {
        task_check_canceled(L);
        dead_tasks_on_join(task);
        return push_outcome(L, task);
    }
    uint64_t until_us = api_opt_deadline_us(L, 2);
    struct task *self = task_require_waitable(L);
    luaL_argcheck(L, self != task, 1, "a task cannot join itself");
    task_join_wait(self, task, true);
    return task_wait(L, until_us, on_joined, 0);
}

/* wait_task(task): waits for the task to finish without consuming its error */
static int core_wait_task(lua_State *L)
{
    struct task *task = check_task(L, 1);
    if (task->state == TASK_ENDED) {
        return 0;
    }
    struct task *self = task_require_waitable(L);
    luaL_argcheck(L, self != task, 1, "a task cannot wait for itself");
    task_join_wait(self, task, false);
    return task_wait(L, UINT64_MAX, on_woken, 0);
}

/* Task:wait() */
static int task_wait_method(lua_State *L)
{
    luaL_argcheck(L, lua_isnoneornil(L, 2), 2, "wait takes no time limit; use join");
    task_check_canceled(L);
    return core_wait_task(L);
}

/* Task:cancel(reason?) */
static int task_cancel_method(lua_State *L)
{
    struct task *task = check_task(L, 1);
    task_cancel(task, ERR_CANCELED, luaL_optstring(L, 2, NULL), task_unwind_deadline(task));
    return 0;
}

/* The metamethod __close, whose second argument is an error and not a reason. */
static int task_close(lua_State *L)
{
    lua_settop(L, 1);
    lua_pushliteral(L, "the task was closed");
    return task_cancel_method(L);
}

/* Task:is_done() -> boolean */
static int task_done(lua_State *L)
{
    lua_pushboolean(L, check_task(L, 1)->state == TASK_ENDED);
    return 1;
}

static int task_tostring(lua_State *L)
{
    static const char *const states[] = {[TASK_READY] = "ready",
                                         [TASK_RUNNING] = "running",
                                         [TASK_WAITING] = "waiting",
                                         [TASK_RELEASING] = "ending",
                                         [TASK_ENDED] = "ended"};
    struct task *task = check_task(L, 1);
    lua_pushfstring(L, "task %I (%s): %s", (LUAI_UACINT)task->id, states[task->state], task->where);
    return 1;
}

/* ---- the state and outcome of a task --------------------------------------------------------- */

/* is_awaited_by(task, joins_only?) -> true if the task is the current one, or waits for it without a time
 * limit. With joins_only, it does not count if the task is waiting for its children. */
static int core_is_awaited_by(lua_State *L)
{
    const struct task *task = check_task(L, 1);
    const bool is_ignored = lua_toboolean(L, 2) && task->ending.awaited != AWAITS_NOTHING;
    lua_pushboolean(L, !is_ignored && task_is_waiting_for(task, task_require_waitable(L)));
    return 1;
}

/* failed(task) -> true if the task raised an error, was canceled or was killed */
static int core_failed(lua_State *L)
{
    struct task *task = check_task(L, 1);
    lua_pushboolean(L, task->state == TASK_ENDED && task->outcome != TASK_RETURNED);
    return 1;
}

/* standing(task) -> "succeeding" | "canceled" | "failed", for a task that may still be running. "failed"
 * means that its own code has ended with an error, which can be a cancellation. */
static int core_standing(lua_State *L)
{
    const struct task *task = check_task(L, 1);
    if (task->ending.result != RESULT_OK || task->kill_requested) {
        lua_pushliteral(L, "failed");
    } else {
        lua_pushstring(L, task->canceled == ERR_OK ? "succeeding" : "canceled");
    }
    return 1;
}

/* begin_call(key?): starts the call of a callback in the current task (tasks/failure.h) */
static int core_begin_call(lua_State *L)
{
    struct task *task = task_require_waitable(L);
    const char *key = lua_tostring(L, 1);
    task->call_key = key != NULL ? hash_bytes(bytes_of_string(key)) : 0;
    failure_begin_call(task);
    return 0;
}

/* call_failed() -> true if a task that was started since begin_call() has had an uncaught error */
static int core_call_failed(lua_State *L)
{
    lua_pushboolean(L, task_require_waitable(L)->call_failed);
    return 1;
}

/* Returns the result of outcome() for the task, which must also be at index 1. */
static const char *name_outcome(lua_State *L, const struct task *task)
{
    if (task->role == TASK_RUN && task->ending.is_interrupted) {
        return "interrupted";
    }
    if (task->ending.fault == FAULT_DESCENDANT) {
        return "child_failed";
    }
    if (task->state != TASK_ENDED) {
        return "pending";
    }
    if (task->outcome == TASK_WAS_KILLED) {
        const bool had_finished =
            task->ending.phase >= TASK_STOPPING_CHILDREN && task->ending.result != RESULT_RAISED &&
            task->ending.fault == FAULT_NONE && !ending_has_unfinished_deferred(L, 1);
        return had_finished ? "lingered" : "failed";
    }
    if (task->outcome == TASK_WAS_CANCELED) {
        return "canceled";
    }
    return task->outcome == TASK_RETURNED ? "returned" : "failed";
}

/* outcome(task) -> "pending" | "returned" | "lingered" | "canceled" | "failed" | "child_failed" |
 * "interrupted". A task has lingered if it was killed only because its leftover programs or helpers did not
 * stop in time. The last two outcomes are known before the task has ended; see note_unfinished(). */
static int core_outcome(lua_State *L)
{
    lua_pushstring(L, name_outcome(L, check_task(L, 1)));
    return 1;
}

/* note_unfinished(): reports that some work of the current task has not finished. During a shutdown or a
 * restart of the app, the enclosing run of a queue or call of a commit hook then counts as interrupted. */
static int core_note_unfinished(lua_State *L)
{
    const struct app *app = thread_app(L);
    if (app->host->shutting_down || app->phase == APP_STOPPING) {
        for (struct task *task = app->host->current; task != NULL; task = task->parent) {
            task->ending.is_interrupted = true;
        }
    }
    return 0;
}

/* ---- errors and their locations -------------------------------------------------------------- */

/* explain_timeout(task, text) -> the text, followed by the task or timer that keeps a call within the
 * task open, if there is one */
static int core_explain_timeout(lua_State *L)
{
    char cause[OPEN_CALL_TEXT_BYTES];
    const bool is_open = open_calls_describe(check_task(L, 1), cause);
    lua_pushfstring(L, "%s%s%s", luaL_checkstring(L, 2), is_open ? ": " : "", cause);
    return 1;
}

/* locate(fn?) -> "FILE:LINE" of a function of the script, or else of the line that is running */
static int core_locate(lua_State *L)
{
    struct task_location at;
    if (!task_info_locate_function(L, 1, &at)) {
        task_info_locate_task(thread_app(L)->host->current, &at);
    }
    lua_pushfstring(L, "%s:%d", at.file, at.line);
    return 1;
}

/* error(code, message, reason?) -> an error object; see wire/reason.h for the reasons */
static int core_error(lua_State *L)
{
    enum err code = err_from_name(luaL_checkstring(L, 1));
    luaL_argcheck(L, code != ERR_COUNT, 1, "unknown error code");
    const char *reason = luaL_optstring(L, 3, NULL);
    report_push(L, code, luaL_optstring(L, 2, NULL));
    report_set_reason(L, reason);
    return 1;
}

/* check_results(...) -> the given results of a callback. Raises the error if they report a failure. */
static int core_check_results(lua_State *L)
{
    return failure_check_results(L);
}

/* usage_error(message): raises an error that is attributed to the calling line of the script */
static int core_usage_error(lua_State *L)
{
    return report_usage_error(L, luaL_checkstring(L, 1));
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
    struct task *task = check_task(L, 1);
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
    lua_pushinteger(L, (lua_Integer)(task_extend_for_deferred(check_task(L, 1)) / 1000));
    return 1;
}

/* set_urgent(task, is_urgent): see tasks/run_queue.h */
static int core_set_urgent(lua_State *L)
{
    struct task *task = check_task(L, 1);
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

/* note_timeout(ms, task?): records that a call of the task, by default the current one, has timed out
 * after this time; see tasks/stalls.h */
static int core_note_timeout(lua_State *L)
{
    struct script_host *host = thread_app(L)->host;
    const uint64_t now_us = host_now_us(host);
    const uint64_t ms = min_u64((uint64_t)luaL_checkinteger(L, 1), now_us / 1000);
    struct task *task = lua_isnoneornil(L, 2) ? host->current : check_task(L, 2);
    if (task->state != TASK_ENDED) { /* Its ancestors may have been freed. */
        stalls_note_timeout(task, now_us - ms * 1000);
    }
    return 0;
}

/* stall_ms(owner) -> the time for which it has been stalled, and the part of that in timeouts; see
 * tasks/stalls.h */
static int core_stall_ms(lua_State *L)
{
    const struct task_stalls *stalls = &check_task(L, 1)->stalls;
    lua_pushinteger(L, (lua_Integer)(stalls_total_us(stalls) / 1000));
    lua_pushinteger(L, (lua_Integer)(stalls->timeouts_us / 1000));
    return 2;
}

/* ---- scopes and deferred functions ----------------------------------------------------------- */

static int on_children_finished(lua_State *L, int status, lua_KContext ctx)
{
    (void)status;
    (void)ctx;
    thread_app(L)->host->current->ending.awaited = AWAITS_NOTHING;
    return 0;
}

/* Like task_require_waitable(), but accepts a canceled task. */
static struct task *require_joiner(lua_State *L)
{
    if (!task_can_wait(L)) {
        luaL_error(L, "cannot block in this context");
    }
    return thread_app(L)->host->current;
}

/* join_children(): waits for all children. A cancellation reaches them, but does not end the wait. */
static int core_join_children(lua_State *L)
{
    struct task *task = require_joiner(L);
    if (TAILQ_EMPTY(&task->children)) {
        return 0;
    }
    task->ending.awaited = AWAITS_ALL;
    return task_wait(L, UINT64_MAX, on_children_finished, 0);
}

/* join_work(): like join_children, but waits only as the task would if its function had returned */
static int core_join_work(lua_State *L)
{
    return ending_join_work(L, require_joiner(L), on_children_finished);
}

/* locate_running_work() -> "FILE:LINE" of the mk.task.spawn whose task the current one would have to
 * wait for, or nil. Ignores canceled tasks. */
static int core_locate_running_work(lua_State *L)
{
    const struct task *child;
    TAILQ_FOREACH (child, &thread_app(L)->host->current->children, sibling) {
        if (task_has(child, TRAIT_BACKGROUND) && child->canceled == ERR_OK) {
            lua_pushfstring(L, "%s:%d", child->origin.file, child->origin.line);
            return 1;
        }
    }
    return 0;
}

/* cancel_children(reason) */
static int core_cancel_children(lua_State *L)
{
    struct task *task = thread_app(L)->host->current;
    const char *reason = luaL_optstring(L, 1, NULL);
    struct task *child;
    TAILQ_FOREACH (child, &task->children, sibling) {
        task_cancel(child, ERR_CANCELED, reason, task_unwind_deadline(child));
    }
    return 0;
}

/* defer(fn): runs fn when the current task exits, unless the task is killed. Deferred functions run
 * in LIFO order. */
static int core_defer(lua_State *L)
{
    luaL_checktype(L, 1, LUA_TFUNCTION);
    struct task *task = thread_app(L)->host->current;
    if (task == NULL || !task_push(L, task)) {
        return luaL_error(L, "defer must be called from a task");
    }
    if (lua_getiuservalue(L, -1, TASK_UV_DEFERRED) != LUA_TTABLE) {
        lua_pop(L, 1);
        /* TASK_DEFERRED_RUNNING gets its entry now, so that setting it later needs no memory. */
        lua_createtable(L, 1, 1);
        lua_pushboolean(L, false);
        lua_rawseti(L, -2, TASK_DEFERRED_RUNNING);
        lua_pushvalue(L, -1);
        lua_setiuservalue(L, -3, TASK_UV_DEFERRED);
    }
    lua_pushvalue(L, 1);
    lua_rawseti(L, -2, (lua_Integer)lua_rawlen(L, -2) + 1);
    if (!task_info_is_library_function(L, 1)) {
        task->defers_count++;
    }
    return 0;
}

/* count_defers() -> the number of the script's functions that the current task has deferred */
static int core_count_defers(lua_State *L)
{
    lua_pushinteger(L, thread_app(L)->host->current->defers_count);
    return 1;
}

/* is_in_deferred() -> true if the current task is running its deferred functions */
static int core_is_in_deferred(lua_State *L)
{
    lua_pushboolean(L, task_is_in_deferred(task_require_waitable(L)));
    return 1;
}

void api_task_prepare(lua_State *L)
{
    static const luaL_Reg methods[] = {
        {"join", task_join},
        {"wait", task_wait_method},
        {"cancel", task_cancel_method},
        {"is_done", task_done},
        {NULL, NULL},
    };
    luaL_newmetatable(L, TASK_TYPE);
    luaL_newlib(L, methods);
    lua_setfield(L, -2, "__index");
    lua_pushcfunction(L, task_tostring);
    lua_setfield(L, -2, "__tostring");
    lua_pushcfunction(L, task_close);
    lua_setfield(L, -2, "__close");
    lua_pushliteral(L, "task");
    lua_setfield(L, -2, "__metatable");
    lua_pop(L, 1);
}

void api_task_add(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"try", ending_try},
        {"current", core_current},
        {"lookup_inherited", core_lookup_inherited},
        {"sleep", core_sleep},
        {"sleep_until", core_sleep_until},
        {"until_ms", core_until_ms},
        {"checkpoint", core_checkpoint},
        {"ticket", core_ticket},
        {"park", core_park},
        {"wake", core_wake},
        {"check", core_check},
        {"reset_budget", core_reset_budget},
        {"double_heap_limit", core_double_heap_limit},
        {"heap_limit", core_heap_limit},
        {"claim_heap", core_claim_heap},
        {"release_heap", core_release_heap},
        {"call_atomic", core_call_atomic},
        {"watch_exit", core_watch_exit},
        {"next_exit", core_next_exit},
        {"wait_task", core_wait_task},
        {"is_awaited_by", core_is_awaited_by},
        {"failed", core_failed},
        {"standing", core_standing},
        {"extend_grace", core_extend_grace},
        {"set_expiry", core_set_expiry},
        {"extend_for_deferred", core_extend_for_deferred},
        {"set_urgent", core_set_urgent},
        {"blocked_ms", core_blocked_ms},
        {"note_timeout", core_note_timeout},
        {"stall_ms", core_stall_ms},
        {"begin_call", core_begin_call},
        {"call_failed", core_call_failed},
        {"outcome", core_outcome},
        {"note_unfinished", core_note_unfinished},
        {"explain_timeout", core_explain_timeout},
        {"locate", core_locate},
        {"error", core_error},
        {"check_results", core_check_results},
        {"usage_error", core_usage_error},
        {"join_children", core_join_children},
        {"join_work", core_join_work},
        {"locate_running_work", core_locate_running_work},
        {"cancel_children", core_cancel_children},
        {"defer", core_defer},
        {"count_defers", core_count_defers},
        {"is_in_deferred", core_is_in_deferred},
        {NULL, NULL},
    };
    luaL_setfuncs(L, functions, 0);
}
