/* The liveness mode of the swarm. A cluster with the default settings runs leader-only work, a
 * worker, a singleton and cron jobs while one kind of delay (a condition) is injected. No process
 * crashes and no frame is dropped, so the work must not be interrupted:
 *
 *   - Under a tolerated condition, there is no election, no program is stopped, and no node reports
 *     a problem more severe than a warning.
 *   - Under the other conditions, elections may restart the worker on the leader. All other
 *     programs must continue.
 *
 * Under every condition, the cron jobs and the clients must make progress, and the invariants of
 * the safety checker apply. */
#ifndef MK_SWARM_LIVENESS_H
#define MK_SWARM_LIVENESS_H

#include "swarm/swarm.h"

/* The seed modulo this number selects the condition. */
enum { SWARM_LIVENESS_CONDITIONS = 8, SWARM_LIVENESS_TOLERATED_CONDITIONS = 4 };

/* Runs one seed. settings is the text of a valid configuration file that overrides the defaults, or
 * NULL. On failure, appends a report to out. */
void swarm_run_liveness(const struct swarm_options *options, const char *settings,
                        struct swarm_result *result, struct buffer *out);

#endif
