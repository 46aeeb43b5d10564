#include "script/tasks/task.h"

#include <lauxlib.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/assert.h"
#include "base/min.h"
#include "base/text.h"
#include "script/core/hook_lists.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/debug/dead_tasks.h"
#include "script/debug/task_info.h"
#include "script/tasks/failure.h"
#include "script/tasks/lead_tasks.h"
#include "script/tasks/preempt.h"
#include "script/tasks/span.h"

const char task_anchors_key;
const char task_exits_key;
const char task_pool_key;

void tasks_open(lua_State *L)
{
    luaL_newmetatable(L, TASK_TYPE);
    lua_pop(L, 1);
    lua_newtable(L);
    lua_rawsetp(L, LUA_REGISTRYINDEX, &task_anchors_key);
    lua_newtable(L);
    lua_rawsetp(L, LUA_REGISTRYINDEX, &task_exits_key);
    lua_newtable(L);
    lua_rawsetp(L, LUA_REGISTRYINDEX, &task_pool_key);
}

static bool push_anchored(lua_State *L, const struct task *task)
{
    lua_rawgetp(L, LUA_REGISTRYINDEX, &task_anchors_key);
    lua_rawgetp(L, -1, task);
    lua_remove(L, -2);
    return !lua_isnil(L, -1);
}

bool task_push(lua_State *L, struct task *task)
{
    task->is_referenced = true;
    return push_anchored(L, task);
}

/* ---- task entry point ------------------------------------------------------------------------ */

static int main_done(lua_State *L, int status, lua_KContext ctx);

/* Message handler: saves the traceback and propagates the error. */
static int on_error(lua_State *L)
{
    struct task *task = thread_app(L)->host->current;
    if (task->raising || !task_push(L, task)) {
        lua_settop(L, 1);
        return 1;
    }
    /* A cancellation is never reported, and a traceback costs far more than the unwinding. */
    bool is_cancellation = task_is_cancellation(L, task, 1);
    if (is_cancellation) {
        lua_pushnil(L);
    } else {
        luaL_traceback(L, L, NULL, 1);
    }
    if (!task->failed) {
        lua_setiuservalue(L, -2, TASK_UV_TRACEBACK);
        if (!task->failed_by_descendant) {
            task_info_locate_task(task, &task->failed_at);
        }
        failure_before_unwind(L, task, 1);
    } else if (!is_cancellation) {
        /* A deferred function failed. The task keeps its first error, so report this error now
         * unless it only repeats the cancellation. */
        const char *traceback = lua_tostring(L, -1);
        task->app->host->on_uncaught(task->app, task, task->where, report_text(L, 1), traceback,
                                     task->app->errors + 1);
    }
    lua_settop(L, 1);
    return 1;
}

/* The stack holds the message handler, then the results or error. */
static int try_done(lua_State *L, int status, lua_KContext ctx)
{
    (void)ctx;
    bool ok = status == LUA_OK || status == LUA_YIELD;
    if (!ok && thread_app(L)->host->current->raising) {
        return lua_error(L);
    }
    luaL_checkstack(L, 1, "results");
    lua_pushboolean(L, ok);
    lua_replace(L, 1);
    return lua_gettop(L);
}

int task_try(lua_State *L)
{
    luaL_checkany(L, 1);
    lua_pushcfunction(L, on_error);
    lua_insert(L, 1);
    return try_done(L, lua_pcallk(L, lua_gettop(L) - 2, LUA_MULTRET, 1, 0, try_done), 0);
}

/* Pushes the next deferred function, or returns false if none remain. Stack: [-0, +1 on
 * success]. */
