#include "script/tasks/stalls.h"

#include <string.h>

#include "base/min.h"
#include "script/tasks/process.h"
#include "script/tasks/span.h"
#include "script/tasks/task.h"

void stalls_note_activity(struct task *task, uint64_t now_us)
{
    enum { PAUSE_MIN_US = 1000000 }; /* Keeps the search for processes off the hot path. */
    for (; task != NULL; task = task->parent) {
        struct task_stalls *stalls = &task->stalls;
        const uint64_t gap_us = now_us - stalls->active_us;
        const bool is_longest = gap_us > PAUSE_MIN_US && gap_us > stalls->pause_us;
        if (task_has(task, TRAIT_OWNER) && is_longest && !process_exists_under(task)) {
            stalls->previous_pause_us = stalls->pause_us;
            stalls->pause_us = gap_us;
            stalls->pause_end_us = now_us;
        }
        stalls->active_us = now_us;
    }
}

static void add_to_tally(struct timeout_tally *tally, uint64_t since_us, uint64_t now_us)
{
    /* Calls can overlap, so only the time after the last timeout is new. This call may also have
     * spanned the gaps between earlier ones, so the total is at least its own length. */
    const uint64_t new_us = now_us - max_u64(since_us, tally->end_us);
    tally->total_us = max_u64(tally->total_us + new_us, now_us - since_us);
    tally->end_us = now_us;
}

static void add_timeout(struct task_stalls *stalls, enum timeout_kind kind, uint64_t since_us,
                        uint64_t now_us)
{
    /* A pause within the call must not count in addition to the call. A completed pause is
     * withdrawn, and advancing active_us discards the pause that is still in progress. */
    if (stalls->pause_end_us > since_us) {
        stalls->pause_us = stalls->previous_pause_us;
        stalls->pause_end_us = 0;
    }
    stalls->active_us = now_us;
    add_to_tally(&stalls->timeouts, since_us, now_us);
    if (kind == TIMEOUT_FINAL) {
        add_to_tally(&stalls->final_timeouts, since_us, now_us);
    }
}

void stalls_note_timeout(struct task *task, enum timeout_kind kind, uint64_t since_us)
{
    const uint64_t now_us = host_now_us(task->app->host);
    for (; task != NULL; task = task->parent) {
        if (task_has(task, TRAIT_OWNER)) {
            add_timeout(&task->stalls, kind, since_us, now_us);
        }
    }
}

void stalls_note_request_timeout(struct task *task)
{
    /* A timeout is an ordinary result of a blocking call, and of a wait for the output of a
     * program, which has no span. */
    if (task->request == NULL || task->request->what.is_blocking) {
        return;
    }
    const struct action *what = &task->request->what;
    const bool is_receive = what->kind == ACTION_SOCKET && strcmp(what->call, "receive") == 0;
    stalls_note_timeout(task, is_receive ? TIMEOUT_WITHDRAWABLE : TIMEOUT_FINAL,
                        task->waiting_since_us);
}

void stalls_withdraw_timeouts(struct task *task, uint64_t length_us)
{
    for (; task != NULL; task = task->parent) {
        struct timeout_tally *tally = &task->stalls.timeouts;
        tally->total_us -= min_u64(length_us, tally->total_us);
    }
}

uint64_t stalls_timeouts_us(const struct task_stalls *stalls)
{
    return max_u64(stalls->timeouts.total_us, stalls->final_timeouts.total_us);
}

uint64_t stalls_total_us(const struct task_stalls *stalls)
{
    return stalls->pause_us + stalls_timeouts_us(stalls);
}
