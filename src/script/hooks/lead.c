#include "script/hooks/lead.h"

#include <lauxlib.h>
#include <stdio.h>
#include <string.h>

#include "base/checksum.h"
#include "base/min.h"
#include "script/core/app.h"
#include "script/core/manager_state.h"
#include "script/hooks/hook.h"
#include "script/hooks/lead_accounting.h"
#include "script/hooks/uncaught.h"
#include "script/tasks/app_state.h"
#include "script/tasks/lead_tasks.h"
#include "script/tasks/request.h"
#include "script/tasks/span.h"
#include "wire/writer.h"

/* Returns how long before the expiry of the lease its tasks are killed. */
static uint64_t margin_us(const struct script_host *host)
{
    return host->options.limits.lease_margin_us;
}

/* Returns how long before the expiry of the lease its tasks are canceled. */
static uint64_t notice_us(const struct script_host *host)
{
    return 2 * margin_us(host);
}

static bool may_app_lead(const struct app *app)
{
    return app->phase == APP_LIVE || app->phase == APP_PAUSED;
}

static bool is_lease_valid_at(const struct script_view *view, uint64_t time_us)
{
    return view->lease_until_us > time_us;
}

static const char reason_lease_expired[] = "the lease was not renewed";
static const char reason_not_leader[] = "this node is no longer the leader";
static const char reason_transfer[] = "leadership transfer in progress";

const char *lead_stop_reason(struct script_host *host, uint64_t token)
{
    const char *reason = lead_loss_reason(host, token);
    return reason == NULL && host->leadership.ended_token == token ? reason_transfer : reason;
}

const char *lead_loss_reason(struct script_host *host, uint64_t token)
{
    struct script_view view;
    inbox_view(&host->inbox, &view);
    if (token == 0 || view.token != token || view.role != SCRIPT_LEADER) {
        return reason_not_leader;
    }
    return is_lease_valid_at(&view, host_now_us(host) + margin_us(host)) ? NULL
                                                                         : reason_lease_expired;
}

bool lead_is_lost(struct script_host *host, uint64_t token)
{
    struct script_view view;
    inbox_view(&host->inbox, &view);
    return view.token != token || !is_lease_valid_at(&view, host_now_us(host) + notice_us(host));
}

bool lead_is_valid(struct script_host *host, uint64_t token)
{
    return lead_stop_reason(host, token) == NULL;
}

