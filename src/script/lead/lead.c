/* The tenures of while_leader hooks. leadership.c follows the lease and stops them. */
#include "script/lead/lead.h"

#include <lauxlib.h>
#include <stdio.h>
#include <string.h>

#include "base/checksum.h"
#include "base/min.h"
#include "script/core/app.h"
#include "script/core/manager_state.h"
#include "script/hooks/hook.h"
#include "script/hooks/uncaught.h"
#include "script/lead/lead_accounting.h"
#include "script/tasks/app_state.h"
#include "script/tasks/lead_tasks.h"
#include "script/tasks/request.h"
#include "script/tasks/span.h"
#include "wire/writer.h"

static bool may_app_lead(const struct app *app)
{
    return app->phase == APP_LIVE || app->phase == APP_PAUSED;
}

/* ---- ended tenures --------------------------------------------------------------------------- */

/* Returns true if the fence of the hook's latest tenure is still valid. A function that has
 * returned does not start again during this leadership, so the app may keep using its fence. */
static bool has_open_tenure(const struct hook *hook)
{
    const struct lead *lead = &hook->lead;
    const bool is_done = lead->done_token == hook->app->host->leadership.token;
    return lead->tasks > 0 || (is_done && may_app_lead(hook->app));
}

struct hook *lead_find_open_tenure(const struct script_host *host, uint64_t tenure)
{
    /* A removed hook is on no list, but its deferred functions may still write. */
    struct hook *hook = host->current != NULL ? host->current->lead : NULL;
    if (hook != NULL && hook->lead.tenure == tenure) {
        return hook;
    }
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (hook->kind == HOOK_LEAD && hook->lead.tenure == tenure && has_open_tenure(hook)) {
            return hook;
        }
    }
    return NULL;
}

/* Writes the numbers of the tenures that have not ended, possibly repeated. Returns the count. */
static uint32_t write_open_tenures(const struct script_host *host, struct buffer *out)
{
    uint32_t count = 0;
    const struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (hook->kind == HOOK_LEAD && has_open_tenure(hook)) {
            write_u64(out, hook->lead.tenure);
            count++;
        }
    }
    /* A removed hook is on no list, but its deferred functions may still write. */
    const struct app *app;
    TAILQ_FOREACH (app, &host->apps, link) {
        const struct task *task;
        TAILQ_FOREACH (task, &app->tasks, app_link) {
            if (task->lead != NULL && task->lead->removed) {
                write_u64(out, task->lead->lead.tenure);
                count++;
            }
        }
    }
    return count;
}

/* Tells the node which tenures are still open, if one has ended since the last report. Returns true
 * if no write of an ended tenure can still be applied. Otherwise, lead_on_reply() will wake the
 * hooks. All hooks wait, because a new version of an app may have renamed its work. */
static bool settle_ended_tenures(struct script_host *host)
{
    struct leadership *l = &host->leadership;
    if (l->has_unreported_end && l->report_id == 0) {
        struct buffer open = {0}, params = {0};
        write_array(&params, 2);
        write_u64(&params, l->last_tenure);
        write_array(&params, write_open_tenures(host, &open));
        buffer_add_bytes(&params, buffer_bytes(&open));
        buffer_close(&open);
        l->has_unreported_end = false;
        l->report_id = request_send(host, "tenures", &params);
    }
    return l->report_id == 0;
}

void lead_on_reply(struct script_host *host, uint64_t id, enum err err)
{
    struct leadership *l = &host->leadership;
    if (id != l->report_id) {
        return;
    }
    l->report_id = 0;
    if (err != ERR_OK) {
        l->has_unreported_end = true;
    }
    struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (hook->kind != HOOK_LEAD || !l->active || deadline_is_set(&hook->lead.start)) {
            continue;
        }
        if (err == ERR_OK) {
            hook_wake(hook);
        } else { /* The node's queue is full, or the leadership is about to end. */
            deadline_set(&host->deadlines, &hook->lead.start,
                         host_now_us(host) + host->options.limits.lease_margin_us);
        }
    }
}

/* ---- cleanup commands ------------------------------------------------------------------------ */

/* The result is the same in every node process. As a group of cleanup commands (port/process.h), it
 * must be nonzero and less than 2^62. */
static uint64_t hash_name(const char *name)
{
    return XXH64(name, strlen(name), 0) >> 2 | 1;
}

uint64_t lead_cleanup_group(const struct app *app)
{
    return hash_name(app->name);
}

