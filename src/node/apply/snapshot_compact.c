/* Compacts the log after a snapshot. Every node retains the last keep_entries entries, as far as they
 * fit in keep_bytes, and hold_bytes before them. Follower progress is irrelevant, because any
 * node may be the leader when an absent member returns. Followers that lag further receive a
 * snapshot, and hooks receive a gap.
 *
 * Nothing is retained when disk space is low, or if a new member would receive entries that this
 * release cannot apply. A repair discards the entries up to the end of a damaged segment. */
#include "base/min.h"
#include "node/node_internal.h"

/* Returns the index up to which the retention settings allow the log to be compacted. covered is
 * the last entry in the snapshot. */
static raft_index apply_retention(const struct node *n, raft_index covered)
{
    const struct node_snapshot_options *o = &n->options.snapshot;
    const raft_index base = n->compacted_index;
    const raft_index counted_after = covered - min_u64(o->keep_entries, covered - base);
    const raft_index kept_after = raft_log_fit(n->raft, counted_after, covered, o->keep_bytes);
    const raft_index held_after = raft_log_fit(n->raft, base, kept_after, o->hold_bytes);
    /* hold_bytes never retains the first entry, so a new member starts from the snapshot instead of
     * replaying the cluster's whole history. */
    return kept_after > 0 ? max_u64(held_after, 1) : held_after;
}

void snapshot_compact(struct node *n)
{
    raft_index covered = store_snapshot(n->store)->last.index;
    if (covered <= n->compacted_index || node_is_installing_snapshot(n) || n->failed) {
        return;
    }
    bool retains_nothing =
        store_is_space_low(n->store) || n->compacted_index < n->cluster_version.obsolete_index;
    raft_index upto = retains_nothing ? covered : apply_retention(n, covered);
    upto = max_u64(upto, min_u64(covered, repair_compact_index(n)));
    if (upto == n->compacted_index) {
        return; /* The usual case in each round, which does not need the core's status. */
    }
    raft_status(n->raft, &n->status);
    upto = min_u64(upto, n->status.durable_index);
    if (upto <= n->compacted_index) {
        return;
    }
    struct raft_pos last = {.index = upto, .term = raft_term_at(n->raft, upto)};
    struct raft_members members;
    membership_to_raft(members_at(n, upto), &members);
    struct raft_event event = {.type = RAFT_EVENT_SNAPSHOT_TAKEN,
                               .now_us = node_now(n),
                               .snapshot_taken = {.last = last, .members = &members}};
    node_turn(n, &event);
    store_compact(n->store, (struct store_pos){.index = last.index, .term = last.term});
    n->compacted_index = upto;
    outcomes_compact(&n->apply.outcomes, min_u64(upto, n->apply.last_applied));
    skip_compact(n, upto);
}