uint64_t lead_remaining_us(struct script_host *host, uint64_t token)
{
    if (!lead_is_valid(host, token)) {
        return 0;
    }
    struct script_view view;
    inbox_view(&host->inbox, &view);
    uint64_t end_us = view.lease_until_us - margin_us(host);
    uint64_t now_us = host_now_us(host);
    return end_us > now_us ? end_us - now_us : 0;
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
    l->has_unreported_end |= err != ERR_OK;
    struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (hook->kind != HOOK_LEAD || !l->active || deadline_is_set(&hook->lead.start)) {
            continue;
        }
        if (err == ERR_OK) {
            hook_wake(hook);
        } else { /* The node's queue is full, or the leadership is about to end. */
            deadline_set(&host->deadlines, &hook->lead.start, host_now_us(host) + margin_us(host));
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
    *handle =
        (struct lead_handle){.term = lead->term, .token = lead->token, .tenure = lead->tenure};
    luaL_setmetatable(L, LEAD_TYPE);
}

const char lead_wrapper_key;

/* Pushes the wrapper of declared work, or returns false. Stack: [-0, +0|1]. */
static bool push_wrapper(lua_State *L)
{
    if (lua_rawgetp(L, LUA_REGISTRYINDEX, &lead_wrapper_key) == LUA_TFUNCTION) {
        return true;
    }
    lua_pop(L, 1);
    return false;
}

/* Spawns fn(handle), or wrapper(name, fn, handle) for declared work. Runs under app_protect(). */
static int start_tenure(lua_State *L)
{
    struct hook *hook = lua_touserdata(L, 1);
    char where[TASK_WHERE_MAX];
    snprintf(where, sizeof where, "while_leader %s", hook->name);
    luaL_checkstack(L, 8, NULL);
    hook_push(L, hook);
    const int hook_index = lua_gettop(L);
    const bool is_wrapped = hook->lead.is_declared && push_wrapper(L);
    if (is_wrapped) {
        lua_pushstring(L, hook->name);
    }
    lua_getiuservalue(L, hook_index, HOOK_UV_FUNCTION);
    lead_push_handle(L, &hook->lead);
    struct task_spec spec = {.role = TASK_LEAD,
                             .lead = hook,
                             .where = where,
                             .on_finish = hook_on_call_finished,
                             .owner = hook};
    hook->call = task_spawn(L, &spec, is_wrapped ? 3 : 1);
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
    /* An awaited cleaner has a time limit of its own, so PATIENCE_US counts only once it is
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
    hook->app->has_led = true;
    lead->has_released = false;
    lead->returned_code = ERR_OK;
    lead->scope = ++host->process_ids;
    lead->term = host->leadership.term;
    lead->tenure = ++host->leadership.last_tenure;
    lead_observe_start(hook);
    hook->calls++;
    hook->call_start_us = host_now_us(host);
    if (!app_protect_start(hook->app, start_tenure, hook)) {
        hook->errors++;
        note_failure(hook, (struct task_stalls){0});
        retry_later(hook);
    }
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
        return LEAD_RUNNING;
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

/* Returns the kill deadline for a task canceled now. After an unplanned loss of the leadership, the
 * lease limits the grace period. */
static uint64_t kill_deadline_us(const struct script_host *host, const struct hook *hook,
                                 bool planned)
{
    uint64_t now_us = host_now_us(host);
    const uint64_t grace_end_us = now_us + hook->lead.grace_us;
    if (planned) {
        return grace_end_us;
    }
    if (!is_lease_valid_at(&host->view, now_us + margin_us(host))) {
        return now_us;
    }
    return min_u64(host->view.lease_until_us - margin_us(host), grace_end_us);
}

void lead_stop(struct hook *hook, const char *reason)
{
    struct script_host *host = hook->app->host;
    deadline_clear(&host->deadlines, &hook->lead.start);
    lead_note_end_of_tenure(hook); /* The function may have returned earlier. */
    struct task *task;
    TAILQ_FOREACH (task, &hook->app->tasks, app_link) {
        if (task->lead == hook && task->parent == NULL) {
            task_cancel(task, ERR_NOT_LEADER, reason, kill_deadline_us(host, hook, true));
        }
    }
}

/* ---- leadership changes ---------------------------------------------------------------------- */

/* Cancels all leader-only work, and its scheduled starts. `planned` means that the lease is still
 * being renewed, as in a transfer, so the work gets its full grace period. */
static void cancel_all(struct script_host *host, const char *reason, bool planned)
{
    struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (hook->kind == HOOK_LEAD) {
            deadline_clear(&host->deadlines, &hook->lead.start);
        }
    }
    struct app *app;
    TAILQ_FOREACH (app, &host->apps, link) {
        struct task *task;
        TAILQ_FOREACH (task, &app->tasks, app_link) {
            task->lease_lost |= task->lead != NULL && !planned;
            if (task->lead != NULL && task->parent == NULL) {
                task_cancel(task, ERR_NOT_LEADER, reason,
                            kill_deadline_us(host, task->lead, planned));
            }
        }
    }
}

static void observe_leadership(const struct script_host *host, bool is_held)
{
    const struct script_observer *observer = &host->options.observer;
    if (observer->lease != NULL) {
        observer->lease(observer->ctx, "leadership", is_held);
    }
}

static void on_leadership_lost(struct script_host *host, const char *reason, bool planned)
{
    observe_leadership(host, false);
    host->leadership.active = false;
    cancel_all(host, reason, planned);
}

static void on_leadership_gained(struct script_host *host)
{
    struct leadership *l = &host->leadership;
    observe_leadership(host, true);
    if (l->token != host->view.token) { /* The new token fences all earlier tenures. */
        l->has_unreported_end = false;
        l->report_id = 0;
    }
    l->active = true;
    l->is_hurried = false;
    l->term = host->view.term;
    l->token = host->view.token;
    struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (hook->kind == HOOK_LEAD) {
            lead_schedule(hook);
        }
    }
}

/* Schedules the next lease check for the time at which the work must be canceled. Once that time
 * has passed, a leader checks periodically. */
static void arm_lease_timer(struct script_host *host)
{
    struct leadership *l = &host->leadership;
    const struct script_view *view = &host->view;
    if (view->role != SCRIPT_LEADER) {
        deadline_clear(&host->deadlines, &l->lease_timer);
        return;
    }
    uint64_t now_us = host_now_us(host);
    uint64_t check_us = now_us + margin_us(host);
    if (is_lease_valid_at(view, now_us + notice_us(host))) {
        check_us = view->lease_until_us - notice_us(host);
    }
    deadline_set(&host->deadlines, &l->lease_timer, check_us);
}