static bool next_deferred(lua_State *L, struct task *task)
{
    if (!task->is_referenced) {
        return false;
    }
    task_push(L, task);
    lua_getiuservalue(L, -1, TASK_UV_DEFERRED);
    lua_remove(L, -2);
    if (!lua_istable(L, -1)) {
        lua_pop(L, 1);
        return false;
    }
    lua_Integer n = (lua_Integer)lua_rawlen(L, -1);
    if (n == 0) {
        lua_pushboolean(L, false);
        lua_rawseti(L, -2, TASK_DEFERRED_RUNNING);
        lua_pop(L, 1);
        return false;
    }
    lua_rawgeti(L, -1, n);
    lua_pushvalue(L, -1);
    lua_rawseti(L, -3, TASK_DEFERRED_RUNNING);
    lua_pushnil(L);
    lua_rawseti(L, -3, n);
    lua_remove(L, -2);
    return true;
}

static bool has_working_child(const struct task *task)
{
    const struct task *child;
    TAILQ_FOREACH (child, &task->children, sibling) {
        if (task_has(child, TRAIT_WORK)) {
            return true;
        }
    }
    return false;
}

/* Returns true if the task must stay alive for its work children or, in a while_leader, for hooks
 * that it registered. */
static bool has_work_left(const struct task *task)
{
    return task_has(task, TRAIT_AWAITS_WORK) && !task->failed && task->canceled == ERR_OK &&
           (has_working_child(task) || (task->role == TASK_LEAD && task_owns_hooks(task)));
}

bool task_is_awaiting_children(const struct task *task)
{
    if (!task->awaits_children || !task->has_returned || task->stops_children) {
        return task->awaits_children && !TAILQ_EMPTY(&task->children);
    }
    return has_working_child(task) || has_work_left(task);
}

/* Waits for work children, saving the results for early completion. The stack holds the message
 * handler, then the results. */
static int await_work(lua_State *L, struct task *task)
{
    int count = lua_gettop(L) - 1;
    if (task_has(task, TRAIT_REPLIES_EARLY) && !task->has_returned) {
        luaL_checkstack(L, 4, "results");
        task_push(L, task);
        lua_createtable(L, count, 1);
        for (int i = 1; i <= count; i++) {
            lua_pushvalue(L, i + 1);
            lua_rawseti(L, -2, i);
        }
        lua_pushinteger(L, count);
        lua_setfield(L, -2, "n");
        lua_setiuservalue(L, -2, TASK_UV_RESULT);
        lua_pop(L, 1);
    }
    task->has_returned = true;
    task->awaits_children = true;
    return task_wait(L, UINT64_MAX, main_done, 0);
}

/* Runs deferred functions. The stack holds the message handler, then the results or error. */
static int run_deferred(lua_State *L, struct task *task)
{
    while (next_deferred(L, task)) {
        task->shielded = true;
        task_set_kill_deadline(task, task_unwind_deadline(task),
                               "killed: deferred functions timed out");
        int status = lua_pcallk(L, 0, 0, 1, 0, main_done);
        if (status != LUA_OK) {
            return main_done(L, status, 0);
        }
    }
    return has_work_left(task) ? await_work(L, task) : lua_gettop(L) - 1;
}

static const char parent_failed_reason[] = "the parent task failed";

static bool must_stop_children(const struct task *task)
{
    bool is_interrupted = task->failed || task->canceled != ERR_OK;
    return is_interrupted && !task->shielded && !TAILQ_EMPTY(&task->children);
}

static int on_children_stopped(lua_State *L, int status, lua_KContext ctx)
{
    (void)status;
    (void)ctx;
    struct task *task = thread_app(L)->host->current;
    task->awaits_children = task->stops_children = false;
    return run_deferred(L, task);
}

/* Cancels the children and waits for them, because the deferred functions may release what the
 * children use. The stack holds the message handler, then the results or error. */
