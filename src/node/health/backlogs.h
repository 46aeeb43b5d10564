/* Reports the backlogs of durable subscriptions. Private to src/node. */
#ifndef MK_NODE_HEALTH_BACKLOGS_H
#define MK_NODE_HEALTH_BACKLOGS_H

#include "base/bytes.h"

struct node;
struct problems;

/* Appends the list described at subscriptions_write_status(). */
void backlogs_write_status(struct node *n, struct buffer *out);
/* Adds the problems of all subscriptions. They are cluster-wide, so only the leader reports them. */
void backlogs_check_health(struct node *n, struct problems *out);

#endif
