/* Measures for how long an owner (failure.h) has been stalled. lua/moonkeeper/work/stability.lua
 * uses that time to recognize work that makes no progress. It is the sum of two parts:
 *
 *   - all the time that the owner or its descendants have spent in calls that timed out;
 *   - the longest other pause, in which none of these tasks ran and none had a process.
 *
 * A receive that has timed out was only idle if its socket later receives data, so its time is
 * then withdrawn. The same applies to mk.task.with_timeout around a receive. */
#ifndef MK_SCRIPT_TASKS_STALLS_H
#define MK_SCRIPT_TASKS_STALLS_H

#include <stdint.h>

struct task;

enum timeout_kind { TIMEOUT_FINAL, TIMEOUT_WITHDRAWABLE };

/* The time in a set of calls that timed out. */
struct timeout_tally {
    uint64_t total_us;
    uint64_t end_us; /* when the last of them ended */
};

struct task_stalls {
    uint64_t active_us; /* when the task or a descendant last ran */
    /* The remaining fields are zero, except in an owner. */
    uint64_t pause_us;          /* longest pause */
    uint64_t pause_end_us;      /* when it ended */
    uint64_t previous_pause_us; /* longest pause before that one */
    struct timeout_tally timeouts;
    /* A withdrawn receive may have overlapped other calls, whose time must remain. */
    struct timeout_tally final_timeouts;
};

/* Records that the task is about to run. */
void stalls_note_activity(struct task *task, uint64_t now_us);
/* Records that a call of the task, which began at since_us, has just timed out. */
void stalls_note_timeout(struct task *task, enum timeout_kind kind, uint64_t since_us);
/* Does the same for the request for which the task is waiting, unless a timeout is one of its ordinary
 * results. */
void stalls_note_request_timeout(struct task *task);
/* Takes back up to this much of the time in withdrawable timeouts. */
void stalls_withdraw_timeouts(struct task *task, uint64_t length_us);
uint64_t stalls_timeouts_us(const struct task_stalls *stalls);
uint64_t stalls_total_us(const struct task_stalls *stalls);

#endif