static int stop_children(lua_State *L, struct task *task)
{
    if (task->canceled == ERR_OK) { /* A cancellation has already reached the children. */
        struct task *child;
        TAILQ_FOREACH (child, &task->children, sibling) {
            task_cancel(child, ERR_CANCELED, parent_failed_reason, task_unwind_deadline(child));
        }
    }
    /* The deadline of an expiring leadership cannot be extended, so the children get only half of
     * the remaining time. */
    uint64_t until_us = UINT64_MAX;
    if (task->lead != NULL && task->lease_lost && deadline_is_set(&task->kill_deadline)) {
        until_us = host_now_us(task->app->host) / 2 + task->kill_deadline.at_us / 2;
    }
    task->awaits_children = task->stops_children = true;
    return task_wait(L, until_us, on_children_stopped, 0);
}

static int main_done(lua_State *L, int status, lua_KContext ctx)
{
    struct task *task = thread_app(L)->host->current;
    if (status != LUA_OK && status != LUA_YIELD) {
        if (task->raising) {
            return lua_error(L);
        }
        if (task->shielded && report_code(L, -1) == ERR_NOT_LEADER && task->lease_lost) {
            cleanup_problems_add_interruption(task); /* It can no longer start programs. */
        }
        /* An error in a deferred function replaces a successful result, but not an earlier error;
         * see on_error(). */
        if (task->failed) {
            lua_pop(L, 1);
        } else {
            if (lua_gettop(L) > 2) {
                lua_replace(L, 2);
            }
            lua_settop(L, 2);
            task->failed = true;
            failure_on_raise(L, task, 2);
        }
    }
    (void)ctx;
    task->awaits_children = false;
    if (must_stop_children(task)) {
        return stop_children(L, task);
    }
    return has_work_left(task) ? await_work(L, task) : run_deferred(L, task);
}

/* Continues after the task's function. The stack holds the message handler, then the results or
 * error. */
static int function_done(lua_State *L, int status, lua_KContext ctx)
{
    const struct task *task = thread_app(L)->host->current;
    const bool has_results = (status == LUA_OK || status == LUA_YIELD) && lua_gettop(L) > 1;
    if (has_results && task_has(task, TRAIT_RAISES_RESULT)) {
        /* A returned error passes through the message handler, like one that was raised. */
        lua_settop(L, 3);
        lua_pushcfunction(L, failure_check_results);
        lua_insert(L, 2);
        status = lua_pcall(L, 2, 2, 1);
        if (status == LUA_OK) {
            if (task->role == TASK_LEAD && !lua_toboolean(L, 2) && lua_toboolean(L, 3)) {
                lead_note_returned_error(task, report_code(L, 3));
            }
            lua_settop(L, 1);
        }
    }
    return main_done(L, status, ctx);
}

static int task_main(lua_State *L)
{
    lua_pushcfunction(L, on_error);
    lua_insert(L, 1);
    int status = lua_pcallk(L, lua_gettop(L) - 2, LUA_MULTRET, 1, 0, function_done);
    return function_done(L, status, 0);
}

/* ---- start ----------------------------------------------------------------------------------- */

static void on_alarm(struct deadline *d)
{
    struct task *task = (struct task *)((char *)d - offsetof(struct task, alarm));
    span_end(&task->request, "timeout");
    task_wake(task, WAKE_TIME);
}

static void on_kill_deadline(struct deadline *d)
{
    struct task *task = (struct task *)((char *)d - offsetof(struct task, kill_deadline));
    if (task->state == TASK_ENDING) {
        task_force_finish(task);
    } else {
        task_kill_overdue(task);
    }
}

static void on_pause_check(struct deadline *d)
{
    task_check_pause((struct task *)((char *)d - offsetof(struct task, pause_check)));
}

void task_make_ready(struct task *task)
{
    task->state = TASK_READY;
    if (!task->held) {
        run_queue_add(task);
    }
}

void task_unhold(struct task *task)
{
    if (task->held) {
        task->held = false;
        task_make_ready(task);
    }
}

