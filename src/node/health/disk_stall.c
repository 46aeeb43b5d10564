/* A leader does not need its own disk while its followers form a quorum: it replicates and applies
 * entries from memory. It therefore keeps leading through a stall, and transfers leadership only
 * after the disk timeout or when its write queue is so full that it cannot accept commands. */
#include "base/min.h"
#include "node/node_internal.h"

enum { SAMPLE_TTL_US = 60000000 };

void disk_stall_record_write(struct node *n, uint64_t now_us)
{
    struct disk_stall *d = &n->disk_stall;
    /* Exclude the time that the write spent waiting for the previous write. */
    uint64_t started_us = max_u64(raft_write_pending_since(n->raft), d->completed_us);
    if (started_us <= now_us) { /* It is UINT64_MAX if no write is pending. */
        d->took_us[d->writes++ % DISK_STALL_SAMPLES] = now_us - started_us;
        d->completed_us = now_us;
    }
}

uint64_t disk_stall_write_time_us(const struct node *n)
{
    const struct disk_stall *d = &n->disk_stall;
    uint64_t shortest_us = UINT64_MAX;
    for (uint32_t i = 0; i < DISK_STALL_SAMPLES; i++) {
        shortest_us = min_u64(shortest_us, d->took_us[i]);
    }
    return node_now(n) - d->completed_us < SAMPLE_TTL_US ? shortest_us : 0;
}

uint64_t disk_stall_deadline(const struct node *n)
{
    uint64_t since_us = raft_write_pending_since(n->raft);
    uint64_t limit_us = n->options.raft.disk_timeout_us;
    if (since_us == UINT64_MAX || limit_us == 0 || n->failed || !transfer_can_evacuate(n)) {
        return UINT64_MAX;
    }
    /* Commands are already being held back, so do not wait for the whole disk timeout. */
    if (n->proposals.blocked) {
        limit_us = min_u64(limit_us, raft_stall_timeout_us(&n->options.raft));
    }
    return max_u64(since_us + limit_us, n->disk_stall.next_attempt_us);
}

/* Returns true if a quorum of connected followers has stored entries that this node has not.
 * Otherwise, a transfer would stop leader-only work without electing a better leader. */
static bool can_followers_take_over(struct node *n)
{
    raft_status(n->raft, &n->status);
    uint32_t voters = 1, ahead = 0; /* This node is a voter. */
    for (uint32_t i = 0; i < n->status.peers_count; i++) {
        const struct raft_peer_status *peer = &n->status.peers[i];
        const struct peer_link *link = peers_find(n, peer->id);
        voters += peer->voter;
        if (peer->voter && link != NULL && link->up && peer->match > n->status.durable_index) {
            ahead++;
        }
    }
    return ahead > voters / 2;
}

void disk_stall_tick(struct node *n, uint64_t now_us)
{
    if (now_us < disk_stall_deadline(n)) {
        return;
    }
    n->disk_stall.next_attempt_us = now_us + raft_stall_timeout_us(&n->options.raft);
    if (can_followers_take_over(n)) {
        log_warn(n->ports.log, "disk is stalled; transferring leadership",
                 log_u64("stalled_ms", (now_us - raft_write_pending_since(n->raft)) / 1000));
        transfer_evacuate(n, 0, n->options.raft.disk_timeout_us, NULL, NULL);
    }
}
