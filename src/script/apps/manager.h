/* Host side of the app manager, a built-in app that loads deployed apps and supervises all others.
 * Its policies are in lua/moonkeeper/apps, and its primitives are in apps/manager_api.c.
 *
 * The manager is not in the host's list of apps, so it is neither reloaded nor listed. */
#ifndef MK_SCRIPT_APPS_MANAGER_H
#define MK_SCRIPT_APPS_MANAGER_H

#include "script/core/manager_state.h"

/* Opens "moonkeeper.apps.host". Stack: [-0, +1]. Raises: out of memory. */
int manager_api_open(lua_State *L);

/* The following functions accept a host without a manager. */

/* Records a change of the mk.apps state machine. */
void manager_on_deployment(struct script_host *host);
/* Records the start of a reload of the configuration. */
void manager_on_reload(struct script_host *host, const struct reload *reload);
void manager_close(struct script_host *host);

#endif