/* Examines tasks instead of hooks, because the tenure of a removed hook may still be stopping. */
static bool has_uninterruptible_work(const struct script_host *host)
{
    const struct app *app;
    TAILQ_FOREACH (app, &host->apps, link) {
        const struct task *task;
        TAILQ_FOREACH (task, &app->tasks, app_link) {
            if (task->lead != NULL && !task->lead->lead.is_interruptible) {
                return true;
            }
        }
    }
    return false;
}

/* Logs that the lease has run out, and emits the event that the event history records. */
static void report_lapse(struct script_host *host)
{
    log_info(host->options.log, "stopping leader-only tasks: lease was not renewed in time",
             log_u64("term", host->leadership.term));
    if (!has_uninterruptible_work(host)) {
        return;
    }
    struct buffer fields = {0};
    write_map(&fields, 1);
    write_text(&fields, "expired_ms");
    write_u64(&fields, host->leadership.lease_until_us / 1000);
    hooks_emit(host, "moonkeeper.leader_lapse", buffer_bytes(&fields));
    buffer_close(&fields);
}

/* Ends what belongs to an earlier token: a transfer, and the gauges that leader-only work has
 * opened. */
static void note_token(struct script_host *host)
{
    struct leadership *l = &host->leadership;
    const struct script_view *view = &host->view;
    if (l->ended_token != 0 && view->token != 0 && view->token != l->ended_token) {
        l->ended_token = 0;
    }
    if (view->token != l->view_token) {
        l->view_token = view->token;
        metrics_end_holder(host, METRIC_LEADER);
    }
}

void lead_update(struct script_host *host)
{
    struct leadership *l = &host->leadership;
    const struct script_view *view = &host->view;
    note_token(host);
    bool is_leader = view->role == SCRIPT_LEADER && view->leader_ready && view->token != 0;
    uint64_t needed_us = host_now_us(host) + notice_us(host);
    bool leased = is_lease_valid_at(view, needed_us);
    bool may_work = is_leader && leased && view->token != l->ended_token;
    if (l->active && (!may_work || view->token != l->token)) {
        /* The last valid lease shows whether this is a lapse. The view cannot, because after a long
         * pause the node may already be a follower, whose view has no lease. */
        if (l->lease_until_us <= needed_us && l->tasks > 0) {
            report_lapse(host);
        }
        on_leadership_lost(host, is_leader && !leased ? reason_lease_expired : reason_not_leader,
                           false);
    }
    if (leased) {
        l->lease_until_us = view->lease_until_us;
    }
    /* Work that is stopping for a transfer has its full grace period only while the lease lasts. */
    if (!l->active && l->tasks > 0 && !leased) {
        cancel_all(host, reason_lease_expired, false);
    }
    if (!l->active && may_work && !host->shutting_down) {
        on_leadership_gained(host);
    }
    arm_lease_timer(host);
}

static void on_lease_timer(struct deadline *d)
{
    struct leadership *l =
        (struct leadership *)((char *)d - offsetof(struct leadership, lease_timer));
    struct script_host *host =
        (struct script_host *)((char *)l - offsetof(struct script_host, leadership));
    inbox_view(&host->inbox, &host->view);
    lead_update(host);
}

void lead_init(struct script_host *host)
{
    host->leadership.lease_timer.fire = on_lease_timer;
    host->leadership.on_task_start = lead_attach_task;
    host->leadership.on_task_end = lead_detach_task;
}

void lead_end_work(struct script_host *host, const char *reason)
{
    struct leadership *l = &host->leadership;
    l->ended_token = host->view.token;
    l->idle_wanted = true;
    if (l->active) {
        on_leadership_lost(host, reason != NULL ? reason : reason_transfer, true);
    }
    lead_notify_if_idle(host);
}

void lead_hurry_work(struct script_host *host)
{
    uint64_t end_us = host_now_us(host) + SCRIPT_URGENT_GRACE_US;
    struct app *app;
    TAILQ_FOREACH (app, &host->apps, link) {
        struct task *task;
        TAILQ_FOREACH (task, &app->tasks, app_link) {
            /* Work that is denied its grace period is not to blame for being killed. */
            if (task->lead != NULL && task->lead->lead.grace_us > SCRIPT_URGENT_GRACE_US) {
                task->lease_lost = true;
                task_set_kill_deadline(task, end_us, "killed: the leader is unhealthy");
            }
        }
    }
    host->leadership.is_hurried = true;
    lead_notify_if_idle(host);
}

void lead_resume_work(struct script_host *host)
{
    host->leadership.ended_token = 0;
    host->leadership.idle_wanted = false;
    lead_update(host);
}
