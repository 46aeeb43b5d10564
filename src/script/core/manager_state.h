/* The state that the host shares with the app manager (apps/manager.h). */
#ifndef MK_SCRIPT_CORE_MANAGER_STATE_H
#define MK_SCRIPT_CORE_MANAGER_STATE_H

#include "script/core/host.h"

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

/* Returns true if this process has not yet tried to start the deployed apps, or has not yet applied
 * enough of the log to know whether there are any. */
bool manager_is_catching_up(const struct script_host *host);

#endif
