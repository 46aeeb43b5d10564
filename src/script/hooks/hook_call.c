/* Hook invocation: dispatch, completion and statistics. */
#include <inttypes.h>
#include <lauxlib.h>
#include <stdlib.h>
#include <string.h>

#include "base/assert.h"
#include "base/min.h"
#include "base/text.h"
#include "script/core/app.h"
#include "script/hooks/hook.h"
#include "script/hooks/states.h"
#include "script/hooks/uncaught.h"
#include "script/tasks/failure.h"
#include "script/tasks/span.h"

/* ---- start ----------------------------------------------------------------------------------- */

bool hook_is_repeated(const struct hook *hook)
{
    return hook->kind == HOOK_COMMIT || hook->events.group != GROUP_NONE;
}

void hook_spawn_call(lua_State *L, struct hook *hook)
{
    ASSERT(hook->call == NULL);
    /* A repeated call handles an error in any of its tasks by being repeated. If a task owns the
     * hook, however, the errors pass to that task. */
    const bool handles_errors = hook_is_repeated(hook) && hook->owner == NULL;
    struct task_spec spec = {.role = handles_errors ? TASK_REPEATED_HOOK : TASK_HOOK,
                             .parent = hook->owner,
                             .work_id = hook->work_id,
                             .where = hook->where,
                             .on_finish = hook_on_call_finished,
                             .owner = hook};
    hook->call = task_spawn(L, &spec, 1);
    hook_restrict_call(L, hook);
}

enum call_outcome { CALL_SUCCEEDED, CALL_FAILED, CALL_INTERRUPTED };

/* Records the outcome of a call, and schedules its repetition or moves on to the next event. */
static void end_call(struct hook *hook, enum call_outcome outcome)
{
    if (outcome == CALL_SUCCEEDED) {
        hook->failures.count = 0;
    } else if (outcome == CALL_FAILED) {
        hook_count_failure(hook);
    }
    if (outcome != CALL_SUCCEEDED && hook_is_repeated(hook) && hook->state == HOOK_ON) {
        hook_back_off(hook);
    }
    if (hook->events.group != GROUP_NONE) {
        states_end_call(hook, outcome == CALL_SUCCEEDED);
    } else if (hook->kind == HOOK_COMMIT && outcome == CALL_SUCCEEDED) {
        commit_hook_advance(hook);
    }
    if (hook->once && outcome == CALL_SUCCEEDED && !hook->commits.is_gap_called) {
        hook_remove(hook);
    }
    hook_wake(hook);
}

void hook_invoke(struct hook *hook, lua_CFunction start, void *arg)
{
    struct script_host *host = hook->app->host;
    hook->calls++;
    if (!app_protect_start(hook->app, start, arg)) {
        hook->call_start_us = host_now_us(host);
        text_copy(hook->failures.message, sizeof hook->failures.message,
                  "cannot start the call; see the log");
        end_call(hook, CALL_FAILED);
        return;
    }
    hook->call_start_us = hook->call->created_us;
    if (hook->timeout_us != 0) {
        const uint64_t from_us =
            hook->events.group != GROUP_NONE ? states_timeout_start_us(hook) : hook->call_start_us;
        deadline_set(&host->deadlines, &hook->timeout, from_us + hook->timeout_us);
    }
}

bool hook_can_dispatch(const struct hook *hook)
{
    /* A main chunk or a handler of settings that has only been preempted may yet register a hook that
     * must run first, or remove a hook whose position this hook needs. */
    if (hook_is_repeated(hook) && (hook->app->state == APP_STARTING || hook->app->defers_hooks)) {
        return false;
    }
    enum app_phase phase = hook->app->phase;
    return phase == APP_LIVE || (phase == APP_PAUSED && hook->kind == HOOK_LEAD);
}

void hook_dispatch(struct hook *hook)
{
    if (hook->call != NULL || hook->lead.tasks > 0) {
        return;
    }
    if (hook->removed) {
        hook_release(hook);
        return;
    }
    if (hook->state != HOOK_ON || !hook_can_dispatch(hook)) {
        return;
    }
    switch (hook->kind) {
    case HOOK_EVENT:
        event_hook_dispatch(hook);
        break;
    case HOOK_COMMIT:
        commit_hook_dispatch(hook);
        break;
    case HOOK_LEAD:
        lead_dispatch(hook);
        break;
    }
}

/* ---- completion ------------------------------------------------------------------------------ */

