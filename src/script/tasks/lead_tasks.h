/* Checks and observes the tasks of leader-only work, which lead/lead.h starts and stops. */
#ifndef MK_SCRIPT_TASKS_LEAD_TASKS_H
#define MK_SCRIPT_TASKS_LEAD_TASKS_H

#include "script/core/host.h"

/* Checks the lease before each time slice of a leader-only task, because the process may have been
 * suspended (SIGSTOP). If the latest view confirms that the lease has expired, stops the tasks
 * immediately. */
void lead_check_lease(struct script_host *host);

/* These pass the start of a tenure, and the requests and time slices of its tasks, to the observer. */
void lead_observe_start(const struct hook *hook);
void lead_observe_request(const struct hook *hook, const struct script_request *request);
void lead_observe_slice(const struct task *task);

#endif
