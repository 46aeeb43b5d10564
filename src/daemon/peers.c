#include "daemon/peers.h"

#include "guardian/guardian.h"

/* ---- from the node to the links --------------------------------------------------------------- */

static void forward_send(void *ctx, uint64_t peer, struct slice frame)
{
    struct daemon_peers *d = ctx;
    d->links_transport.send(d->links_transport.ctx, peer, frame);
}

static bool forward_send_low_priority(void *ctx, uint64_t peer, struct slice frame)
{
    struct daemon_peers *d = ctx;
    return d->links_transport.send_low_priority(d->links_transport.ctx, peer, frame);
}

static bool forward_is_congested(void *ctx, uint64_t peer)
{
    struct daemon_peers *d = ctx;
    return transport_is_congested(&d->links_transport, peer);
}

static void forward_send_urgent(void *ctx, uint64_t peer, struct slice frame)
{
    struct daemon_peers *d = ctx;
    d->links_transport.send_urgent(d->links_transport.ctx, peer, frame);
}

static void forward_set_peers(void *ctx, const struct transport_peer *peers, uint32_t count)
{
    struct daemon_peers *d = ctx;
    d->links_transport.set_peers(d->links_transport.ctx, peers, count);
    guardian_wake(d->guardian_wake_fd); /* The guardian connects to the same peers. */
}

static uint64_t forward_round_trip_us(void *ctx, uint64_t peer)
{
    struct daemon_peers *d = ctx;
    return transport_round_trip_us(&d->links_transport, peer);
}

static bool forward_error(void *ctx, uint64_t peer, struct transport_error *out)
{
    const struct daemon_peers *d = ctx;
    return transport_find_error(&d->links_transport, peer, out);
}

static const char *forward_duplicate(void *ctx, uint64_t peer)
{
    const struct daemon_peers *d = ctx;
    return d->links_transport.duplicate(d->links_transport.ctx, peer);
}

static void forward_list_foreign_hosts(void *ctx, struct buffer *out)
{
    const struct daemon_peers *d = ctx;
    d->links_transport.list_foreign_hosts(d->links_transport.ctx, out);
}

struct transport_port daemon_peers_transport(struct daemon_peers *d)
{
    return (struct transport_port){.ctx = d,
                                   .send = forward_send,
                                   .send_low_priority = forward_send_low_priority,
                                   .is_congested = forward_is_congested,
                                   .send_urgent = forward_send_urgent,
                                   .set_peers = forward_set_peers,
                                   .round_trip_us = forward_round_trip_us,
                                   .duplicate = forward_duplicate,
                                   .list_foreign_hosts = forward_list_foreign_hosts,
                                   .error = forward_error};
}

/* ---- from the links to the node --------------------------------------------------------------- */

static bool on_frame(void *ctx, uint64_t peer, const struct raft_incarnation *sender,
                     struct slice frame)
{
    struct daemon_peers *d = ctx;
    return node_receive(d->node, peer, sender->hash, frame);
}

static void on_link_up(void *ctx, uint64_t peer)
{
    struct daemon_peers *d = ctx;
    node_link_up(d->node, peer);
}

static void on_link_down(void *ctx, uint64_t peer)
{
    struct daemon_peers *d = ctx;
    node_link_down(d->node, peer);
}

static struct node_peer peer_from_handshake(const struct handshake *h)
{
    return (struct node_peer){.id = h->node_id,
                              .name = h->node,
                              .cluster_id = h->cluster_id,
                              .bootstrap_hash = h->bootstrap_hash,
                              .incarnation = h->incarnation.hash,
                              .last = h->last,
                              .key = h->key};
}

static enum err check_key(void *ctx, uint64_t member, const uint8_t key[HANDSHAKE_KEY_BYTES])
{
    const struct daemon_peers *d = ctx;
    return node_check_key(d->node, member, key);
}

static enum err check_peer(void *ctx, const struct handshake *h, struct errmsg *errmsg)
{
    struct daemon_peers *d = ctx;
    const struct node_peer peer = peer_from_handshake(h);
    return node_check_peer(d->node, &peer, errmsg);
}

static void refresh_handshake(void *ctx, struct handshake *self)
{
    const struct daemon_peers *d = ctx;
    const struct node_peer about = node_identity(d->node);
    self->cluster_id = about.cluster_id;
    self->bootstrap_hash = about.bootstrap_hash;
    self->last = about.last;
}

static bool on_joiner(void *ctx, const struct handshake *joiner, struct buffer *bootstrap)
{
    struct daemon_peers *d = ctx;
    const struct node_peer peer = peer_from_handshake(joiner);
    return node_on_new_peer(d->node, &peer, bootstrap);
}

static enum err on_join(void *ctx, struct bytes bootstrap, struct errmsg *errmsg)
{
    struct daemon_peers *d = ctx;
    enum err e = node_join(d->node, bootstrap, errmsg);
    guardian_wake(d->guardian_wake_fd); /* The guardian now has peers to send exit notices to. */
    return e;
}

static void on_rejected(void *ctx, enum err verdict)
{
    struct daemon_peers *d = ctx;
    node_on_rejected(d->node, verdict);
}

static void on_exit_proof(void *ctx, uint64_t dead, const uint8_t revealed[16])
{
    struct daemon_peers *d = ctx;
    node_on_exit_proof(d->node, dead, revealed);
}

struct links_callbacks daemon_peers_callbacks(struct daemon_peers *d)
{
    return (struct links_callbacks){
        .ctx = d,
        .on_frame = on_frame,
        .on_up = on_link_up,
        .on_down = on_link_down,
        .check_key = check_key,
        .check_peer = check_peer,
        .refresh = refresh_handshake,
        .on_joiner = on_joiner,
        .on_join = on_join,
        .on_rejected = on_rejected,
        .on_exit_proof = on_exit_proof,
    };
}
