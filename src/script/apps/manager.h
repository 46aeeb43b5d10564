/* Host side of the app manager, a built-in app that loads deployed apps and supervises all others.
 * Its policies are in lua/moonkeeper/apps, and its primitives are in apps/manager_api.c.
 *
 * The manager is not in the host's list of apps, so it is neither reloaded nor listed. */
#ifndef MK_SCRIPT_APPS_MANAGER_H
#define MK_SCRIPT_APPS_MANAGER_H

#include <stdatomic.h>

#include "script/apps/lifecycle.h"

struct manager {
    struct app *app;
    struct app_specs configured; /* the apps in the node's configuration */
    bool deployed_apps;          /* this node runs deployed apps */
    atomic_bool is_witness;      /* overrides deployed_apps; other threads read it */
    bool app_console;            /* this node allows `moonkeeper apps console` */
    bool event_history;          /* this node keeps an event history */
    bool suspended;              /* see struct script_reload */
    bool caught_up;              /* the initial startup of the deployed apps is complete */
    /* Event counters. */
    uint64_t revision; /* calls of manager_notify() */
    /* Number of changes to the mk.apps state machine; 0 until it is installed. */
    uint64_t deployments;
    uint64_t reloads;  /* number of configuration reloads */
    uint64_t restarts; /* forced reloads */

    struct task_list waiters; /* tasks waiting for the next revision */
};

/* All of these functions accept a host without a manager. */

/* Wakes the manager after a change that it may have to act on. */
void manager_notify(struct script_host *host);
/* Records a change of the mk.apps state machine. */
void manager_on_deployment(struct script_host *host);
/* Records the start of a reload of the configuration. */
void manager_on_reload(struct script_host *host, const struct reload *reload);
/* Returns true if this process has not yet tried to start the deployed apps, or has not yet applied
 * enough of the log to know whether there are any. */
bool manager_is_catching_up(const struct script_host *host);
void manager_close(struct script_host *host);

#endif
