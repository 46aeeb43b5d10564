/* The lists of hooks, apps, metrics and health problems that other threads read. */
#ifndef MK_SCRIPT_HOOKS_STATUS_H
#define MK_SCRIPT_HOOKS_STATUS_H

#include "script/core/host.h"

/* Publishes the hook list, app list and metrics to other threads. Called periodically, after the
 * last app has started, and before a reload completes. */
void status_publish(struct script_host *host);

#endif
