/* Implements the "lead" method. No other node can become leader while a delegated lease is valid:
 *
 *   - It ends before the leader lease, allowing for a margin and clock drift.
 *   - A leadership transfer waits until it is released or expires.
 *   - The guardian delays the exit proof until it expires.
 *
 * Delegated leases are local to the node and do not survive a restart. */
#include "node/node_internal.h"
#include "wire/writer.h"

enum {
    MARGIN_US = 10000,         /* Time allowed for killing the holder's processes. */
    DRIFT_DIVISOR = 10,        /* A holder's clock may run up to 10% slow. */
    DURATION_US_MAX = 5000000, /* Cap, regardless of the leader lease. */
};

static uint64_t compute_expiration(const struct node *n)
{
    uint64_t until_us = raft_lease_until(n->raft), now_us = node_now(n);
    uint64_t limit_us = now_us + DURATION_US_MAX;
    until_us = until_us < limit_us ? until_us : limit_us;
    return until_us > now_us + MARGIN_US ? until_us - MARGIN_US : 0;
}

uint64_t delegated_lease_until(const struct node *n)
{
    uint64_t until_us = 0;
    for (uint32_t i = 0; i < DELEGATED_LEASES_MAX; i++) {
        uint64_t other_us = n->delegated_leases.slots[i].until_us;
        until_us = other_us > until_us ? other_us : until_us;
    }
    return until_us;
}

bool delegated_lease_is_active(const struct node *n)
{
    return delegated_lease_until(n) > node_now(n);
}

/* Returns the holder's slot or a free slot, or NULL if the table is full. */
static struct delegated_lease *find_slot(struct node *n, uint64_t holder)
{
    struct delegated_lease *free_slot = NULL;
    for (uint32_t i = 0; i < DELEGATED_LEASES_MAX; i++) {
        struct delegated_lease *lease = &n->delegated_leases.slots[i];
        if (lease->until_us <= node_now(n)) {
            free_slot = lease;
        } else if (lease->holder == holder) {
            return lease;
        }
    }
    return free_slot;
}

static void write_reply(struct node *n, uint64_t duration_us, struct buffer *result)
{
    write_map(result, 7);
    write_text(result, "is_leader");
    write_bool(result, duration_us > 0);
    write_text(result, "transferring");
    write_bool(result, n->transfer.active);
    write_text(result, "node");
    write_text(result, n->name);
    write_text(result, "leader");
    if (n->leader != 0) {
        write_text(result, members_name(n, n->leader));
    } else {
        write_nil(result);
    }
    write_text(result, "term");
    write_u64(result, raft_current_term(n->raft));
    write_text(result, "token");
    write_u64(result, duration_us > 0 ? n->hook_events.ready_index : 0);
    write_text(result, "duration_us");
    write_u64(result, duration_us - duration_us / DRIFT_DIVISOR);
}

static bool can_delegate(const struct node *n, const struct delegated_lease *lease, uint64_t holder)
{
    bool is_renewal = lease->holder == holder && lease->until_us > node_now(n);
    return node_is_leader(n) && n->hook_events.ready_term == raft_current_term(n->raft) &&
           !n->failed && (is_renewal || !n->transfer.active);
}

enum err delegated_lease_request(struct node *n, uint64_t holder, bool done, struct buffer *result)
{
    struct delegated_lease *lease = find_slot(n, holder);
    if (lease == NULL) {
        return ERR_BUSY;
    }
    uint64_t until_us = !done && can_delegate(n, lease, holder) ? compute_expiration(n) : 0;
    uint64_t now_us = node_now(n);
    if (until_us > now_us) {
        *lease = (struct delegated_lease){.holder = holder, .until_us = until_us};
    } else if (done && lease->holder == holder) {
        lease->until_us = 0;
    }
    atomic_store(&n->ports.page->delegated_until_us, delegated_lease_until(n));
    write_reply(n, until_us > now_us ? until_us - now_us : 0, result);
    if (done) {
        transfer_resume_if_idle(n);
    }
    return ERR_OK;
}