void lead_set_cleaner(struct task *task, const struct hook *hook, uint64_t limit_us)
{
    struct app *app = task->app;
    if (!task->cleaner.is_awaited) {
        app->host->leadership.cleaners++;
    }
    task->cleaner = (struct lead_cleaner){
        .scope = hook->lead.scope, .work = hash_name(hook->name), .is_awaited = true};
    app->grace_us = max_u64(app->grace_us, hook->lead.grace_us + limit_us);
}

struct hook *lead_find_tenure(const struct task *cleaner)
{
    const struct task *task;
    TAILQ_FOREACH (task, &cleaner->app->tasks, app_link) {
        if (task->lead != NULL && task->lead->lead.scope == cleaner->cleaner.scope) {
            return task->lead;
        }
    }
    return NULL;
}

bool lead_has_tenure(const struct app *app, const char *name)
{
    const uint64_t work = hash_name(name);
    const struct task *task;
    TAILQ_FOREACH (task, &app->tasks, app_link) {
        if ((task->lead != NULL && strcmp(task->lead->name, name) == 0) ||
            (task->cleaner.is_awaited && task->cleaner.work == work)) {
            return true;
        }
    }
    return false;
}

/* Returns the cleaner of an earlier tenure of this hook or of one with the same name, or NULL. */
static const struct task *find_cleaner(const struct hook *hook)
{
    const uint64_t work = hash_name(hook->name);
    const struct task *task;
    TAILQ_FOREACH (task, &hook->app->tasks, app_link) {
        if (task->cleaner.work == work) {
            return task;
        }
    }
    return NULL;
}

/* Returns true if an earlier generation or node process has left a cleanup command of the app
 * unfinished. The group covers the whole app, because a new version may have renamed its work. Once
 * this generation has led, the group has only its own commands, which have cleaners. */
static bool has_inherited_cleanup(const struct app *app)
{
    const struct process_port *port = app->host->options.processes;
    return !app->has_led && port != NULL && port->has_cleanup(port->ctx, lead_cleanup_group(app));
}

/* ---- while_leader hooks ---------------------------------------------------------------------- */

static void on_start(struct deadline *d)
{
    struct lead *lead = (struct lead *)((char *)d - offsetof(struct lead, start));
    hook_wake((struct hook *)((char *)lead - offsetof(struct hook, lead)));
}

void lead_schedule(struct hook *hook)
{
    struct script_host *host = hook->app->host;
    struct lead *lead = &hook->lead;
    lead->start.fire = on_start;
    if (!host->leadership.active || lead->done_token == host->leadership.token ||
        hook->state != HOOK_ON || !may_app_lead(hook->app)) {
        return;
    }
    if (lead->settle_us > 0) {
        deadline_set(&host->deadlines, &lead->start, host_now_us(host) + lead->settle_us);
    } else {
        hook_wake(hook);
    }
}

void lead_push_handle(lua_State *L, const struct lead *lead)
{
    struct lead_handle *handle = lua_newuserdatauv(L, sizeof *handle, 0);
    *handle = (struct lead_handle){.term = lead->term,
                                   .token = lead->token,
                                   .tenure = lead->tenure,
                                   .tenure_token = lead->tenure_token};
    luaL_setmetatable(L, LEAD_TYPE);
}

const char lead_wrapper_key;

/* Pushes the table that describes a tenure to the wrapper. Stack: [-0, +1]. */
static void push_start(lua_State *L, const struct hook *hook)
{
    lua_createtable(L, 0, 5);
    lua_pushstring(L, hook->name);
    lua_setfield(L, -2, "name");
    lua_pushinteger(L, (lua_Integer)hook->lead.tenure);
    lua_setfield(L, -2, "tenure");
    lua_pushinteger(L, (lua_Integer)hook->lead.term);
    lua_setfield(L, -2, "term");
    lua_pushinteger(L, (lua_Integer)(hook->app->host->leadership.since_us / 1000));
    lua_setfield(L, -2, "elected_ms");
    lua_pushboolean(L, hook->lead.is_declared);
    lua_setfield(L, -2, "is_declared");
}

/* Spawns wrapper(fn, start). Runs under app_protect(). */
static int spawn_tenure_task(lua_State *L)
{
    struct hook *hook = lua_touserdata(L, 1);
    char where[TASK_WHERE_MAX];
    snprintf(where, sizeof where, "while_leader %s", hook->name);
    luaL_checkstack(L, 8, NULL);
    hook_push(L, hook);
    const int hook_index = lua_gettop(L);
    lua_rawgetp(L, LUA_REGISTRYINDEX, &lead_wrapper_key);
    lua_getiuservalue(L, hook_index, HOOK_UV_FUNCTION);
    push_start(L, hook);
    struct task_spec spec = {.role = TASK_LEAD,
                             .lead = hook,
                             .where = where,
                             .on_finish = hook_on_call_finished,
                             .owner = hook};
    hook->call = task_spawn(L, &spec, 2);
    hook_restrict_call(L, hook);
    span_begin_run(hook->call, &hook->origin);
    hook->call->grace_us = hook->lead.grace_us;
    return 0;
}

