#include "net/peer/links_internal.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"

struct link_out *links_find(const struct links *l, uint64_t peer)
{
    struct link_out *o;
    TAILQ_FOREACH (o, &l->outbound, entry) {
        if (o->peer == peer) {
            return o;
        }
    }
    return NULL;
}

uint64_t links_now_us(const struct links *l)
{
    return clock_now_us(&l->clock);
}

struct event *links_event(struct links *l, int fd, short what, event_callback_fn cb, void *ctx)
{
    struct event *event = event_new(loop_base(l->loop), fd, what, cb, ctx);
    ASSERT(event != NULL);
    event_priority_set(event, LOOP_PRIORITY_PEERS);
    return event;
}

const struct handshake *links_self(struct links *l)
{
    if (l->callbacks.refresh != NULL) {
        l->callbacks.refresh(l->callbacks.ctx, &l->options.self);
    }
    return &l->options.self;
}

enum err links_check_peer(struct links *l, const struct handshake *peer, struct errmsg *errmsg)
{
    const struct handshake *self = links_self(l);
    if (strcmp(peer->cluster, self->cluster) != 0) {
        return err_format(errmsg, ERR_WRONG_CLUSTER, "%s is in cluster \"%s\", %s is in \"%s\"",
                          peer->node, peer->cluster, self->node, self->cluster);
    }
    if (peer->node_id == self->node_id) {
        return err_format(errmsg, ERR_WRONG_NODE,
                          "both ends are %s: a peer address points to this node, or its data "
                          "directory was copied",
                          self->node);
    }
    if (l->callbacks.check_peer != NULL) {
        return l->callbacks.check_peer(l->callbacks.ctx, peer, errmsg);
    }
    if (peer->cluster_id != self->cluster_id) {
        return err_format(errmsg, ERR_WRONG_CLUSTER, "peer is in another cluster");
    }
    return ERR_OK;
}

/* ---- the transport port ---- */

static void send_frame(void *ctx, uint64_t peer, struct slice frame)
{
    struct links *l = ctx;
    struct link_out *o = links_find(l, peer);
    if (o != NULL) {
        link_out_send(o, frame, false);
    }
}

static void send_urgent(void *ctx, uint64_t peer, struct slice frame)
{
    struct link_out *o = links_find(ctx, peer);
    if (o != NULL) {
        link_out_send(o, frame, true);
    }
}

static bool is_congested(void *ctx, uint64_t peer)
{
    const struct link_out *o = links_find(ctx, peer);
    return o != NULL && o->backlog.count > 0 && !window_is_open(&o->window);
}

static bool send_low_priority(void *ctx, uint64_t peer, struct slice frame)
{
    struct link_out *o = links_find(ctx, peer);
    return o != NULL && link_out_send_low_priority(o, frame);
}

/* Several peers may have the ID 0, which means that it is unknown. Their names tell them apart. */
static bool is_link_to(const struct link_out *o, const struct transport_peer *peer)
{
    return peer->id == o->peer && (o->peer != 0 || strcmp(peer->name, o->name) == 0);
}

static const struct transport_peer *find_peer(const struct transport_peer *peers, uint32_t count,
                                              const struct link_out *o)
{
    for (uint32_t i = 0; i < count; i++) {
        if (is_link_to(o, &peers[i])) {
            return &peers[i];
        }
    }
    return NULL;
}

static bool is_dialed(const struct links *l, const struct transport_peer *peer)
{
    const struct link_out *o;
    TAILQ_FOREACH (o, &l->outbound, entry) {
        if (is_link_to(o, peer)) {
            return true;
        }
    }
    return false;
}

/* Closes inbound connections that the new membership would reject. */
static void revalidate_inbound(struct links *l)
{
    struct link_in *next;
    for (struct link_in *i = TAILQ_FIRST(&l->inbound); i != NULL; i = next) {
        next = TAILQ_NEXT(i, entry);
        struct errmsg errmsg = {0};
        struct handshake peer = i->peer;
        peer.last = (struct raft_pos){0}; /* The log position from the handshake is stale. */
        if (i->state == LINK_IN_UP && links_check_peer(l, &peer, &errmsg) != ERR_OK) {
            link_in_close(i);
        }
    }
}

static void set_peers(void *ctx, const struct transport_peer *peers, uint32_t peers_count)
{
    struct links *l = ctx;
    struct link_out *next;
    for (struct link_out *o = TAILQ_FIRST(&l->outbound); o != NULL; o = next) {
        next = TAILQ_NEXT(o, entry);
        const struct transport_peer *peer = find_peer(peers, peers_count, o);
        if (peer == NULL) {
            link_out_drop(o);
            continue;
        }
        const char *address = dial_map_address(l->options.dial, peer->name, peer->address);
        if (strcmp(address, o->address) != 0) {
            link_out_set_address(o, address);
        }
    }
    for (uint32_t i = 0; i < peers_count; i++) {
        if (peers[i].id != l->options.self.node_id && !is_dialed(l, &peers[i])) {
            struct link_out *o = link_out_new(l, &peers[i]);
            TAILQ_INSERT_TAIL(&l->outbound, o, entry);
        }
    }
    revalidate_inbound(l);
}

