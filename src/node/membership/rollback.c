#include "node/membership/rollback.h"

#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/writer.h"

void rollback_record_progress(struct node *n)
{
    if (!node_is_leader(n)) {
        return;
    }
    for (uint32_t i = 0; i < raft_peers_count(n->raft); i++) {
        struct raft_peer_status peer = raft_peer_status(n->raft, i);
        struct peer_link *link = peers_find(n, peer.id);
        raft_index index = peer.match < n->commit_index ? peer.match : n->commit_index;
        if (link == NULL || index <= link->acknowledged.index) {
            continue;
        }
        raft_term term = raft_term_at(n->raft, index);
        if (term != 0) { /* The term of a compacted entry is unknown. */
            link->acknowledged = (struct raft_pos){.index = index, .term = term};
        }
    }
}

void rollback_send_evidence(struct node *n, raft_id peer)
{
    const struct peer_link *link = peers_find(n, peer);
    if (link == NULL || link->acknowledged.index == 0) {
        return;
    }
    struct buffer params = {0};
    write_array(&params, 2);
    write_u64(&params, link->acknowledged.index);
    write_u64(&params, link->acknowledged.term);
    peer_rpc_notify(n, peer, "acknowledged", buffer_bytes(&params));
    buffer_close(&params);
}

void rollback_receive_evidence(struct node *n, raft_id from, struct bytes params)
{
    struct raft_pos acknowledged;
    struct reader r = reader_of(params);
    read_array_of(&r, 2);
    acknowledged.index = read_u64(&r);
    acknowledged.term = read_u64(&r);
    if (reader_end(&r) != ERR_OK) {
        node_log_dropped_frame(n, from, "malformed log position", ERR_INVALID);
        return;
    }
    bool is_missing = raft_pos_before(node_last_pos(n), acknowledged);
    bool is_superseded = raft_pos_before(acknowledged, n->rollback.lost);
    if (is_missing && !is_superseded) {
        n->rollback = (struct rollback){.lost = acknowledged};
        quarantine_review(n);
    }
}

static bool are_all_links_up(const struct node *n)
{
    for (uint32_t i = 0; i < n->peers.links_count; i++) {
        if (!n->peers.links[i]->up) {
            return false;
        }
    }
    return true;
}

struct raft_pos rollback_review(struct node *n)
{
    struct rollback *r = &n->rollback;
    /* A leader rejects a log by refusing the link, so no peer objects once all links are up. */
    if (r->rejected && (node_has_caught_up(n) || are_all_links_up(n))) {
        r->rejected = false;
    }
    if (r->lost.index != 0 && !raft_pos_before(node_last_pos(n), r->lost)) {
        r->lost = (struct raft_pos){0};
    }
    /* A rejection does not say which entries are missing, so no candidate is safe to vote for. */
    return r->rejected ? RAFT_POS_MAX : r->lost;
}