/* Pushes a pooled or new thread. Stack: [-0, +1]. */
static lua_State *acquire_thread(lua_State *L, struct app *app)
{
    lua_rawgetp(L, LUA_REGISTRYINDEX, &task_pool_key);
    if (app->pooled > 0) {
        lua_rawgeti(L, -1, app->pooled);
        lua_pushnil(L);
        lua_rawseti(L, -3, app->pooled);
        app->pooled--;
    } else {
        lua_State *thread = lua_newthread(L);
        thread_init(thread, app);
        thread_set(thread, THREAD_TASK, true);
    }
    lua_remove(L, -2);
    return lua_tothread(L, -1);
}

bool task_is_deferred_block(const struct task *task)
{
    return task_has(task, TRAIT_BLOCK) && task->parent->shielded && task->canceled == ERR_OK;
}

static bool always_declares(const struct task *task)
{
    return task->role == TASK_MAIN || task->role == TASK_SETTINGS;
}

static void link_task(struct task *task, const struct task_spec *spec)
{
    struct app *app = task->app;
    task->id = ++app->host->task_ids;
    task->created_us = task->active_us = host_now_us(app->host);
    task->on_finish = spec->on_finish;
    task->owner = spec->owner;
    task->is_daemon = spec->is_daemon;
    task->is_declaring =
        always_declares(task) || (spec->creator != NULL && spec->creator->is_declaring);
    /* Apps that are loaded after the node has started are staged. */
    task->starts_with_node = spec->role == TASK_MAIN
                                 ? app->kind == SCRIPT_APP_LOCAL && app->phase == APP_LIVE
                                 : spec->creator != NULL && spec->creator->starts_with_node;
    task->parent = spec->parent;
    task->grace_us = spec->parent != NULL ? spec->parent->grace_us : 0;
    task->user = spec->parent != NULL ? spec->parent->user : spec->user;
    task->account = spec->parent != NULL ? spec->parent->account : spec->account;
    if (spec->creator != NULL) {
        task->principal = slice_ref(spec->creator->principal);
        task->call_id = spec->creator->call_id;
        task->call_key = spec->creator->call_key;
        task->client = spec->creator->client;
        run_queue_set_urgent(task, spec->creator->is_urgent);
    }
    lead_attach_task(task, spec->parent != NULL ? spec->parent->lead : spec->lead);
    task->alarm.fire = on_alarm;
    task->kill_deadline.fire = on_kill_deadline;
    task->pause_check.fire = on_pause_check;
    text_copy(task->where, sizeof task->where, spec->where);
    TAILQ_INIT(&task->children);
    TAILQ_INIT(&task->joiners);
    TAILQ_INSERT_TAIL(&app->tasks, task, app_link);
    app->tasks_count++;
    app->regular_roots_count += task->parent == NULL && !task->is_daemon;
    if (task->parent != NULL) {
        TAILQ_INSERT_TAIL(&task->parent->children, task, sibling);
        task->lease_lost = task->parent->lease_lost;
        if (task->parent->canceled != ERR_OK && !task_is_deferred_block(task)) {
            task_cancel(task, task->parent->canceled, task->parent->cancel_reason,
                        task->parent->kill_deadline.at_us);
        } else if (task->parent->stops_children) { /* A descendant has started a timer. */
            task_cancel(task, ERR_CANCELED, parent_failed_reason, task_unwind_deadline(task));
        }
    } else if (app->phase == APP_STOPPING && !task->is_daemon) {
        task_cancel(task, ERR_CANCELED, "the app is being unloaded", task_unwind_deadline(task));
    } else if (app->phase == APP_STAGED) {
        task->held = true;
    }
    task_make_ready(task);
}

void task_require_script_permissions(lua_State *L, const char *action)
{
    const struct task *task = thread_app(L)->host->current;
    if (task != NULL && task->principal.size > 0) {
        report_raise(L, ERR_DENIED,
                     lua_pushfstring(
                         L,
                         "cannot %s in an as_user route: it would run with the app's permissions",
                         action));
    }
}

