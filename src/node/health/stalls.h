/* Remembers the latest stall of each kind, so that the end of a lease can be explained afterward
 * (lua/moonkeeper/apps/history/lapse.lua). Private to src/node. */
#ifndef MK_NODE_HEALTH_STALLS_H
#define MK_NODE_HEALTH_STALLS_H

#include <stdint.h>

#include "base/bytes.h"

struct node;

enum stall_kind {
    STALL_PAUSE,    /* The consensus thread did not run. */
    STALL_NETWORK,  /* No majority of the voters was reachable. */
    STALL_DISK,     /* A write to the local disk did not complete. */
    STALL_SCRIPTS,  /* The script thread was blocked. */
    STALL_COMMIT,   /* An entry was not committed. */
    STALL_ELECTION, /* No leader was known. */
    STALL_KINDS,
};

struct stall_record {
    uint64_t duration_us; /* 0 if there has been no stall. */
    uint64_t seen_us;     /* Last time at which the stall was observed. */
};

struct stalls {
    uint64_t ran_us; /* Time of the last pause check. */
    uint64_t due_us; /* Time by which a timer causes the next check; 0 if none does. */
    struct stall_record latest[STALL_KINDS];
};

/* Records a pause if this call is overdue. Must be called in each turn. */
void stalls_detect_pause(struct node *n, uint64_t now_us);
/* Records the stalls that the current health sample shows. */
void stalls_sample(struct node *n);
/* Writes {leader_lease_ms, latest = {KIND = {duration_ms, age_ms}}}. */
void stalls_write(struct node *n, struct buffer *out);

#endif
