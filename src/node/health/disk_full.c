/* While its disk is full, a node rejects local commands and reads beyond the end of its log, and
 * notifies its peers every second. A leader also rejects commands when too few voters have space to
 * commit them.
 *
 * A leader with a full disk transfers leadership to a voter with free space. Because a failed
 * transfer can cost a term, the leader ignores brief shortages, backs off between attempts, and
 * transfers only if a reachable quorum has space. */
#include "base/doubling.h"
#include "base/min.h"
#include "node/node_internal.h"
#include "wire/writer.h"

enum {
    POLL_US = 1000000,
    GRACE_US = 500000, /* Shorter shortages cause no transfer and do not count against a quorum. */
    BACKOFF_US_MIN = 10000000, /* The backoff resets after this long with free space. */
    BACKOFF_US_MAX = 300000000,
    REPORT_TTL_US = 3 * POLL_US, /* Report lifetime; tolerates lost reports. */
    TRANSFER_TIMEOUT_US = 10000000,
};

bool disk_full_allows_append(const struct node *n, const struct raft_append *append)
{
    if (append->count == 0 || !refusal_is_disk_full(n)) {
        return true;
    }
    /* A new leader's no-op may use the reserved space. Until it commits, a restarted node cannot
     * apply its log, and therefore cannot save the snapshot that would free the disk. */
    bool is_first_of_term = append->count == 1 && append->entries[0].term > append->prev.term;
    return is_first_of_term && store_probe_error(n->store) == NULL;
}

/* ---- Peer status ----------------------------------------------------------------------------- */

static bool is_full_beyond_grace(const struct peer_link *link, uint64_t now_us)
{
    return now_us < link->full_until_us && now_us - link->full_since_us >= GRACE_US;
}

/* Returns 0 if a quorum has space. Otherwise, returns the time at which the first report of a full
 * disk expires. */
static uint64_t quorum_full_until_us(struct node *n)
{
    uint64_t now_us = node_now(n), until_us = UINT64_MAX;
    uint32_t voters = 1, full = 0; /* This node is a voter, and counts as having space. */
    for (uint32_t i = 0; i < raft_peers_count(n->raft); i++) {
        const struct raft_peer_status p = raft_peer_status(n->raft, i);
        const struct peer_link *link = peers_find(n, p.id);
        voters += p.voter;
        if (p.voter && link != NULL && is_full_beyond_grace(link, now_us)) {
            full++;
            until_us = min_u64(until_us, link->full_until_us);
        }
    }
    return voters - full > voters / 2 ? 0 : until_us;
}

void disk_full_on_peer_status(struct node *n, raft_id peer, bool full)
{
    struct peer_link *link = peers_find(n, peer);
    uint64_t now_us = node_now(n);
    if (link == NULL) {
        return;
    }
    if (now_us >= link->full_until_us) {
        link->full_since_us = now_us;
    }
    link->full_until_us = full ? now_us + REPORT_TTL_US : 0;
    n->disk_full.quorum_full_until_us = node_is_leader(n) ? quorum_full_until_us(n) : 0;
}

static void notify_peers(struct node *n, const char *method)
{
    struct buffer params = {0};
    write_array(&params, 0);
    for (uint32_t i = 0; i < n->peers.links_count; i++) {
        const struct peer_link *link = n->peers.links[i];
        if (link->up) {
            peer_rpc_notify(n, link->id, method, buffer_bytes(&params));
        }
    }
    buffer_close(&params);
}

/* ---- Leadership transfer --------------------------------------------------------------------- */

/* Returns the most up-to-date voter with free space, avoiding the previous target if possible.
 * Returns 0 unless a quorum has space, because a leader that can append but not commit would leave
 * clients with unknown outcomes. */
