/* Checks in the operations mode that the nodes report an error if work is down, and only then.
 *
 * Work that has been down without an operator's order for 30 s beyond its documented reporting time
 * must have an error on a reachable node. Without a fault, only the work that never succeeds may have
 * one. The state of the work comes from the programs that ran and from the model, not from a node. */
#ifndef MK_SWARM_REPORTS_H
#define MK_SWARM_REPORTS_H

#include "swarm/job_model.h"

struct problem;

/* Any outage of this length is checked. */
enum { REPORTS_OUTAGE_US = 65000000 };

/* Zero-initialize this structure. Each time is the latest at which the work was up or excused. */
struct reports {
    bool is_disturbed; /* a fault or a broken program has been injected */
    uint64_t worker_up_us[JOB_WORKERS];
    uint64_t cron_up_us;
    uint64_t tasks_up_us;
    uint64_t disabled_us; /* a node had a critical problem */
};

/* Returns true for the problems of the work that never succeeds. */
bool reports_is_expected(const struct problem *problem);
/* Compares the problems with the work. Call it several times per second. */
void reports_poll(struct reports *r, const struct job_model *m);

#endif
