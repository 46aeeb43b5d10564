/* Detects an app that cannot continue in its Lua state, because its live data fills the heap.
 *
 * A failed allocation alone proves nothing: it may be too large, or requests of clients may be using
 * the heap for a moment. An exhausted app is marked as failed, so the app manager restarts it. */
#ifndef MK_SCRIPT_TASKS_MEMORY_PRESSURE_H
#define MK_SCRIPT_TASKS_MEMORY_PRESSURE_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "script/core/location.h"

struct app;
struct memory;
struct problems;
struct task;

/* Background work is any task that does not serve the request of a client. */
struct memory_pressure {
    bool has_lost_task;   /* since the last update, a memory error has ended background work */
    size_t lacking_bytes; /* allocation that background work was refused since then, or 0 */
    uint32_t refusals;    /* consecutive refusals that a full collection has not made room for */
    uint64_t excused_us;  /* since when requests have explained a full heap */
    size_t excused_bytes; /* size of the heap at that time, or 0 if they have not */
    uint64_t pressure_us; /* last time at which the heap was under pressure */
    struct task_location refused_at; /* latest line of background work that lacked memory */
    bool refuses_starts;             /* see app_protect_start() */
    bool is_high;                    /* the app is reported as low on memory */
    uint64_t step_us;                /* time of the next forced step of the collector */
};

/* Records the line of the running task. Lua calls no message handler for a memory error, so this is
 * the last moment at which the line is known. See struct memory. */
void memory_pressure_on_refusal(struct memory *memory, size_t held_bytes);
/* Notes an uncaught error. task may be NULL. */
void memory_pressure_on_error(struct app *app, const struct task *task, const char *message);
/* Call this after each time slice of a task. */
void memory_pressure_on_slice(const struct task *task);
/* Call this after each run of the host. It may collect garbage. */
void memory_pressure_update(struct app *app);
void memory_pressure_check_health(const struct app *app, struct problems *out);

#endif
