#include "script/tasks/stalls.h"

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

static void add_timeout(struct task_stalls *stalls, uint64_t since_us, uint64_t now_us)
{
    /* A pause within the call must not count in addition to the call. A completed pause is
     * withdrawn, and advancing active_us discards the pause that is still in progress. */
    if (stalls->pause_end_us > since_us) {
        stalls->pause_us = stalls->previous_pause_us;
        stalls->pause_end_us = 0;
    }
    stalls->active_us = now_us;
    /* Calls can overlap, so only the time after the last timeout is new. This call may also have
     * spanned the gaps between earlier ones, so the total is at least its own length. */
    const uint64_t new_us = now_us - max_u64(since_us, stalls->timeouts_end_us);
    stalls->timeouts_us = max_u64(stalls->timeouts_us + new_us, now_us - since_us);
    stalls->timeouts_end_us = now_us;
}

void stalls_note_timeout(struct task *task, uint64_t since_us)
{
    const uint64_t now_us = host_now_us(task->app->host);
    for (; task != NULL; task = task->parent) {
        if (task_has(task, TRAIT_OWNER)) {
            add_timeout(&task->stalls, since_us, now_us);
        }
    }
}

void stalls_note_request_timeout(struct task *task)
{
    /* A timeout is an ordinary result of a blocking call, and of a wait for the output of a
     * program, which has no span. */
    if (task->request != NULL && !task->request->what.is_blocking) {
        stalls_note_timeout(task, task->waiting_since_us);
    }
}

uint64_t stalls_total_us(const struct task_stalls *stalls)
{
    return stalls->pause_us + stalls->timeouts_us;
}
