/* Linearizable reads: ReadIndex (thesis §6.4) and lease reads (§6.4.1). */
#include "raft/raft_internal.h"

#include <string.h>

#include "base/alloc.h"

enum { CAPACITY_MIN = 16 };

static void enqueue_read(struct raft *r, struct raft_pending_read read)
{
    ARRAY_MAKE_ROOM(r->lead.reads, r->lead.reads_count, r->lead.reads_capacity, CAPACITY_MIN);
    r->lead.reads[r->lead.reads_count++] = read;
}

void read_register(struct raft *r, uint64_t token, bool allow_lease)
{
    if (r->role != RAFT_LEADER) {
        outbox_read(r, (struct raft_read_result){.token = token, .err = ERR_NOT_LEADER});
        return;
    }
    /* A new leader does not know the true commit index until its no-op commits. The no-op's index
     * is a safe upper bound. */
    raft_index noop = r->lead.noop_index;
    raft_index index = r->commit_index > noop ? r->commit_index : noop;
    if (allow_lease && r->commit_index >= noop && raft_has_lease(r, r->now_us)) {
        outbox_read(r, (struct raft_read_result){.token = token, .index = index});
        return;
    }
    /* Only a round that starts after the read has arrived proves that this node was still the
     * leader. */
    enqueue_read(
        r, (struct raft_pending_read){.token = token, .index = index, .round = r->lead.round + 1});
    read_advance(r);
}

/* Answers the reads whose round is at most `confirmed` and whose index is committed. */
static void complete_reads(struct raft *r, uint64_t confirmed)
{
    uint32_t done = 0;
    while (done < r->lead.reads_count) {
        const struct raft_pending_read *read = &r->lead.reads[done];
        if (read->round > confirmed || read->index > r->commit_index) {
            break; /* The queue is sorted by round and index. */
        }
        outbox_read(r, (struct raft_read_result){.token = read->token, .index = read->index});
        done++;
    }
    if (done > 0) {
        r->lead.reads_count -= done;
        memmove(r->lead.reads, r->lead.reads + done, r->lead.reads_count * sizeof *r->lead.reads);
    }
}

void read_advance(struct raft *r)
{
    if (r->lead.reads_count == 0) {
        return;
    }
    /* Latest round in which a quorum confirmed this node's leadership. The leader itself confirms
     * every round. */
    uint64_t confirmed = raft_majority(r, UINT64_MAX, offsetof(struct peer, echoed_round));
    complete_reads(r, confirmed);
    /* If the newest read waits for a round that has not started, start it. Do so only after the
     * previous round for reads is confirmed, so that the reads in between share one broadcast. */
    bool waiting =
        r->lead.reads_count > 0 && r->lead.reads[r->lead.reads_count - 1].round > r->lead.round;
    if (waiting && confirmed >= r->lead.reads_round) {
        leader_broadcast(r);
        r->lead.reads_round = r->lead.round;
    }
}

void read_fail_all(struct raft *r)
{
    for (uint32_t i = 0; i < r->lead.reads_count; i++) {
        outbox_read(
            r, (struct raft_read_result){.token = r->lead.reads[i].token, .err = ERR_NOT_LEADER});
    }
    r->lead.reads_count = 0;
}