static uint64_t round_trip_us(void *ctx, uint64_t peer)
{
    const struct link_out *o = links_find(ctx, peer);
    return o != NULL && o->state == LINK_UP ? o->stats.round_trip_us : 0;
}

static bool get_link_error(void *ctx, uint64_t peer, struct transport_error *out)
{
    const struct links *l = ctx;
    const struct link_out *o = links_find(l, peer);
    if (o == NULL || o->state == LINK_UP || o->down_since_us == 0) {
        return false;
    }
    *out = (struct transport_error){
        .err = o->err, .reason = o->error.text, .duration_us = links_now_us(l) - o->down_since_us};
    return true;
}

static const char *find_duplicate(void *ctx, uint64_t peer)
{
    const struct link_out *o = links_find(ctx, peer);
    return o != NULL ? dial_back_report(o) : NULL;
}

static void list_foreign_hosts(void *ctx, struct buffer *out)
{
    const struct links *l = ctx;
    foreign_hosts_list(&l->foreign_hosts, links_now_us(l), out);
}

struct transport_port links_transport(struct links *l)
{
    return (struct transport_port){.ctx = l,
                                   .send = send_frame,
                                   .send_low_priority = send_low_priority,
                                   .is_congested = is_congested,
                                   .send_urgent = send_urgent,
                                   .set_peers = set_peers,
                                   .round_trip_us = round_trip_us,
                                   .duplicate = find_duplicate,
                                   .list_foreign_hosts = list_foreign_hosts,
                                   .error = get_link_error};
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

/* Frees closed connections, at a point where none of their callbacks is running. */
static void free_closed_links(struct links *l)
{
    struct link_out *o;
    while ((o = TAILQ_FIRST(&l->removed)) != NULL) {
        TAILQ_REMOVE(&l->removed, o, entry);
        link_out_free(o);
    }
    struct link_in *i;
    while ((i = TAILQ_FIRST(&l->closed)) != NULL) {
        TAILQ_REMOVE(&l->closed, i, entry);
        link_in_free(i);
    }
}

static void flush(void *ctx)
{
    struct links *l = ctx;
    struct link_out *o;
    while ((o = TAILQ_FIRST(&l->dirty)) != NULL) {
        TAILQ_REMOVE(&l->dirty, o, dirty_entry);
        o->dirty = false;
        link_out_flush(o);
    }
    free_closed_links(l);
}

static void on_accept(void *ctx, int fd, const struct socket_address *from)
{
    link_in_new(ctx, fd, from);
}

static void set_default(uint32_t *option, uint32_t value)
{
    if (*option == 0) {
        *option = value;
    }
}

static void set_defaults(struct links_options *o)
{
    set_default(&o->frame_bytes_max, 16u << 20);
    set_default(&o->queue_bytes_max, 8u << 20);
    set_default(&o->connections_max, 256);
    set_default(&o->handshake_timeout_ms, 2000);
    set_default(&o->ping_after_ms, 500);
    set_default(&o->dead_after_ms, 3000);
    set_default(&o->backoff_min_ms, 10);
    set_default(&o->backoff_max_ms, 1000);
}

enum err links_open(struct loop *loop, const struct links_options *options,
                    const struct links_callbacks *callbacks, const struct log *log,
                    struct links **out, struct errmsg *errmsg)
{
    ASSERT(options->tls == NULL || callbacks->check_key != NULL);
    struct links *l = NEW(struct links);
    l->loop = loop;
    l->clock = loop_clock();
    l->options = *options;
    set_defaults(&l->options);
    l->callbacks = *callbacks;
    l->log = log;
    rng_seed(&l->rng, options->seed);
    TAILQ_INIT(&l->outbound);
    TAILQ_INIT(&l->dirty);
    TAILQ_INIT(&l->removed);
    TAILQ_INIT(&l->inbound);
    TAILQ_INIT(&l->closed);
    enum err e = listener_open(loop, &options->listen, on_accept, l, log, &l->listener, errmsg);
    if (e != ERR_OK) {
        free(l);
        return e;
    }
    l->applicants = admission_queue_new(loop, options->admission, &link_in_admission_callbacks);
    loop_at_round_end(loop, LOOP_FLUSH, flush, l);
    *out = l;
    return ERR_OK;
}

void links_close(struct links *l)
{
    if (l == NULL) {
        return;
    }
    loop_at_round_end_remove(l->loop, LOOP_FLUSH, flush, l);
    listener_close(l->listener);
    struct link_out *o;
    while ((o = TAILQ_FIRST(&l->outbound)) != NULL) {
        link_out_drop(o);
    }
    struct link_in *i;
    while ((i = TAILQ_FIRST(&l->inbound)) != NULL) {
        link_in_close(i);
    }
    free_closed_links(l);
    admission_queue_free(l->applicants);
    free(l);
}

const struct address *links_address(const struct links *l)
{
    return listener_address(l->listener);
}

bool links_peer_stats(const struct links *l, uint64_t peer, struct links_peer_stats *out)
{
    const struct link_out *o = links_find(l, peer);
    if (o == NULL) {
        return false;
    }
    *out = o->stats;
    out->up = o->state == LINK_UP;
    out->queued_bytes = (uint32_t)(o->queue.bytes + o->backlog.bytes);
    return true;
}
