/* The lists of hooks, apps, metrics and health problems that other threads read. */
#ifndef MK_SCRIPT_STATUS_STATUS_H
#define MK_SCRIPT_STATUS_STATUS_H

#include "script/core/host.h"

/* Publishes all four lists. It is called periodically, and wherever a client may ask for the result
 * of a change at once, as after a reload. */
void status_publish(struct script_host *host);

#endif
