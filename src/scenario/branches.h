/* Lets several schedules of one seed share the part of the simulation that precedes their faults.
 *
 * One process, the trunk, runs the test with all schedules armed. When the first fault of a
 * schedule is due, the trunk forks. The child injects that schedule and finishes the test, while
 * the trunk continues without faults. Simulation has no threads or open files, so the child behaves
 * exactly like a run that had only that schedule from the start. */
#ifndef MK_SCENARIO_BRANCHES_H
#define MK_SCENARIO_BRANCHES_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"

struct branch {
    const char *schedule;
    int result_file; /* receives what the child writes to result_pipe; -1 if it is unavailable */
    bool is_taken;   /* the trunk has tried to fork for this schedule */
};

/* A zeroed structure is empty. */
struct branches {
    struct branch *at;
    uint32_t count;
    uint32_t children_max;    /* number of children that run at the same time; at least 1 */
    int result_pipe;          /* the trunk's pipe to the runner */
    uint32_t taken;           /* number of branches with is_taken */
    uint32_t children;        /* number of children that have not been waited for */
    const struct branch *own; /* the branch that this child injects; NULL in the trunk */
};

/* ---- in the runner ---- */

/* Adds a schedule, which is borrowed until branches_close(). */
void branches_add(struct branches *b, const char *schedule);
/* Appends what the child of a schedule has written, which is nothing if there was no child. */
void branches_read_result(const struct branches *b, uint32_t index, struct buffer *out);
void branches_close(struct branches *b);

/* ---- in the trunk and its children ---- */

/* Forks at the first call for a schedule. Returns true in the process that injects that schedule.
 * Once every schedule is taken, the trunk waits for its children and exits instead of returning. */
bool branches_take(struct branches *b, uint32_t index);
/* Waits for the children, which would be killed if the trunk exited. */
void branches_wait(struct branches *b);

#endif
