#include "script/tasks/preempt.h"

#include "base/assert.h"
#include "base/min.h"
#include "script/calls/console.h"
#include "script/core/thread.h"
#include "script/debug/task_info.h"

/* Cost model for simulation. Coroutine switches, which reset the hook counter, and caught errors
 * have a fixed cost. */
enum {
    INSTRUCTIONS_PER_US = 100,
    INSTRUCTIONS_PER_CHECK = 1000,
    INSTRUCTIONS_PER_SWITCH = 100,
    INSTRUCTIONS_PER_ERROR = 10000,
    INSTRUCTIONS_PER_STEP = 10000,
};

/* A slice that is this many times too long cannot be due to the resolution of the timer. */
enum { OVERRUN_SLICES = 10 };

/* The CPU time at the start of the slice has not been sampled yet. */
#define NOT_READ UINT64_MAX

/* Sentinel error value that kills a task. */
static char killed;

static void on_count(lua_State *L, lua_Debug *ar);

/* Returns true in simulation, where there is no timer and no CPU clock. */
static bool counts_instructions(const struct script_host *host)
{
    return host->options.preempt == NULL;
}

static void set_tick(struct script_host *host, bool tick)
{
    atomic_store_explicit(&host->tick, tick, memory_order_relaxed);
}

static void set_running(struct script_host *host, lua_State *L)
{
    atomic_store_explicit(&host->running, L, memory_order_relaxed);
}

uint64_t preempt_used_us(const struct task *task)
{
    const struct script_host *host = task->app->host;
    if (host->current != task) {
        return task->burst_us;
    }
    if (counts_instructions(host)) {
        return task->burst_us + host->slice_instructions / INSTRUCTIONS_PER_US;
    }
    uint64_t start_us = atomic_load_explicit(&host->slice_cpu_us, memory_order_relaxed);
    const struct preempt_port *port = host->options.preempt;
    return task->burst_us + (start_us == NOT_READ ? 0 : port->cpu_us(port->ctx) - start_us);
}

/* used_us is the result of preempt_used_us(), which includes the earlier slices of the burst. */
static bool is_slice_over(const struct task *task, uint64_t used_us)
{
    return used_us - task->burst_us >= task->app->host->options.limits.slice_us;
}

/* Estimates the CPU time at the start of the slice. Called on the first tick, at most one period
 * later. */
static void read_slice_cpu(struct script_host *host)
{
    if (atomic_load_explicit(&host->slice_cpu_us, memory_order_relaxed) != NOT_READ) {
        return;
    }
    const struct preempt_port *port = host->options.preempt;
    uint64_t cpu_us = port->cpu_us(port->ctx);
    uint64_t passed_us =
        host_now_us(host) - atomic_load_explicit(&host->slice_at_us, memory_order_relaxed);
    uint64_t used_us = min_u64(min_u64(passed_us, host->options.limits.slice_us), cpu_us);
    atomic_store_explicit(&host->slice_cpu_us, cpu_us - used_us, memory_order_relaxed);
}

/* Raises the kill error and arms the hook to raise it again at every instruction. */
static void raise_killed(struct task *task, lua_State *L)
{
    if (!task->raising && !task->closing) {
        task_info_locate_task(task, &task->failed_at);
    }
    task->raising = true;
    lua_sethook(L, on_count, LUA_MASKCOUNT, 1);
    lua_pushlightuserdata(L, &killed); /* allocates nothing */
    lua_error(L);
}

/* Records the line at which the task is killed, and returns YIELD_KILL. The scheduler cannot do
 * this, because after a yield from a hook, Lua reports the line of the previous instruction. */
static enum yield_kind prepare_kill(struct task *task)
{
    task_info_locate_task(task, &task->failed_at);
    return YIELD_KILL;
}

/* The scheduler checks the deadlines between time slices, so a task that overruns its slice because
 * it cannot yield must check them itself. */
static void enforce_deadlines_if_overrun(struct task *task, uint64_t used_us)
{
    if (!task->closing && is_slice_over(task, used_us)) {
        task_enforce_deadlines(task);
    }
}

uint64_t preempt_budget_us(const struct task *task)
{
    uint64_t budget_us = task->app->host->options.limits.budget_us;
    return task->client == CLIENT_CONSOLE ? min_u64(budget_us, CONSOLE_BUDGET_US) : budget_us;
}

/* Returns true if a kill was requested, or if the task has used up its CPU budget. The <close>
 * handlers of a killed task are subject only to their reduced budget. The app manager has no
 * budget. */