/* Pushes an anchored task that has only a thread, with room for `slots` values. Stack: [-0, +1]. */
static struct task *push_new_task(lua_State *L, struct app *app, int slots)
{
    struct task *task = lua_newuserdatauv(L, sizeof *task, TASK_UV_COUNT);
    memset(task, 0, sizeof *task);
    luaL_setmetatable(L, TASK_TYPE);
    task->L = acquire_thread(L, app);
    lua_setiuservalue(L, -2, TASK_UV_THREAD);
    if (!lua_checkstack(task->L, slots)) {
        luaL_error(L, "too many arguments");
    }
    lua_rawgetp(L, LUA_REGISTRYINDEX, &task_anchors_key);
    lua_pushvalue(L, -2);
    lua_rawsetp(L, -2, task);
    lua_pop(L, 1);
    return task;
}

/* Like push_new_task(), but reuses a spare task. Returns NULL if there is none.
 * Stack: [-0, +0 or +1]. */
static struct task *push_spare_task(lua_State *L, struct app *app, int slots)
{
    struct task *task = TAILQ_FIRST(&app->spare_tasks);
    if (task == NULL || !lua_checkstack(task->L, slots)) {
        return NULL;
    }
    TAILQ_REMOVE(&app->spare_tasks, task, app_link);
    app->spare_tasks_count--;
    *task = (struct task){.L = task->L};
    push_anchored(L, task);
    return task;
}

struct task *task_spawn(lua_State *L, const struct task_spec *spec, int arguments)
{
    struct app *app = thread_app(L);
    luaL_checkstack(L, 6, "tasks");
    /* A runaway loop in the console must leave room for the app's own tasks. */
    uint32_t share = spec->creator != NULL && spec->creator->client == CLIENT_CONSOLE ? 2 : 1;
    const uint32_t tasks_max = app->host->options.limits.tasks_max + app->extra_tasks;
    if (app->tasks_count >= tasks_max / share) {
        overuse_on_limit(app, tasks_max, "tasks");
        report_raise(L, ERR_BUSY, "too many tasks");
    }
    int slots = arguments + 8;
    const bool is_hook_call = (task_roles[spec->role].traits & TRAIT_HOOK_CALL) != 0;
    struct task *task = is_hook_call ? push_spare_task(L, app, slots) : NULL;
    task = task != NULL ? task : push_new_task(L, app, slots);
    /* Nothing below can raise. */
    lua_insert(L, -(arguments + 2));
    lua_pushcfunction(task->L, task_main);
    lua_xmove(L, task->L, arguments + 1);
    task->app = app;
    task->arguments = (uint32_t)arguments + 1;
    task->role = spec->role;
    if (task_has(task, TRAIT_SPAWNED)) {
        task_info_set_origin(L, task);
    }
    link_task(task, spec);
    if (task_has(task, TRAIT_SPAWNED)) {
        dead_tasks_on_spawn(task);
    }
    return task;
}

/* ---- waiting --------------------------------------------------------------------------------- */

void task_check_canceled(lua_State *L)
{
    struct task *task = thread_app(L)->host->current;
    if (task != NULL && task->canceled != ERR_OK && !task->shielded) {
        task->is_unwinding = task->awaits_catch = true;
        report_raise(L, ERR_CANCELED, task->cancel_reason);
    }
}

/* Identifies a call by its line and the lines of its callers. */
static uint32_t hash_call_stack(lua_State *L)
{
    enum { LEVELS_MAX = 32, FNV_PRIME = 16777619 };
    uint32_t hash = 0;
    lua_Debug at;
    for (int level = 1; level <= LEVELS_MAX && lua_getstack(L, level, &at); level++) {
        lua_getinfo(L, "l", &at);
        hash = (hash ^ (uint32_t)at.currentline) * FNV_PRIME;
    }
    return hash;
}