/* Returns true if a removed or replaced hook with the same name is still unwinding. */
static bool has_running_predecessor(const struct hook *hook)
{
    const struct task *task;
    TAILQ_FOREACH (task, &hook->app->tasks, app_link) {
        if (task->lead != NULL && task->lead != hook && strcmp(task->lead->name, hook->name) == 0) {
            return true;
        }
    }
    return false;
}

/* Records a failed tenure for the app manager, which decides whether another node should try
 * (apps/leadership/rule.lua). */
static void note_failure(struct hook *hook, struct task_stalls stalls)
{
    struct lead *lead = &hook->lead;
    lead->failed_us = host_now_us(hook->app->host);
    lead->failed_after_us = lead->failed_us - hook->call_start_us;
    lead->failed_stalls = stalls;
    manager_notify(hook->app->host);
}

/* Schedules the next tenure. note_failure() must have recorded the failure. */
static void retry_later(struct hook *hook)
{
    struct script_host *host = hook->app->host;
    struct lead *lead = &hook->lead;
    if (lead->failed_after_us > LEAD_RETRY_MAX_US) {
        lead->retry_us = LEAD_RETRY_US;
    }
    deadline_set(&host->deadlines, &lead->start, lead->failed_us + lead->retry_us);
    lead->retry_us = min_u64(2 * lead->retry_us, LEAD_RETRY_MAX_US);
}

static bool is_witness(const struct script_host *host)
{
    return host->manager != NULL && atomic_load(&host->manager->is_witness);
}

/* Returns true if the hook cannot start yet, and schedules the next attempt. A wait without a known
 * limit eventually counts as a failure of the work, so that another node takes over. */
static bool wait_for_cleanup(struct hook *hook)
{
    enum { POLL_US = 10000, PATIENCE_US = 15000000 };
    struct script_host *host = hook->app->host;
    struct lead *lead = &hook->lead;
    const struct task *cleaner = find_cleaner(hook);
    if (cleaner == NULL && !has_inherited_cleanup(hook->app)) {
        lead->blocked_us = 0;
        return false;
    }
    uint64_t now_us = host_now_us(host);
    /* An awaited cleaner has its own time limit, so PATIENCE_US counts only once it is
     * overdue. */
    if (lead->blocked_us == 0 || (cleaner != NULL && cleaner->cleaner.is_awaited)) {
        lead->blocked_us = now_us;
    }
    if (now_us - lead->blocked_us < PATIENCE_US) {
        deadline_set(&host->deadlines, &lead->start, now_us + POLL_US);
        return true;
    }
    char where[TASK_WHERE_MAX];
    snprintf(where, sizeof where, "while_leader %s", hook->name);
    uncaught_handle(hook->app, NULL, where,
                    "cannot start the work: a cleanup command of an earlier run has not finished",
                    NULL, ++hook->errors);
    /* The failure counts as a tenure of length 0, so the delay before a retry keeps growing. */
    hook->call_start_us = now_us;
    note_failure(hook, (struct task_stalls){0});
    retry_later(hook);
    return true;
}

static bool is_due(const struct hook *hook)
{
    const struct script_host *host = hook->app->host;
    return host->leadership.active && hook->lead.done_token != host->leadership.token &&
           !deadline_is_set(&hook->lead.start) && !has_running_predecessor(hook) &&
           !is_witness(host);
}

/* Starts the next tenure, or schedules a retry if its task cannot be created. */
static void begin_tenure(struct hook *hook)
{
    struct script_host *host = hook->app->host;
    struct lead *lead = &hook->lead;
    hook->app->has_led = true;
    lead->has_released = false;
    lead->returned_code = ERR_OK;
    lead->scope = ++host->process_ids;
    lead->term = host->leadership.term;
    lead->tenure = ++host->leadership.last_tenure;
    lead->tenure_token = 0;
    hook->calls++;
    hook->call_start_us = host_now_us(host);
    if (!app_protect_start(hook->app, spawn_tenure_task, hook)) {
        hook->errors++;
        note_failure(hook, (struct task_stalls){0});
        retry_later(hook);
    }
}

