/* Enables the event history in some runs, and checks that all members end up with the same list of
 * events. */
#ifndef MK_SWARM_EVENT_HISTORY_H
#define MK_SWARM_EVENT_HISTORY_H

#include "sim/cluster.h"

struct swarm_event_history {
    bool enabled;
    struct buffer events[SIM_NET_HOSTS_MAX]; /* latest reply by host; empty after an error */
};

/* Determines from the seed whether this run keeps an event history, and adjusts the options
 * accordingly. Call it after the scripts and deployments have been configured. */
void swarm_event_history_configure(struct swarm_event_history *h, struct cluster_options *options);
/* Returns true once all running members have returned the same events. Advance the simulation
 * between calls. h must outlive the cluster. */
bool swarm_event_history_poll(struct swarm_event_history *h, struct cluster *c);
void swarm_event_history_close(struct swarm_event_history *h);

#endif
