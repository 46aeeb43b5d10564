#include "node/requests/refusal.h"

#include "base/min.h"
#include "node/node_internal.h"

bool refusal_is_disk_full(const struct node *n)
{
    return !store_accepts_entries(n->store);
}

const char *refusal_local_disk_reason(const struct node *n)
{
    return store_probe_error(n->store) != NULL
               ? "this node's data directory is missing or unwritable; try another node"
               : "this node's disk is full; try another node";
}

const char *refusal_disk_reason(const struct node *n)
{
    if (refusal_is_disk_full(n)) {
        return refusal_local_disk_reason(n);
    }
    uint64_t until_us = n->disk_full.quorum_full_until_us;
    if (until_us != 0 && node_now(n) < until_us && node_is_leader(n)) {
        return "too many nodes have full disks or unwritable data directories; writes are "
               "rejected until a majority can store them";
    }
    return NULL;
}

raft_index refusal_last_storable_index(struct node *n)
{
    raft_status(n->raft, &n->status);
    return max_u64(n->status.durable_index, n->commit_index);
}

bool refusal_is_isolated(struct node *n)
{
    return n->is_removed || (members_current(n)->count > 1 && !transfer_has_successor(n));
}

bool refusal_is_shutting_down(struct node *n)
{
    return n->shutdown.stage >= SHUTDOWN_DRAIN ||
           (n->shutdown.stage == SHUTDOWN_HOOKS && refusal_is_isolated(n));
}
