#include "node/apply/divergence.h"

#include "base/min.h"
#include "node/node_internal.h"

enum {
    STEP_US = 250000, /* Interval of the reports to peers and of the attempts to repair. */
    REPORT_LIFETIME_US = 2000000, /* Spans several steps, to tolerate lost reports. */
    TRANSFER_TIMEOUT_US = 10000000,
};

enum err divergence_open(struct node *n, struct errmsg *errmsg)
{
    return marker_open(&n->divergence.stage, n, "diverged", DIVERGENCE_DETECTED, errmsg);
}

bool divergence_affects_snapshot(const struct node *n)
{
    return divergence_is_active(&n->divergence) ||
           store_snapshot(n->store)->last.index < n->divergence.repaired_index;
}

void divergence_on_peer_report(struct node *n, raft_id from, struct bytes params)
{
    (void)params;
    struct peer_link *link = peers_find(n, from);
    if (link != NULL) {
        link->diverged_until_us = node_now(n) + REPORT_LIFETIME_US;
    }
}

static void report_to_peers(struct node *n)
{
    const struct bytes empty_array = bytes_of_string("\x90");
    for (uint32_t i = 0; i < n->peers.links_count; i++) {
        if (n->peers.links[i]->up) {
            peer_rpc_notify(n, n->peers.links[i]->id, "withdrawn", empty_array);
        }
    }
}

void divergence_on_detected(struct node *n)
{
    if (!divergence_is_active(&n->divergence)) {
        n->divergence.repaired_index = 0;
        marker_set(&n->divergence.stage, DIVERGENCE_DETECTED);
        for (uint32_t i = 0; i < n->peers.links_count; i++) {
            snapshot_send_stop(n, &n->peers.links[i]->stream);
        }
        quarantine_review(n);
        node_request_round(n);
    }
}

void divergence_on_resync_requested(struct node *n)
{
    if (divergence_is_active(&n->divergence)) {
        marker_set(&n->divergence.stage, DIVERGENCE_RESYNC);
    }
}

void divergence_on_state_replaced(struct node *n, bool is_saved)
{
    if (!divergence_is_active(&n->divergence)) {
        return;
    }
    /* If the peer's snapshot was not saved, the local one still has the wrong state, as does a
     * snapshot that is being saved. In an idle cluster, it can have the same index as the peer's,
     * so only a snapshot at a later index is known to be correct. */
    raft_index wrong_index = store_snapshot(n->store)->last.index;
    if (n->snapshot_take.root != NULL) {
        wrong_index = max_u64(wrong_index, n->snapshot_take.save.last.index);
    }
    n->divergence.repaired_index = is_saved ? n->apply.last_applied : wrong_index + 1;
}

/* Tries the voters in turn, because a connected voter may still be unable to lead. */
static void transfer_leadership(struct node *n)
{
    const raft_id to = transfer_next_voter(n, n->divergence.successor, NULL);
    if (to != 0) {
        n->divergence.successor = to;
        log_warn(n->ports.log, "state has diverged; transferring leadership",
                 log_text("to", members_name(n, to)));
        transfer_evacuate(n, to, TRANSFER_TIMEOUT_US, NULL, NULL);
    }
}

void divergence_tick(struct node *n, uint64_t now_us)
{
    struct divergence *d = &n->divergence;
    marker_tick(&d->stage, now_us);
    if (d->stage.value == DIVERGENCE_NONE || now_us < d->due_us) {
        return;
    }
    d->due_us = now_us + STEP_US;
    if (divergence_is_active(&n->divergence)) {
        report_to_peers(n);
        if (transfer_can_evacuate(n)) {
            transfer_leadership(n);
        }
        if (d->stage.value == DIVERGENCE_RESYNC) {
            (void)stuck_request_resync(n, NULL); /* Fails if it is already in progress. */
        }
    } else if (!divergence_affects_snapshot(n)) {
        marker_set(&d->stage, DIVERGENCE_NONE);
    } else {
        /* The state is repaired in memory, but not yet on disk. */
        snapshot_take_renew(n, d->repaired_index);
    }
}

uint64_t divergence_deadline(const struct node *n)
{
    const struct divergence *d = &n->divergence;
    return min_u64(d->stage.retry_us, d->stage.value != DIVERGENCE_NONE ? d->due_us : UINT64_MAX);
}
