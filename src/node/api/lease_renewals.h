/* Renews many leases with one request from a script. Private to src/node. */
#ifndef MK_NODE_API_LEASE_RENEWALS_H
#define MK_NODE_API_LEASE_RENEWALS_H

#include "node/node.h"

/* Proposes lease_keep commands of the caller: [[id, ...], may_combine?] -> {index, ttls_ms}.
 *
 * ttls_ms has the TTL of each lease, or 0 if there is no such lease. The list ends before the first
 * renewal that has failed. index is the highest log index of the renewals, or nil. The reply can be
 * synchronous. Errors: INVALID (no IDs, or more than 1,024); the error of the first renewal.
 *
 * With may_combine, several leases share a command if the installed kv supports that. If such a
 * command fails without a timeout, ttls_ms can be empty, and the caller repeats the remaining IDs
 * without may_combine. */
void lease_renewals_propose(struct node *n, struct bytes params, const struct node_caller *caller);

#endif
