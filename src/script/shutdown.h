/* The orderly shutdown of a script host, in which hooks and leader-only work get time to finish. */
#ifndef MK_SCRIPT_SHUTDOWN_H
#define MK_SCRIPT_SHUTDOWN_H

#include <stdint.h>

struct script_host;

void shutdown_init(struct script_host *host);
/* Stops leader-only work and notifies the apps, unless a shutdown has already begun. The shutdown may
 * last beyond deadline_us if the apps have requested more time. */
void shutdown_begin(struct script_host *host, uint64_t deadline_us);
/* Marks the shutdown as finished if its work is done, and otherwise adjusts its deadline. Called
 * after each run during a shutdown. */
void shutdown_update(struct script_host *host);

#endif