static bool must_kill(const struct task *task, uint64_t used_us)
{
    enum { CLOSING_DIVISOR = 5 };
    if (task->kill_requested && !task->closing) {
        return true;
    }
    const uint64_t budget_us = preempt_budget_us(task) / (task->closing ? CLOSING_DIVISOR : 1);
    const uint64_t exempt_us = task->client == CLIENT_CONSOLE ? 0 : task->exempt_us;
    return used_us >= budget_us + exempt_us && task->app->kind != SCRIPT_APP_MANAGER;
}

/* A Lua state has only one hook, so preemption and coverage share this one. */
static void on_line_or_count(lua_State *L, lua_Debug *ar)
{
    if (ar->event == LUA_HOOKLINE) {
        line_counts_add(L, ar);
    } else {
        on_count(L, ar);
    }
}

static void set_counting_hook(const struct script_host *host, lua_State *L, int count)
{
    if (host->options.coverage != NULL) {
        lua_sethook(L, on_line_or_count, LUA_MASKCOUNT | LUA_MASKLINE, count);
    } else {
        lua_sethook(L, on_count, LUA_MASKCOUNT, count);
    }
}

/* After a hook has yielded, Lua drops the next event of that function, whatever its kind. A line
 * hook would therefore change the number of count events. To make coverage invisible, a preempted
 * coroutine resumes with this hook, which has an event for every instruction. */
static void on_resume(lua_State *L, lua_Debug *ar)
{
    if (ar->event == LUA_HOOKLINE) {
        line_counts_add(L, ar);
    } else {
        set_counting_hook(thread_app(L)->host, L, INSTRUCTIONS_PER_CHECK);
    }
}

/* The count hook, which preempts or kills the running task. In a hook, lua_yield() returns, and the
 * yield takes effect when the hook does. */
static void on_count(lua_State *L, lua_Debug *ar)
{
    (void)ar;
    struct script_host *host = thread_app(L)->host;
    struct task *task = host->current;
    ASSERT(task != NULL);
    if (task->raising) {
        raise_killed(task, L);
    }
    if (counts_instructions(host)) {
        host->slice_instructions += INSTRUCTIONS_PER_CHECK;
    } else {
        lua_sethook(L, NULL, 0, 0);
        set_tick(host, false);
    }
    if (task->no_preempt) {
        return; /* rechecked on the next tick */
    }
    uint64_t used_us = preempt_used_us(task);
    bool can_yield = task->blocked == 0 && lua_isyieldable(L);
    if (!can_yield) {
        enforce_deadlines_if_overrun(task, used_us);
    }
    if (must_kill(task, used_us)) {
        if (!can_yield) {
            raise_killed(task, L);
        }
        host->yield = prepare_kill(task);
        lua_yield(L, 0);
    } else if (can_yield && is_slice_over(task, used_us)) {
        if (counts_instructions(host)) {
            lua_sethook(L, on_resume, lua_gethookmask(L), 1);
        }
        host->yield = YIELD_PREEMPT;
        lua_yield(L, 0);
    }
}

/* Runs in a signal handler on the script thread, where lua_sethook is safe to call. */
static void preempt_tick(void *arg)
{
    struct script_host *host = arg;
    set_tick(host, true);
    lua_State *L = atomic_load_explicit(&host->running, memory_order_relaxed);
    if (L != NULL) {
        read_slice_cpu(host);
        lua_sethook(L, on_count, LUA_MASKCOUNT, 1);
    }
}

void preempt_start(struct script_host *host)
{
    const struct preempt_port *port = host->options.preempt;
    if (port != NULL) {
        port->start(port->ctx, host->options.limits.slice_us, preempt_tick, host);
    }
}

void preempt_stop(struct script_host *host)
{
    const struct preempt_port *port = host->options.preempt;
    if (port != NULL) {
        port->stop(port->ctx);
    }
    set_tick(host, false);
}

void preempt_begin(struct task *task, uint64_t now_us)
{
    struct script_host *host = task->app->host;
    ASSERT(host->current == NULL);
    host->current = task;
    atomic_store_explicit(&host->running_app, task->app->name, memory_order_release);
    host->yield = YIELD_USER;
    if (counts_instructions(host)) {
        host->slice_instructions = 0;
    } else {
        atomic_store_explicit(&host->slice_at_us, now_us, memory_order_relaxed);
        atomic_store_explicit(&host->slice_cpu_us, NOT_READ, memory_order_relaxed);
    }
    preempt_enter(task, task->nest_count > 0 ? task->nest[task->nest_count - 1] : task->L);
}

