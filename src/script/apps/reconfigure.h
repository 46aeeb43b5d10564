/* Applies a new configuration to a running app through its mk.config.on_change handler. */
#ifndef MK_SCRIPT_APPS_RECONFIGURE_H
#define MK_SCRIPT_APPS_RECONFIGURE_H

#include "script/core/host.h"

enum reconfigure_outcome {
    RECONFIGURE_PENDING,
    RECONFIGURE_APPLIED,
    RECONFIGURE_REJECTED, /* the previous configuration remains in effect */
    RECONFIGURE_RESTART,  /* the handler is missing, declined the change or did not finish */
};

struct reconfiguration {
    struct app *app;
    struct bytes config; /* MessagePack map, or empty */
    struct script_version version;
    struct errmsg *errmsg; /* receives the reason for a rejection */
    enum reconfigure_outcome outcome;
};

/* Starts the handler as a task of the app. *r and its referents must remain valid while the outcome
 * is pending. The caller updates app->config, and clears app->is_applying_settings once the outcome
 * is known. */
void reconfigure_start(struct reconfiguration *r);

#endif
