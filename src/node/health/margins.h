/* Warns when measured delays approach the limit that the timeouts allow. Private to src/node. */
#ifndef MK_NODE_HEALTH_MARGINS_H
#define MK_NODE_HEALTH_MARGINS_H

struct node;
struct problems;

/* Adds slow_network and slow_disk if round trips or disk syncs use half of the margin. */
void margins_check_health(struct node *n, struct problems *out);

#endif