static void report_timeout(const struct hook *hook, const struct task *task)
{
    static const char remedy[] = "; use mk.while_leader for long-running work of the leader";
    char cause[sizeof task->cancel_reason + sizeof hook->open_call + sizeof remedy];
    char text[FAILURE_TEXT_BYTES];
    snprintf(cause, sizeof cause, "%s%s%s%s", task->cancel_reason,
             hook->open_call[0] != 0 ? ": " : "", hook->open_call,
             task->promotion_term != 0 ? remedy : "");
    uncaught_handle(hook->app, task, task->where, failure_describe(task, cause, text), NULL,
                    hook->app->errors + 1);
}

/* Returns true if the call was cut short by a planned stop, such as the stop of its app, and not by
 * an error in one of its tasks. */
static bool was_stopped_by_plan(const struct task *task)
{
    return task->ending.is_interrupted ||
           (task->app->phase == APP_STOPPING && task->canceled == ERR_CANCELED &&
            task->ending.fault != FAULT_DESCENDANT);
}

static enum call_outcome judge_call(const struct hook *hook, const struct task *task,
                                    bool timed_out)
{
    if (hook->kind == HOOK_COMMIT && was_stopped_by_plan(task)) {
        return CALL_INTERRUPTED;
    }
    if (task->outcome == TASK_FAILED && failure_is_superseded(task)) {
        return CALL_INTERRUPTED;
    }
    if (task->outcome == TASK_FAILED || task->outcome == TASK_WAS_KILLED || timed_out) {
        return CALL_FAILED;
    }
    /* A call that has caught its cancellation and returned may not have done its work. */
    return task->canceled == ERR_OK ? CALL_SUCCEEDED : CALL_INTERRUPTED;
}

void hook_on_call_finished(struct task *task)
{
    struct hook *hook = task->owner;
    struct script_host *host = hook->app->host;
    ASSERT(hook->call == task);
    uint64_t took_us = host_now_us(host) - hook->call_start_us;
    hook->durations_us[(hook->calls - 1) % HOOK_DURATIONS] = (uint32_t)min_u64(took_us, UINT32_MAX);
    histogram_add(&hook->durations, took_us);
    if (hook->kind == HOOK_COMMIT) {
        span_add_commit_call(task, &hook->origin, took_us, &hook->commits.traced);
    }
    hook->killed += task->outcome == TASK_WAS_KILLED;
    hook->call = NULL;
    deadline_clear(&host->deadlines, &hook->timeout);
    /* A call that catches its timeout and returns is not reported. If it had returned before the
     * timeout, however, its children have been canceled. */
    bool timed_out =
        task->canceled == ERR_TIMEOUT && (task->outcome == TASK_WAS_CANCELED || hook->had_returned);
    if (timed_out) {
        report_timeout(hook, task);
    }
    if (hook->kind == HOOK_COMMIT && !commit_hook_end_batch(hook, task)) {
        hook_wake(hook); /* The entries are delivered again, without counting a failure. */
        return;
    }
    end_call(hook, judge_call(hook, task, timed_out));
    if (hook->kind == HOOK_LEAD) {
        lead_on_finished(hook, task);
    }
}

/* ---- statistics ------------------------------------------------------------------------------ */

uint64_t hook_p99_us(const struct hook *hook)
{
    uint64_t ended = hook->calls - (hook->call != NULL);
    size_t count = ended < HOOK_DURATIONS ? (size_t)ended : HOOK_DURATIONS;
    if (count == 0) {
        return 0;
    }
    /* The p99 is the duration of rank ceil(0.99 * count) in ascending order. An insertion sort
     * collects the durations from the longest down to that one. */
    uint32_t longest[HOOK_DURATIONS / 100 + 1] = {0};
    const size_t rank = (count * 99 + 99) / 100;
    const size_t kept = count - rank + 1;
    for (size_t i = 0; i < count; i++) {
        uint32_t moving_us = hook->durations_us[i];
        for (size_t at = 0; at < kept && moving_us > 0; at++) {
            if (moving_us > longest[at]) {
                uint32_t shorter_us = longest[at];
                longest[at] = moving_us;
                moving_us = shorter_us;
            }
        }
    }
    return longest[kept - 1];
}

uint64_t hook_lag(const struct hook *hook)
{
    if (hook->kind == HOOK_EVENT) {
        return event_hook_lag(hook);
    }
    return hook->kind == HOOK_COMMIT ? commit_hook_lag(hook) : 0;
}

const char *hook_state_name(enum hook_state state)
{
    static const char *const names[] = {"on", "off"};
    return names[state];
}
