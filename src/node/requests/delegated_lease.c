/* Implements the "lead" method. No other node starts leader-only work while a delegated lease is
 * valid:
 *
 *   - It ends before the leader lease, allowing for a margin and clock drift.
 *   - A leadership transfer waits until it is released or expires.
 *   - The exit proof states its remaining time, which later leaders wait out (raft/lease.c).
 *
 * Delegated leases are local to the node and cannot be renewed after a restart. */
#include "base/min.h"
#include "node/node_internal.h"
#include "wire/exit_proof.h"
#include "wire/fence.h"
#include "wire/map.h"
#include "wire/writer.h"

enum { MARGIN_US = 10000 }; /* Time allowed for killing the holder's processes. */

_Static_assert((int)RAFT_DELEGATED_MAX_US == (int)EXIT_PROOF_DELEGATED_MAX_US,
               "an exit proof must be able to represent any delegated lease duration");

/* Extends a lease as far as the leader lease allows. Returns the duration for the holder, or 0. The
 * recorded expiration assumes that the holder has the slowest clock and this node the fastest. */
static uint64_t extend_lease(struct node *n, struct delegated_lease *lease, uint64_t holder)
{
    uint64_t until_us = raft_lease_until(n->raft), now_us = node_now(n);
    if (until_us <= now_us + MARGIN_US) {
        return 0;
    }
    uint64_t fast = 1000 + n->options.raft.drift_permille;
    uint64_t slow = 1000 - n->options.raft.drift_permille;
    uint64_t duration_us = min_u64(until_us - now_us, RAFT_DELEGATED_MAX_US * slow / fast);
    const uint64_t grant = ++n->delegated_leases.grants;
    if (lease->until_us <= now_us) {
        *lease = (struct delegated_lease){.holder = holder, .run = grant};
    }
    lease->last_grant = grant;
    lease->until_us = max_u64(lease->until_us, now_us + duration_us * fast / slow);
    return duration_us - MARGIN_US;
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

bool delegated_lease_is_run_open(const struct node *n, uint64_t run)
{
    for (uint32_t i = 0; i < DELEGATED_LEASES_MAX; i++) {
        if (n->delegated_leases.slots[i].run == run) {
            return n->delegated_leases.slots[i].until_us > node_now(n);
        }
    }
    return false;
}

/* Returns true if a lease has been neither renewed nor ended since this run began. Holders have no
 * names, so only a renewal shows that a lease belongs to other work and not to a predecessor. */
static bool has_silent_holder(const struct node *n, uint64_t run)
{
    const uint64_t now_us = node_now(n);
    for (uint32_t i = 0; i < DELEGATED_LEASES_MAX; i++) {
        const struct delegated_lease *other = &n->delegated_leases.slots[i];
        if (other->until_us > now_us && other->last_grant < run) {
            return true;
        }
    }
    return false;
}

static void advance_phase(const struct node *n, struct delegated_lease *lease)
{
    /* A predecessor's writes are accepted until its lease ends, so the barrier must come second. */
    if (lease->phase == DELEGATED_AWAITING_HOLDERS && !has_silent_holder(n, lease->run)) {
        lease->barrier = run_barrier_begin(n);
        lease->phase = DELEGATED_AWAITING_BARRIER;
    }
    if (lease->phase == DELEGATED_AWAITING_BARRIER && run_barrier_poll(n, &lease->barrier)) {
        lease->phase = DELEGATED_READY;
    }
}

static void save_expiration(struct node *n)
{
    n->ports.page->delegated_until_us =
        max_u64(delegated_lease_until(n), raft_delegated_until(n->raft));
}

void delegated_lease_save_inherited(struct node *n)
{
    if (raft_delegated_until(n->raft) > n->ports.page->delegated_until_us) {
        save_expiration(n);
    }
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

static void write_reply(struct node *n, const struct delegated_lease *lease, uint64_t duration_us,
                        struct buffer *result)
{
    struct open_map map = map_begin(result);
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
    write_u64(result, duration_us);
    write_bool_field(result, "must_wait", duration_us > 0 && lease->phase != DELEGATED_READY);
    if (duration_us > 0) {
        const struct fence_run run = {.is_delegated = true, .number = lease->run};
        char key[FENCE_RUN_KEY_BYTES];
        write_text_field(result, "fence_key", fence_run_format(run, key));
    }
    map_end(map);
}

static bool can_delegate(const struct node *n, const struct delegated_lease *lease, uint64_t holder)
{
    bool is_renewal = lease->holder == holder && lease->until_us > node_now(n);
    return hook_events_can_run_leader_work(n) && !raft_is_transferring(n->raft) &&
           (is_renewal || !n->transfer.active);
}

enum err delegated_lease_request(struct node *n, uint64_t holder, bool done, struct buffer *result)
{
    struct delegated_lease *lease = find_slot(n, holder);
    if (lease == NULL) {
        return ERR_BUSY;
    }
    uint64_t duration_us = 0;
    if (!done && can_delegate(n, lease, holder)) {
        duration_us = extend_lease(n, lease, holder);
    } else if (done && lease->holder == holder) {
        lease->until_us = 0;
    }
    if (duration_us > 0) {
        advance_phase(n, lease);
    }
    save_expiration(n);
    write_reply(n, lease, duration_us, result);
    if (done) {
        transfer_resume_if_idle(n);
    }
    return ERR_OK;
}
