/* Promises and leases (thesis §6.4.1, with the promise made explicit; see ARCHITECTURE.md). */
#include <string.h>

#include "base/min.h"
#include "raft/raft_internal.h"

/* ---- Follower promises ----------------------------------------------------------------------- */

bool lease_promise_blocks(const struct raft *r, raft_id candidate)
{
    return r->promise.leader != 0 && r->promise.leader != candidate &&
           r->now_us < r->promise.until_us;
}

void lease_promise(struct raft *r, raft_id leader, uint64_t lease_us,
                   const struct raft_incarnation *incarnation)
{
    if (lease_us == 0) {
        return;
    }
    struct raft_promise *p = &r->promise;
    uint64_t until_us = r->now_us + lease_us;
    if (p->leader == leader && p->term == r->term && p->until_us > until_us) {
        until_us = p->until_us; /* Never shorten an existing promise. */
    }
    *p = (struct raft_promise){
        .leader = leader, .term = r->term, .incarnation = *incarnation, .until_us = until_us};
    r->out.promise_changed = true;
}

void lease_void_promise(struct raft *r)
{
    r->promise = (struct raft_promise){0};
    r->out.promise_changed = true;
    outbox_note(r, RAFT_NOTE_PROMISE_VOIDED);
}

bool raft_may_have_promised(const struct raft_boot *boot)
{
    return boot->term > 0; /* A promise is acknowledged only after the leader's term is durable. */
}

uint64_t raft_quiet_period_us(const struct raft_options *o, uint64_t promised_us)
{
    /* A record from release 0.11 has only the node's previous setting. The leader may already have
     * had the present one. */
    uint64_t longest_us = max_u64(o->lease_us, promised_us);
    /* The drift counts twice, because the leader's clock may be slow while this one is fast. */
    uint64_t drift_us = longest_us * o->drift_permille / 1000;
    return longest_us + 2 * drift_us;
}

uint64_t raft_votes_blocked_until(const struct raft *r)
{
    uint64_t promised_until_us = r->promise.leader != r->options.self ? r->promise.until_us : 0;
    return max_u64(r->quiet_until_us, promised_until_us);
}

/* ---- The promise record ---------------------------------------------------------------------- */

/* A reboot loses the promise, and the clock that measured it. The node then waits for the duration
 * in its promise record, which is on disk. The record must therefore cover every promise on which a
 * lease can still rest:
 *
 * - A follower grants a promise by echoing the leader's send time. It does so only while the record
 *   covers the duration that the leader requests, whatever its own setting is.
 * - The record changes only when the leader of the current term is known, and never because of a
 *   restart. That leader was elected after all earlier leases had ended, and requests the same
 *   duration throughout its term, so no longer promise matters anymore. */

static void update_record(struct raft *r)
{
    struct promise_record *record = &r->record;
    /* Including this node's own setting saves a write whenever the leadership moves to it. */
    uint64_t needed_us = max_u64(record->requested_us, r->options.lease_us);
    if (needed_us == record->covered_us || needed_us == 0 || record->writing_us != 0) {
        return;
    }
    /* Until the write is complete, a crash can leave either duration. */
    record->covered_us = min_u64(record->covered_us, needed_us);
    record->writing_us = needed_us;
    r->out.record_us = needed_us;
}

void lease_on_leader(struct raft *r, uint64_t lease_us)
{
    /* A lost promise was made to an earlier leader, whose lease has ended, or to this one, which now
     * gets a promise that ends later. */
    r->quiet_until_us = 0;
    r->record.requested_us = lease_us;
    update_record(r);
}

void lease_on_recorded(struct raft *r)
{
    ASSERT(r->record.writing_us != 0);
    r->record.covered_us = r->record.writing_us;
    r->record.writing_us = 0;
    update_record(r); /* The leader may have changed during the write. */
}

static bool is_request_recorded(const struct raft *r)
{
    return r->record.requested_us <= r->record.covered_us;
}

uint64_t lease_echo(const struct raft *r, uint64_t sent_us)
{
    return is_request_recorded(r) ? sent_us : 0;
}

bool raft_is_promise_withheld(const struct raft *r)
{
    return r->leader != 0 && r->role != RAFT_LEADER && !is_request_recorded(r);
}

/* ---- Exit proofs ----------------------------------------------------------------------------- */

static bool is_incarnation_known(const struct raft_incarnation *incarnation)
{
    static const struct raft_incarnation unknown;
    return memcmp(incarnation, &unknown, sizeof unknown) != 0;
}

/* Returns true if the exit proof identifies the process that holds this node's promise. */
static bool matches_promise(const struct raft *r, const struct raft_exit_proof *proof)
{
    return proof->node_id != 0 && r->promise.leader == proof->node_id &&
           is_incarnation_known(&proof->incarnation) &&
           memcmp(&r->promise.incarnation, &proof->incarnation, sizeof proof->incarnation) == 0;
}

/* Messages from an exited process can arrive after its exit proof and must not renew the
 * promise. */
bool lease_sender_has_exited(const struct raft *r, const struct raft_incarnation *sender)
{
    const struct raft_exit_proof *proof = &r->exit_proof;
    return proof->node_id != 0 && memcmp(&proof->incarnation, sender, sizeof *sender) == 0;
}

void lease_on_exit_proof(struct raft *r, const struct raft_exit_proof *proof)
{
    if (!r->options.fast_failover || !matches_promise(r, proof)) {
        return;
    }
    lease_void_promise(r);
    r->exit_proof = *proof;
    if (r->role == RAFT_LEADER || (r->leader != 0 && r->leader != proof->node_id)) {
        return; /* A new leader has already been elected. */
    }
    raft_clear_leader(r, RAFT_LOST_EXIT_PROOF);
    /* A candidate keeps its timer, because a new campaign would discard the votes that it has. */
    if (r->role != RAFT_CANDIDATE) {
        election_schedule_staggered(r);
    }
}

/* ---- Leader lease ---------------------------------------------------------------------------- */

uint64_t raft_effective_lease_us(const struct raft_options *o)
{
    /* The drift counts twice: the leader's clock may be slow while a follower's clock is fast. */
    uint64_t keep_permille = 1000 - 2 * (uint64_t)o->drift_permille;
    return o->lease_us * keep_permille / 1000;
}

uint64_t lease_until(const struct raft *r)
{
    /* A promise starts when its message arrives, so a lease that starts at the send time ends
     * first. sent_us is 0 until a quorum has replied in this term. */
    uint64_t sent_us = leader_quorum_ack_us(r);
    return sent_us == 0 ? 0 : sent_us + raft_effective_lease_us(&r->options);
}

/* Work started under the lease may still be running, so the former leader must not vote for another
 * node until the lease expires. */
void lease_convert_to_promise(struct raft *r)
{
    if (raft_has_lease(r, r->now_us)) {
        /* The incarnation is left unknown, so no exit proof can void this promise. */
        lease_promise(r, r->options.self, lease_until(r) - r->now_us,
                      &(struct raft_incarnation){0});
    }
}

bool raft_has_lease(const struct raft *r, uint64_t now_us)
{
    return r->role == RAFT_LEADER && !r->lead.lease_released && now_us < lease_until(r);
}

uint64_t raft_lease_until(const struct raft *r)
{
    return raft_has_lease(r, r->now_us) ? lease_until(r) : 0;
}
