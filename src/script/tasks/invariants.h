/* Invariants of tasks and of what they own. They hold between two runs of the host. */
#ifndef MK_SCRIPT_TASKS_INVARIANTS_H
#define MK_SCRIPT_TASKS_INVARIANTS_H

#include "script/core/host.h"

/* These abort if an invariant of the app's tasks, or of the host's tables, does not hold. */
void tasks_check_app(const struct app *app);
void tasks_check_host(const struct script_host *host);

#endif
