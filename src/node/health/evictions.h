/* Reports the client connections that listeners close to enforce the budget (auth/budget.h).
 * Private to src/node. */
#ifndef MK_NODE_HEALTH_EVICTIONS_H
#define MK_NODE_HEALTH_EVICTIONS_H

#include "auth/share.h"

struct node;
struct problems;

/* The latest eviction. */
struct evictions {
    share_id user;
    uint64_t shown_until_us;
};

/* Reports the latest eviction for a minute after node_record_eviction(). */
void evictions_check_health(struct node *n, struct problems *out);

#endif
