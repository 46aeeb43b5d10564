/* Invariants of hooks, their positions and leader-only work. They hold between two runs of the host. */
#ifndef MK_SCRIPT_HOOKS_INVARIANTS_H
#define MK_SCRIPT_HOOKS_INVARIANTS_H

#include "script/core/host.h"

/* These abort if an invariant of the app's hooks, or of the state that apps share, does not hold. */
void hooks_check_app(struct app *app);
void hooks_check_host(const struct script_host *host);

#endif
