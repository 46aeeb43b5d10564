/* Delegates the leader lease to external processes (`moonkeeper lead`), which renew it
 * periodically. Private to src/node. */
#ifndef MK_NODE_REQUESTS_DELEGATED_LEASE_H
#define MK_NODE_REQUESTS_DELEGATED_LEASE_H

#include "base/bytes.h"
#include "base/err.h"

struct node;

enum { DELEGATED_LEASES_MAX = 64 };

struct delegated_leases {
    struct delegated_lease {
        uint64_t holder;   /* Holder ID. */
        uint64_t until_us; /* Expiration time; 0 marks a free slot. */
    } slots[DELEGATED_LEASES_MAX];
};

/* Renews a holder's lease, or releases it if done is set, and writes the reply. Errors: BUSY (too
 * many holders). */
enum err delegated_lease_request(struct node *n, uint64_t holder, bool done, struct buffer *result);
/* Saves raft_delegated_until() in the guardian page, so that it survives a restart. */
void delegated_lease_save_inherited(struct node *n);
bool delegated_lease_is_active(const struct node *n);
uint64_t delegated_lease_until(const struct node *n);

#endif
