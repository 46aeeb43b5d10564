/* Delegates the leader lease to external processes (`moonkeeper lead`), which renew it
 * periodically. Private to src/node. */
#ifndef MK_NODE_REQUESTS_DELEGATED_LEASE_H
#define MK_NODE_REQUESTS_DELEGATED_LEASE_H

#include "base/bytes.h"
#include "base/err.h"
#include "node/requests/leader_runs.h"

struct node;

enum { DELEGATED_LEASES_MAX = 64 };

/* The phases of a delegated lease, in order. */
enum delegated_phase {
    DELEGATED_AWAITING_HOLDERS, /* An older lease may belong to a predecessor that was killed. */
    DELEGATED_AWAITING_BARRIER,
    DELEGATED_READY, /* The holder may start its work. */
};

struct delegated_leases {
    uint64_t grants; /* Counter that numbers acquisitions and renewals. */
    struct delegated_lease {
        uint64_t holder;     /* Holder ID. */
        uint64_t until_us;   /* Expiration time; 0 marks a free slot. */
        uint64_t run;        /* Number of the acquisition, which identifies the run. */
        uint64_t last_grant; /* Number of the acquisition or of the latest renewal. */
        enum delegated_phase phase;
        struct run_barrier barrier;
    } slots[DELEGATED_LEASES_MAX];
};

/* Renews a holder's lease, or releases it if done is set, and writes the reply. Errors: BUSY (too
 * many holders). */
enum err delegated_lease_request(struct node *n, uint64_t holder, bool done, struct buffer *result);
/* Saves raft_delegated_until() in the guardian page, so that it survives a restart. */
void delegated_lease_save_inherited(struct node *n);
/* Returns true if the lease of this run has neither expired nor been released. */
bool delegated_lease_is_run_open(const struct node *n, uint64_t run);
bool delegated_lease_is_active(const struct node *n);
uint64_t delegated_lease_until(const struct node *n);

#endif
