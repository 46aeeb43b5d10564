/* Compacts the log after a snapshot. The last keep_entries entries are retained as far as they fit
 * in keep_bytes, plus up to hold_bytes that followers or commit hooks still need. Followers that lag
 * further receive a snapshot, and hooks receive a gap. Nothing is retained when disk space is
 * low, or if a new member would receive entries that this release cannot apply. A repair discards
 * the entries up to the end of a damaged segment. */
#include "base/assert.h"
#include "base/min.h"
#include "node/node_internal.h"

static void clamp_index(raft_index *upto, raft_index index)
{
    *upto = index < *upto ? index : *upto;
}

/* Retains the entries needed by responsive followers. */
static void retain_for_followers(struct node *n, raft_index *upto)
{
    if (!node_is_leader(n)) {
        return;
    }
    uint64_t now_us = node_now(n);
    for (uint32_t i = 0; i < n->status.peers_count; i++) {
        const struct raft_peer_status *peer = &n->status.peers[i];
        const struct peer_link *link = peers_find(n, peer->id);
        bool responsive =
            link != NULL && link->up &&
            now_us - peer->last_contact_us < 2 * raft_stall_timeout_us(&n->options.raft);
        if (!responsive) {
            continue;
        }
        if (peer->mode != RAFT_SNAPSHOT) {
            clamp_index(upto, peer->match);
        } else if (link->stream.held != NULL) {
            clamp_index(upto, link->stream.held->last.index);
        }
    }
}

static void retain_for_hooks(const struct node *n, raft_index *upto)
{
    if (n->scripts != NULL) {
        clamp_index(upto, script_host_needed_index(n->scripts) - 1);
    }
}

/* Returns the lowest index such that the entries (index, hi] are in the log and fit in bytes_max. */
static raft_index min_retained_index(const struct node *n, raft_index hi, uint64_t bytes_max)
{
    raft_index lo = n->compacted_index;
    raft_index top = hi;
    while (lo < top) {
        raft_index middle = lo + (top - lo) / 2;
        if (raft_log_bytes(n->raft, middle, hi) <= bytes_max) {
            top = middle;
        } else {
            lo = middle + 1;
        }
    }
    return lo;
}

/* Each compaction costs a write, so small partial steps are skipped. */
static bool should_compact(raft_index base, raft_index upto, raft_index goal)
{
    return upto == goal || upto - base >= (goal - base) / 4 + 1;
}

/* Returns the index up to which the retention settings allow the log to be compacted. */
static raft_index apply_retention(struct node *n, raft_index covered)
{
    const struct node_snapshot_options *o = &n->options.snapshot;
    raft_index base = n->compacted_index;
    raft_index goal = covered - min_u64(o->keep_entries, covered - base);
    if (raft_log_bytes(n->raft, goal, covered) > o->keep_bytes) {
        goal = min_retained_index(n, covered, o->keep_bytes);
    }
    if (goal == base) {
        return base;
    }
    raft_index upto = goal;
    raft_status(n->raft, &n->status);
    retain_for_followers(n, &upto);
    retain_for_hooks(n, &upto);
    if (upto < goal) {
        upto = max_u64(upto, min_retained_index(n, goal, o->hold_bytes));
    }
    return should_compact(base, upto, goal) ? upto : base;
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
        return;
    }
    raft_status(n->raft, &n->status);
    clamp_index(&upto, n->status.durable_index);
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