void preempt_switch(lua_State *L)
{
    struct script_host *host = thread_app(L)->host;
    if (host->current == NULL) {
        return;
    }
    /* A tick that precedes this store has armed the hook of the previous thread. */
    set_running(host, L);
    if (host->current->raising || atomic_load_explicit(&host->tick, memory_order_relaxed)) {
        lua_sethook(L, on_count, LUA_MASKCOUNT, 1);
    }
}

void preempt_enter(struct task *task, lua_State *L)
{
    struct script_host *host = task->app->host;
    preempt_switch(L);
    if (counts_instructions(host) && !task->raising) {
        host->slice_instructions += INSTRUCTIONS_PER_SWITCH;
        /* Setting the hook resets its counter, so frequent switches could keep it from ever firing.
         * on_resume() is left in place, because it installs the counting hook itself. */
        const bool check_now = is_slice_over(task, preempt_used_us(task));
        if (check_now || lua_gethook(L) != on_resume) {
            set_counting_hook(host, L, check_now ? 1 : INSTRUCTIONS_PER_CHECK);
        }
    }
}

void preempt_end(struct task *task)
{
    struct script_host *host = task->app->host;
    ASSERT(host->current == task);
    const uint64_t slice_us = preempt_used_us(task) - task->burst_us;
    if (counts_instructions(host)) {
        host->spent_us += slice_us;
    }
    task->burst_us += slice_us;
    task->has_overrun |= slice_us >= OVERRUN_SLICES * host->options.limits.slice_us;
    set_running(host, NULL);
    host->current = NULL;
    atomic_store_explicit(&host->running_app, NULL, memory_order_release);
}

void preempt_check_budget(lua_State *L, uint64_t instructions)
{
    struct script_host *host = thread_app(L)->host;
    struct task *task = host->current;
    if (task == NULL) {
        return;
    }
    host->slice_instructions += instructions;
    uint64_t used_us = preempt_used_us(task);
    enforce_deadlines_if_overrun(task, used_us);
    if (task->raising || must_kill(task, used_us)) {
        raise_killed(task, L);
    }
}

/* The loop of preempt_run_steps(), and its continuation after a preemption. */
static int continue_steps(lua_State *L, int status, lua_KContext ctx)
{
    (void)status;
    struct preempt_steps *steps = (struct preempt_steps *)ctx;
    struct script_host *host = thread_app(L)->host;
    struct task *task = host->current;
    int results;
    while ((results = steps->step(L, steps)) == PREEMPT_AGAIN) {
        if (!task_can_wait(L)) {
            preempt_check_budget(L, INSTRUCTIONS_PER_STEP);
            continue;
        }
        host->slice_instructions += INSTRUCTIONS_PER_STEP;
        uint64_t used_us = preempt_used_us(task);
        /* NOT_READ is the largest value, so the first reading becomes the start of the call. */
        steps->start_us = min_u64(steps->start_us, used_us);
        task->exempt_us = max_u64(task->exempt_us, used_us - steps->start_us);
        bool is_killed = must_kill(task, used_us);
        if (is_killed || is_slice_over(task, used_us)) {
            host->yield = is_killed ? prepare_kill(task) : YIELD_PREEMPT;
            return lua_yieldk(L, 0, ctx, continue_steps);
        }
    }
    return results;
}

int preempt_run_steps(lua_State *L, struct preempt_steps *steps)
{
    steps->start_us = NOT_READ; /* Most calls take one step, which costs less than the CPU clock. */
    return continue_steps(L, LUA_OK, (lua_KContext)steps);
}

uint64_t preempt_call_units(lua_State *L)
{
    enum { UNITS_PER_US = 100, CALL_US_MIN = 20000, BUDGET_SHARE = 50, MANAGER_CALL_US = 1000000 };
    const struct app *app = thread_app(L);
    /* The manager has no budget, and must be able to load any app that the cluster accepted. */
    uint64_t call_us =
        app->kind == SCRIPT_APP_MANAGER
            ? MANAGER_CALL_US
            : max_u64(CALL_US_MIN, app->host->options.limits.budget_us / BUDGET_SHARE);
    return call_us * UNITS_PER_US;
}

void preempt_charge_error(struct task *task)
{
    task->app->host->slice_instructions += INSTRUCTIONS_PER_ERROR;
}

int preempt_close_thread(struct task *task, lua_State *L)
{
    lua_State *outer = atomic_load_explicit(&task->app->host->running, memory_order_relaxed);
    thread_set(L, THREAD_CLOSING, true);
    task->blocked++;
    preempt_enter(task, L);
    const int status = lua_resetthread(L);
    if (outer != NULL) {
        preempt_enter(task, outer);
    }
    task->blocked--;
    thread_set(L, THREAD_CLOSING, false);
    return status;
}
