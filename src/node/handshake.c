/* Decides which peers may connect to this node, and handles its own rejection by a peer. */
#include <string.h>

#include "node/node_internal.h"

/* Detects a peer that restarted from an outdated copy of its data directory. Only new incarnations
 * are checked, because a running process may have acknowledged entries after sending its
 * handshake. */
static bool has_lost_entries(struct node *n, const struct node_peer *peer)
{
    static const uint8_t none[32]; /* No Raft message has been received from the peer yet. */
    const struct peer_link *link = peers_find(n, peer->id);
    /* Only the leader knows what a peer has acknowledged. */
    if (!node_is_leader(n) || link == NULL) {
        return false;
    }
    bool has_restarted = memcmp(link->incarnation, none, sizeof none) != 0 &&
                         memcmp(link->incarnation, peer->incarnation, sizeof none) != 0;
    /* Index 0 means that the position is unknown. If the log ends in a later term, a newer leader
     * may have truncated it. */
    if (!has_restarted || peer->last.index == 0 || peer->last.term > raft_current_term(n->raft)) {
        return false;
    }
    struct raft_status status;
    raft_status(n->raft, &status);
    for (uint32_t i = 0; i < status.peers_count; i++) {
        if (status.peers[i].id == peer->id) {
            return peer->last.index < status.peers[i].match;
        }
    }
    return false;
}

struct node_peer node_identity(const struct node *n)
{
    return (struct node_peer){.id = n->id,
                              .name = n->name,
                              .cluster_id = n->cluster_id,
                              .bootstrap_hash = n->bootstrap.bootstrap_hash,
                              .last = node_last_pos(n),
                              .key = n->options.key};
}

enum err node_check_peer(struct node *n, const struct node_peer *peer, struct errmsg *errmsg)
{
    if (n->cluster_id == 0) {
        bootstrap_on_peer_attempt(n, peer);
        return err_format(errmsg, ERR_NO_CLUSTER,
                          "%s has a new data directory and has not joined a cluster yet", n->name);
    }
    if (peer->cluster_id == 0) {
        return err_format(errmsg, ERR_EXISTS,
                          "%s has a new data directory, but cluster \"%s\" already exists; run "
                          "moonkeeper members add, or members replace for a former member",
                          peer->name, n->cluster);
    }
    if (peer->cluster_id != n->cluster_id) {
        return err_format(
            errmsg, ERR_WRONG_CLUSTER,
            "%s and %s belong to separately bootstrapped clusters; check their data directories",
            peer->name, n->name);
    }
    if (roster_was_removed(n, peer->id)) {
        return err_format(errmsg, ERR_NOT_FOUND, "node \"%s\" was removed from cluster \"%s\"",
                          peer->name, n->cluster);
    }
    /* Without TLS an unknown ID is accepted: it may be in a later configuration (thesis §4.1). */
    const struct membership_member *member = roster_find(n, peer->id);
    if (member == NULL && n->options.key != NULL) {
        return err_format(errmsg, ERR_WRONG_NODE, "%s does not recognize the key of node \"%s\"",
                          n->name, peer->name);
    }
    if (member != NULL && !membership_has_key(member, peer->key)) {
        return err_format(
            errmsg, ERR_WRONG_NODE,
            "node \"%s\" presented the wrong key: its key.pem changed or it is being impersonated; "
            "restore key.pem, or move its data directory aside and run: moonkeeper members replace "
            "%s",
            peer->name, peer->name);
    }
    if (has_lost_entries(n, peer)) {
        return err_format(
            errmsg, ERR_CORRUPT,
            "cannot accept %s: its data directory is an older copy that lacks acknowledged "
            "entries. Restore the latest copy, or run moonkeeper transfer so that it can catch up "
            "from a new leader",
            peer->name);
    }
    return ERR_OK;
}

void node_on_rejected(struct node *n, enum err verdict)
{
    if (verdict == ERR_CONFLICT) { /* Another process runs with the identity of this node. */
        quarantine_record_duplicate(n);
    }
    if (verdict == ERR_CORRUPT) { /* This node's log is outdated; see has_lost_entries(). */
        n->rollback.rejected = true;
        quarantine_review(n);
    }
    /* A peer reports NOT_FOUND only for a committed removal. IDs are never reused, so it is
     * final. */
    if (verdict == ERR_NOT_FOUND && !n->is_removed) {
        n->is_removed = true;
        log_error(n->ports.log,
                  "this node was removed from the cluster; to rejoin, use an empty data directory "
                  "and a new invitation (moonkeeper invite)",
                  log_text("err", err_name(verdict)));
        change_on_removed(n);
        n->ports.removed(n->ports.ctx);
    }
}