void lead_start_function(struct hook *hook, uint64_t tenure_token)
{
    hook->lead.tenure_token = tenure_token;
    /* The wait is no evidence that failing work has recovered. */
    hook->call_start_us = host_now_us(hook->app->host);
    lead_observe_start(hook);
}

void lead_dispatch(struct hook *hook)
{
    struct script_host *host = hook->app->host;
    struct lead *lead = &hook->lead;
    if (!is_due(hook)) {
        return;
    }
    if (!settle_ended_tenures(host)) {
        return;
    }
    /* A new leadership starts without the failures of the previous one. */
    if (lead->token != host->leadership.token) {
        lead->retry_us = LEAD_RETRY_US;
        lead->failed_us = 0;
        lead->blocked_us = 0;
    }
    lead->token = host->leadership.token;
    if (wait_for_cleanup(hook)) {
        return;
    }
    begin_tenure(hook);
}

static void step_down(struct script_host *host)
{
    struct buffer params = {0};
    write_array(&params, 0);
    request_send(host, "step_down", &params);
}

/* Records a failed tenure, and carries out `action`. */
static void handle_failure(struct hook *hook, enum lead_on_error action, struct task_stalls stalls)
{
    struct script_host *host = hook->app->host;
    struct lead *lead = &hook->lead;
    note_failure(hook, stalls);
    /* The app manager paces the elections for the apps that it manages. Their work is retried here
     * until the manager moves the leadership. */
    bool is_managed = host->manager != NULL && hook->app->kind != SCRIPT_APP_EVAL;
    if (action == LEAD_STOP) {
        hook->state = HOOK_OFF;
        lead->has_stopped = true;
    } else if (action == LEAD_STEP_DOWN && !is_managed) {
        lead->done_token = lead->token;
        step_down(host);
    } else {
        retry_later(hook);
    }
}

/* Returns true if the tenure has ended because of an error in one of its tasks, and not because it
 * was stopped. The error of a descendant also reaches the tenure as a cancellation. */
static bool has_failed_by_itself(const struct task *task)
{
    return task->outcome != TASK_WAS_CANCELED &&
           (task->canceled == ERR_OK || task->ending.fault == FAULT_DESCENDANT);
}

void lead_on_finished(struct hook *hook, const struct task *task)
{
    struct lead *lead = &hook->lead;
    lead->returned_code = task->ending.tolerated;
    if (lead->has_released) {
        if (hook->state == HOOK_ON) {
            handle_failure(hook, LEAD_STEP_DOWN, (struct task_stalls){0});
        }
    } else if (task->outcome == TASK_RETURNED && task->canceled == ERR_OK) {
        lead->done_token = lead->token;
    } else if (hook->state == HOOK_ON && has_failed_by_itself(task)) {
        handle_failure(hook, lead->on_error, task->stalls);
    } else {
        lead->failed_us = 0; /* A tenure that was stopped does not await a retry. */
    }
}

void lead_release(struct hook *hook)
{
    if (hook->lead.has_released || hook->removed) {
        return;
    }
    hook->lead.has_released = true;
    hook->lead.done_token = 0; /* The function may have returned. */
    lead_stop(hook, "the leadership was released");
    /* If the call is still cleaning up, lead_on_finished() records the failure. A manager that saw
     * the call running after its failure would conclude that the work had recovered. */
    if (hook->call == NULL) {
        handle_failure(hook, LEAD_STEP_DOWN, (struct task_stalls){0});
    }
}

enum err lead_returned_code(const struct hook *hook)
{
    return hook->call != NULL ? hook->call->ending.tolerated : hook->lead.returned_code;
}

enum lead_state lead_state(const struct hook *hook)
{
    const struct lead *lead = &hook->lead;
    const uint64_t token = hook->app->host->view.token;
    if (hook->call != NULL) {
        return lead->tenure_token != 0 ? LEAD_RUNNING : LEAD_WAITING;
    }
    if (lead->has_stopped) {
        return LEAD_STOPPED;
    }
    if (token == 0 || lead->token != token) {
        return LEAD_WAITING;
    }
    if (lead->done_token == token) {
        return LEAD_RETURNED;
    }
    return lead->failed_us != 0 ? LEAD_RETRYING : LEAD_WAITING;
}

const char *lead_state_name(enum lead_state state)
{
    static const char *const names[] = {
        [LEAD_WAITING] = "waiting",   [LEAD_RUNNING] = "running", [LEAD_RETRYING] = "retrying",
        [LEAD_RETURNED] = "returned", [LEAD_STOPPED] = "stopped",
    };
    return names[state];
}