static raft_id pick_successor(struct node *n, uint64_t now_us)
{
    raft_id best = 0;
    raft_index best_match = 0;
    uint32_t voters = 1, with_space = 0; /* This node is a voter without space. */
    for (uint32_t i = 0; i < raft_peers_count(n->raft); i++) {
        const struct raft_peer_status p = raft_peer_status(n->raft, i);
        const struct peer_link *link = peers_find(n, p.id);
        voters += p.voter;
        if (!p.voter || link == NULL || !link->up || now_us < link->full_until_us) {
            continue;
        }
        with_space++;
        const raft_id avoided = n->disk_full.last_target;
        const bool has_candidate = best != 0 && best != avoided;
        if (!has_candidate || (p.id != avoided && p.match > best_match)) {
            best = p.id;
            best_match = p.match;
        }
    }
    return with_space > voters / 2 ? best : 0;
}

static void on_transfer_done(void *ctx, const struct node_reply *reply)
{
    struct node *n = ctx;
    if (reply->err != ERR_OK && reply->err != ERR_SHUTDOWN) {
        log_warn(n->ports.log, "log cannot grow and leadership transfer failed",
                 log_text("reason", reply->message),
                 log_u64("retry_in_ms", n->disk_full.backoff_us / 1000));
    }
}

static void transfer_leadership(struct node *n, uint64_t now_us)
{
    struct disk_full *d = &n->disk_full;
    raft_id to = pick_successor(n, now_us);
    if (to == 0) {
        d->next_attempt_us = now_us + POLL_US;
        if (!d->logged_no_target) {
            d->logged_no_target = true;
            log_error(n->ports.log, "log cannot grow and too few reachable voters have space; free "
                                    "space on a majority to resume writes");
        }
        return;
    }
    d->logged_no_target = false;
    d->last_target = to;
    d->backoff_us = doubling_next_us(d->backoff_us, BACKOFF_US_MIN, BACKOFF_US_MAX);
    d->next_attempt_us = now_us + d->backoff_us;
    log_warn(n->ports.log, "log cannot grow; transferring leadership",
             log_text("to", members_name(n, to)));
    transfer_evacuate(n, to, TRANSFER_TIMEOUT_US, on_transfer_done, n);
}

static bool can_transfer(const struct node *n)
{
    return !n->failed && transfer_can_evacuate(n);
}

static uint64_t next_transfer_us(const struct node *n)
{
    return max_u64(n->disk_full.changed_us + GRACE_US, n->disk_full.next_attempt_us);
}

/* ---- Timers ---------------------------------------------------------------------------------- */

static void on_status_changed(struct node *n, uint64_t now_us)
{
    struct disk_full *d = &n->disk_full;
    if (!d->full && now_us - d->changed_us >= BACKOFF_US_MIN) {
        *d = (struct disk_full){0}; /* This shortage is unrelated to the previous one. */
    }
    d->full = !d->full;
    d->changed_us = now_us;
    d->logged_no_target = false;
    notify_peers(n, d->full ? "disk_full" : "disk_available");
    if (d->full) {
        d->poll_us = now_us + GRACE_US / 2; /* Recheck before transferring leadership. */
    }
    node_request_round(n);
}

void disk_full_tick(struct node *n, uint64_t now_us)
{
    struct disk_full *d = &n->disk_full;
    if (d->full != refusal_is_disk_full(n)) {
        on_status_changed(n, now_us);
    }
    if (!d->full) {
        return;
    }
    if (now_us >= d->poll_us) {
        d->poll_us = now_us + POLL_US;
        store_poll(n->store);
        notify_peers(n, "disk_full");
        node_request_round(n);
    }
    if (can_transfer(n) && now_us >= next_transfer_us(n)) {
        transfer_leadership(n, now_us);
    }
}

uint64_t disk_full_deadline(const struct node *n)
{
    const struct disk_full *d = &n->disk_full;
    if (d->full != refusal_is_disk_full(n)) {
        return node_now(n);
    }
    if (!d->full) {
        return UINT64_MAX;
    }
    return can_transfer(n) ? min_u64(d->poll_us, next_transfer_us(n)) : d->poll_us;
}