void task_check_catch(lua_State *L)
{
    /* The error itself proves nothing, because a message handler can replace it. */
    struct task *task = thread_app(L)->host->current;
    if (task == NULL || !task->awaits_catch) {
        return;
    }
    uint32_t hash = hash_call_stack(L);
    bool may_catch = task->catches_count < TASK_CATCHES_MAX;
    for (unsigned i = 0; i < task->catches_count; i++) {
        may_catch &= task->catches[i] != hash;
    }
    if (may_catch) {
        task->catches[task->catches_count++] = hash;
        task->awaits_catch = false;
    } else {
        task_check_canceled(L);
    }
}

bool task_is_cancellation(lua_State *L, const struct task *task, int index)
{
    if (task->canceled == ERR_OK) {
        return false;
    }
    enum err code = report_code(L, index);
    return code == ERR_CANCELED || code == task->canceled;
}

bool task_can_wait(lua_State *L)
{
    const struct task *task = thread_app(L)->host->current;
    return task != NULL && task->blocked == 0 && !task->closing && lua_isyieldable(L);
}

struct task *task_require_waitable(lua_State *L)
{
    if (!task_can_wait(L)) {
        luaL_error(L, "cannot block across a C-call boundary (table.sort, require, a metamethod "
                      "called from C, ...)");
    }
    task_check_canceled(L);
    return thread_app(L)->host->current;
}

int task_wait(lua_State *L, uint64_t until_us, lua_KFunction k, lua_KContext ctx)
{
    struct task *task = thread_app(L)->host->current;
    struct script_host *host = task->app->host;
    ASSERT(task->state == TASK_RUNNING);
    task->state = TASK_WAITING;
    task->is_declaring = always_declares(task);
    task->starts_with_node = false;
    task->waiting_since_us = host_now_us(host);
    task->wake = WAKE_NONE;
    if (until_us != UINT64_MAX) {
        deadline_set(&host->deadlines, &task->alarm, until_us);
    }
    host->yield = YIELD_WAIT;
    return lua_yieldk(L, 0, ctx, k);
}

bool task_should_yield(const struct task *task)
{
    return task->app->schedule.preempted == task;
}

int task_yield(lua_State *L, lua_KFunction k)
{
    thread_app(L)->host->yield = YIELD_READY;
    return lua_yieldk(L, 0, 0, k);
}

enum task_wake task_wake_reason(lua_State *L)
{
    task_check_canceled(L);
    return thread_app(L)->host->current->wake;
}

void task_join_wait(struct task *self, struct task *other, bool handles_error)
{
    /* The main chunk of a staged app may join a task that is held until activation. */
    task_unhold(other);
    self->handles_error = handles_error;
    task_enqueue_waiter(self, &other->joiners);
}

void task_enqueue_waiter(struct task *self, struct task_list *list)
{
    self->wait_queue = list;
    TAILQ_INSERT_TAIL(list, self, join_link);
}

void task_clear_wait(struct task *task)
{
    struct script_host *host = task->app->host;
    deadline_clear(&host->deadlines, &task->alarm);
    if (task->wait_queue != NULL) {
        TAILQ_REMOVE(task->wait_queue, task, join_link);
        task->wait_queue = NULL;
    }
    if (task->request_id != 0) {
        span_end(&task->request, "canceled");
        request_table_abandon(&host->requests, task->request_id);
        if (task->cancel_request != NULL) {
            task->cancel_request(host, task->request_id);
        }
        task->request_id = 0;
    }
}

void task_wake(struct task *task, enum task_wake wake)
{
    if (task->state != TASK_WAITING) {
        return;
    }
    if (task->awaits_children && task->canceled != ERR_OK) {
        uint64_t since_us = max_u64(task->waiting_since_us, task->canceled_us);
        task->delay_us += host_now_us(task->app->host) - since_us;
    }
    task_clear_wait(task);
    task->wake = wake;
    task->ticket++;
    task_make_ready(task);
}

struct task *task_find_enclosing(struct task *task, enum task_trait trait)
{
    while (task != NULL && !task_has(task, trait)) {
        task = task->parent;
    }
    return task;
}
