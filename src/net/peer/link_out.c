/* Outbound peer connections. Each connection cycles through the waiting, resolving, connecting,
 * handshake and up states. */
#include "base/doubling.h"
#include "net/peer/links_internal.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "net/socket.h"

enum {
    /* Small frames (heartbeats, votes, replies) may use reserved space beyond the queue limit, so
     * that a backlog of entries cannot block them. */
    SMALL_FRAME_BYTES = 4096,
    SMALL_RESERVE_BYTES = 256 * 1024,
    /* Low-priority frames: queue limit and batch size. */
    LOW_PRIORITY_BYTES_MAX = 4 << 20,
    LOW_PRIORITY_BATCH_BYTES = 16 * 1024,
    /* Low-water mark for unsent data in the kernel, which urgent frames cannot overtake. */
    KERNEL_UNSENT_BYTES = 64 * 1024,
    UNREACHABLE_WARN_US = 2000000,
    /* After an address change, the link stays open for this long so that the member at the previous
     * address can help commit the change. */
    ADDRESS_GRACE_US = 1000000,
    ROUND_TRIP_WEIGHT = 8, /* each sample has weight 1/N */
};

static void on_timer(void *ctx);
static void on_readable(evutil_socket_t fd, short what, void *ctx);
static void on_writable(evutil_socket_t fd, short what, void *ctx);

static bool expects_new_node(const struct link_out *o)
{
    return o->peer == 0;
}

struct link_out *link_out_new(struct links *l, const struct transport_peer *peer)
{
    struct link_out *o = NEW(struct link_out);
    o->links = l;
    o->peer = peer->id;
    o->name = alloc_string(peer->name);
    o->address = alloc_string(dial_map_address(l->options.dial, peer->name, peer->address));
    o->stream.fd = -1;
    window_init(&o->window);
    o->state = LINK_WAITING;
    link_rescue_init(o);
    o->timer = loop_timer_new(l->loop, on_timer, o);
    loop_timer_set(o->timer, 0);
    return o;
}

/* Closes the connection and drops its queued frames. */
static void disconnect(struct link_out *o)
{
    resolver_cancel(o->resolver);
    o->resolver = NULL;
    if (o->dirty) {
        TAILQ_REMOVE(&o->links->dirty, o, dirty_entry);
        o->dirty = false;
    }
    if (o->readable != NULL) {
        event_free(o->readable);
        event_free(o->writable);
        o->readable = o->writable = NULL;
    }
    stream_close(&o->stream);
    o->stats.dropped_frames += frame_queue_count_frames(&o->queue) +
                               frame_queue_count_frames(&o->backlog) + o->low_priority.count;
    frame_queue_close(&o->queue);
    frame_queue_close(&o->backlog);
    frame_queue_close(&o->low_priority);
    frame_reader_close(&o->reader);
    o->blocked = false;
    window_init(&o->window);
    o->redial_us = 0;
    o->state = LINK_WAITING;
}

void link_out_drop(struct link_out *o)
{
    disconnect(o);
    link_rescue_stop(o);
    loop_timer_stop(o->timer);
    o->removed = true;
    TAILQ_REMOVE(&o->links->outbound, o, entry);
    TAILQ_INSERT_TAIL(&o->links->removed, o, entry);
}

void link_out_free(struct link_out *o)
{
    ASSERT(o->removed);
    link_rescue_close(o);
    loop_timer_free(o->timer);
    free(o->name);
    free(o->address);
    free(o);
}

/* ---- failures -------------------------------------------------------------------------------- */

/* Calls on_down() if the owner believes that the link is up. The callback may drop the link. */
static void report_down(struct link_out *o)
{
    if (o->reported) {
        o->reported = false;
        o->links->callbacks.on_down(o->links->callbacks.ctx, o->peer);
    }
}

/* Returns the next delay and doubles the one after it. The delay has jitter, so that nodes do not
 * reconnect in lockstep. */
static uint32_t advance_backoff(struct link_out *o)
{
    const struct links_options *options = &o->links->options;
    uint32_t max_us = options->backoff_max_ms * 1000;
    uint32_t wait_us = o->backoff_us == 0 ? options->backoff_min_ms * 1000 : o->backoff_us;
    o->backoff_us = (uint32_t)doubling_next_us(wait_us, wait_us, max_us);
    return (uint32_t)rng_range(&o->links->rng, wait_us / 2, wait_us + 1);
}

/* Closes the connection. Dials the next resolved address at once, or backs off if none is left. */
static void retry_later(struct link_out *o)
{
    disconnect(o);
    loop_timer_set(o->timer, address_list_remaining(&o->candidates) > 0 ? 0 : advance_backoff(o));
}

/* Closes the connection, and dials again without a backoff. */
static void redial(struct link_out *o)
{
    disconnect(o);
    o->backoff_us = 0;
    loop_timer_set(o->timer, 0); /* The timer callback also reports the link as down. */
}

/* Records a failed attempt that is normal while a peer is down. Logs once per outage, after a
 * grace period for peers that are still starting. */
static void record_unreachable(struct link_out *o, const char *reason)
{
    uint64_t now_us = links_now_us(o->links);
    o->err = err_format(&o->error, ERR_UNREACHABLE, "%s", reason);
    if (o->down_since_us == 0) {
        o->down_since_us = now_us;
    } else if (!o->outage_logged && now_us - o->down_since_us >= UNREACHABLE_WARN_US) {
        o->outage_logged = true;
        log_warn(o->links->log, "cannot reach peer", log_text("peer", o->name),
                 log_text("address", o->address), log_text("reason", reason));
    }
}

/* Records any other failed attempt. Logs from the first occurrence on, under a rate limit. */
static void record_error(struct link_out *o, const char *message, enum err e, const char *reason)
{
    o->err = err_format(&o->error, e, "%s", reason);
    if (o->down_since_us == 0) {
        o->down_since_us = links_now_us(o->links);
    }
    if (log_limit_allows(&o->warnings, links_now_us(o->links))) {
        log_warn(o->links->log, message, log_text("peer", o->name), log_text("address", o->address),
                 log_text("err", err_name(e)), log_text("reason", reason));
    }
}

/* Records the end of a connection that was up. */
static void record_loss(struct link_out *o, const char *reason)
{
    o->err = err_format(&o->error, ERR_UNREACHABLE, "%s", reason);
    o->down_since_us = links_now_us(o->links);
    log_info(o->links->log, "link to peer lost", log_text("peer", o->name),
             log_text("reason", reason));
}

/* Handles a broken connection. A stable link is redialed immediately in case the peer just
 * restarted; a flapping link keeps backing off. */
static void fail_link(struct link_out *o, const char *reason)
{
    uint64_t stable_us = (uint64_t)o->links->options.backoff_max_ms * 1000;
    bool was_stable = o->state == LINK_UP && links_now_us(o->links) - o->up_us >= stable_us;
    if (o->state == LINK_UP) {
        record_loss(o, reason);
    } else {
        record_unreachable(o, reason);
    }
    if (was_stable) {
        redial(o);
    } else {
        retry_later(o);
    }
    report_down(o);
}

void link_out_set_address(struct link_out *o, const char *address)
{
    link_rescue_stop(o);
    free(o->address);
    o->address = alloc_string(address);
    o->candidates = (struct address_list){0};
    o->outage_logged = false;
    if (o->state == LINK_UP) {
        o->redial_us = links_now_us(o->links) + ADDRESS_GRACE_US;
    } else {
        redial(o);
    }
}

void link_out_retry_now(struct link_out *o)
{
    /* An incoming connection shows that the peer now knows this node's key, so an earlier
     * ERR_DENIED no longer applies. This happens when two nodes join at the same time. After any
     * other rejection, a retry would fail in the same way. */
    bool may_succeed = o->stats.rejected == ERR_OK || o->stats.rejected == ERR_DENIED;
    if (o->state == LINK_WAITING && may_succeed) {
        o->backoff_us = 0;
        loop_timer_set(o->timer, 0);
    }
}

/* ---- dialing --------------------------------------------------------------------------------- */

/* Makes a socket the link's connection, and waits until it is connected. */
static void attach_socket_take(struct link_out *o, int fd)
{
    o->stream.fd = fd;
    o->state = LINK_CONNECTING;
    socket_set_user_timeout(fd, o->links->options.dead_after_ms);
    socket_set_notsent_lowat(fd, KERNEL_UNSENT_BYTES);
    o->readable = links_event(o->links, fd, EV_READ | EV_PERSIST, on_readable, o);
    o->writable = links_event(o->links, fd, EV_WRITE, on_writable, o);
    event_add(o->writable, NULL);
    loop_timer_set(o->timer, (uint64_t)o->links->options.handshake_timeout_ms * 1000);
}

static void connect_next(struct link_out *o)
{
    int fd = socket_connect_next(&o->candidates);
    if (fd < 0) {
        record_error(o, "cannot dial peer", ERR_UNREACHABLE, strerror(errno));
        retry_later(o);
        return;
    }
    attach_socket_take(o, fd);
}

void link_out_replace_take(struct link_out *o, int fd)
{
    link_rescue_stop(o);
    if (o->state == LINK_UP) {
        record_loss(o, "packets were lost");
    }
    disconnect(o);
    o->backoff_us = 0;
    attach_socket_take(o, fd);
    report_down(o); /* This comes last, because the callback may remove the link. */
}

static void on_resolved(void *ctx, const struct address_list *to, const struct errmsg *errmsg)
{
    struct link_out *o = ctx;
    o->resolver = NULL;
    if (to == NULL) {
        record_error(o, "cannot dial peer", ERR_UNREACHABLE, errmsg->text);
        retry_later(o);
    } else {
        o->candidates = *to;
        connect_next(o);
    }
}

static void dial(struct link_out *o)
{
    struct address address;
    struct errmsg errmsg = {0};
    struct socket_address to;
    if (address_list_remaining(&o->candidates) > 0) {
        connect_next(o);
    } else if (address_split(o->address, 0, &address, &errmsg) != ERR_OK) {
        record_error(o, "cannot dial peer", ERR_INVALID, errmsg.text);
        retry_later(o);
    } else if (address_resolve_numeric(&address, &to) == ERR_OK) {
        o->candidates = (struct address_list){.at = {to}, .count = 1};
        connect_next(o);
    } else {
        o->state = LINK_RESOLVING; /* DNS has its own timeout. */
        o->resolver = resolver_start(o->links->loop, &address, on_resolved, o);
    }
}

/* ---- writing --------------------------------------------------------------------------------- */

/* Schedules a write for the end of the round. A blocked link writes when its socket is ready. */
static void mark_dirty(struct link_out *o)
{
    if (!o->dirty && !o->blocked) {
        o->dirty = true;
        TAILQ_INSERT_TAIL(&o->links->dirty, o, dirty_entry);
        loop_schedule(o->links->loop, LOOP_FLUSH);
    }
}

static void queue_ping(struct link_out *o)
{
    window_record_ping(&o->window, links_now_us(o->links));
    frame_queue_push(&o->queue, (struct slice){0});
}

/* Moves as much of the backlog to the write queue as the window allows. */
static void admit_backlog(struct link_out *o)
{
    for (;;) {
        if (window_needs_ping(&o->window)) {
            queue_ping(o);
        }
        if (o->backlog.count == 0 || !window_is_open(&o->window)) {
            return;
        }
        o->window.sent_bytes += frame_queue_move(&o->backlog, &o->queue);
    }
}

/* Moves a batch of low-priority frames to the empty backlog. A new Raft frame then waits behind
 * at most the low-water mark, one batch and one frame. Batching preserves throughput when event
 * loop iterations are slow. */
static void promote_low_priority(struct link_out *o)
{
    if (o->low_priority.count == 0 || o->backlog.count > 0 || o->state != LINK_UP) {
        return;
    }
    do {
        frame_queue_move(&o->low_priority, &o->backlog);
    } while (o->low_priority.count > 0 && o->backlog.bytes < LOW_PRIORITY_BATCH_BYTES);
    /* The event defers the batch until the kernel's unsent data is below the low-water mark. */
    event_add(o->writable, NULL);
}

/* Writes as much as the window and the socket allow. Closes the connection if that fails. */
static void write_queue(struct link_out *o)
{
    admit_backlog(o);
    switch (frame_queue_send(&o->queue, &o->stream)) {
    case ERR_OK:
        o->blocked = false;
        promote_low_priority(o);
        break;
    case ERR_BUSY:
        o->blocked = true;
        event_add(o->writable, NULL);
        break;
    default:
        fail_link(o, "write failed");
        break;
    }
}

/* ---- handshake ------------------------------------------------------------------------------- */

static void send_hello(struct link_out *o)
{
    struct buffer hello = {0};
    handshake_encode(links_self(o->links), &hello);
    frame_queue_push_copy(&o->queue, buffer_bytes(&hello));
    buffer_close(&hello);
    o->state = LINK_HANDSHAKE;
    write_queue(o);
}

/* Uses the maximum backoff after either side rejects the handshake. */
static void retry_after_rejection(struct link_out *o, enum err e, const char *reason)
{
    o->stats.rejected = e;
    o->backoff_us = o->links->options.backoff_max_ms * 1000;
    record_error(o, "no link to peer: handshake rejected", e, reason);
    retry_later(o);
}

static void finish_authentication(struct link_out *o)
{
    tls_stream_limit_input(o->stream.tls, SIZE_MAX);
    send_hello(o);
}

/* Runs after the TLS handshake. Nothing is sent to a peer with an unknown key, unless a new node is
 * expected at that address, in which case the peer receives a proof of the bootstrap secret. A
 * known member also receives the proof, because it cannot recognize any keys until it has the join
 * data. */
static void authenticate(struct link_out *o)
{
    enum err e = link_auth_check_key(o->links, &o->stream, o->peer);
    bool may_be_new = e == ERR_DENIED && expects_new_node(o);
    if (link_auth_has_secret(o->links) && (e == ERR_OK || may_be_new)) {
        o->state = LINK_AUTHENTICATING;
        link_auth_queue_proof(o->links, &o->stream, LINK_DIALER, &o->queue);
        write_queue(o);
    } else if (e == ERR_OK) {
        finish_authentication(o);
    } else if (expects_new_node(o)) {
        retry_after_rejection(
            o, ERR_DENIED,
            "cannot authenticate the new node. It must join with an empty data directory and a "
            "token (moonkeeper invite)");
    } else {
        retry_after_rejection(
            o, ERR_DENIED,
            "the process at this address does not have the member's key. If the member lost its "
            "data directory or key.pem, run moonkeeper members replace. If this node missed "
            "membership changes, run moonkeeper join --refresh");
    }
}

static void continue_tls(struct link_out *o)
{
    struct errmsg errmsg = {0};
    enum err e = tls_stream_handshake(o->stream.tls, &errmsg);
    if (e == ERR_OK) {
        authenticate(o);
    } else if (e != ERR_BUSY) {
        fail_link(o, errmsg.text);
    } else if (stream_wants_write(&o->stream)) {
        event_add(o->writable, NULL);
    }
}

static void start_handshake(struct link_out *o)
{
    int errnum = socket_connect_result(o->stream.fd);
    if (errnum != 0) {
        fail_link(o, strerror(errnum));
        return;
    }
    link_rescue_stop(o);
    event_add(o->readable, NULL);
    if (o->links->options.tls == NULL) {
        send_hello(o);
        return;
    }
    link_auth_start_tls(o->links, &o->stream, TLS_ROLE_CLIENT);
    o->state = LINK_TLS;
    continue_tls(o);
}

/* Queues bootstrap data for an uninitialized node that belongs to this cluster. Returns true if
 * queued; the node then replies again. */
static bool queue_bootstrap(struct link_out *o, const struct handshake *joiner)
{
    const struct links_callbacks *callbacks = &o->links->callbacks;
    struct buffer bootstrap = {0};
    bool is_queued = callbacks->on_joiner != NULL &&
                     strcmp(joiner->cluster, o->links->options.self.cluster) == 0 &&
                     callbacks->on_joiner(callbacks->ctx, joiner, &bootstrap);
    if (is_queued) {
        frame_queue_push_copy(&o->queue, buffer_bytes(&bootstrap));
    }
    buffer_close(&bootstrap);
    return is_queued;
}

static bool is_from_dialed_member(const struct link_out *o, const struct handshake_reply *reply)
{
    if (expects_new_node(o)) {
        return false;
    }
    return o->stream.tls != NULL ? link_auth_check_key(o->links, &o->stream, o->peer) == ERR_OK
                                 : reply->self.node_id == o->peer;
}

/* Returns ERR_OK if both sides accept each other. If the dialed member has rejected this node, also
 * calls on_rejected(). */
static enum err check_handshake_reply(struct link_out *o, const struct handshake_reply *reply,
                                      struct errmsg *errmsg)
{
    const struct links_callbacks *callbacks = &o->links->callbacks;
    if (reply->verdict != ERR_OK) {
        if (callbacks->on_rejected != NULL && is_from_dialed_member(o, reply)) {
            callbacks->on_rejected(callbacks->ctx, reply->verdict);
        }
        return err_format(errmsg, reply->verdict, "%s", reply->message);
    }
    if (reply->self.node_id != o->peer) {
        return err_format(errmsg, ERR_WRONG_NODE, "found %s at %s, %s", reply->self.node,
                          o->address,
                          expects_new_node(o)
                              ? "but its data directory is not new"
                              : "but its data directory does not match the member at that address");
    }
    return links_check_peer(o->links, &reply->self, errmsg);
}

static void mark_up(struct link_out *o)
{
    o->state = LINK_UP;
    o->candidates = (struct address_list){0};
    o->down_since_us = 0;
    o->outage_logged = false;
    o->stats.rejected = ERR_OK;
    o->stats.connects++;
    o->up_us = links_now_us(o->links);
    loop_timer_set(o->timer, (uint64_t)o->links->options.ping_after_ms * 1000);
    log_info(o->links->log, "link to peer up", log_text("peer", o->name),
             log_text("address", o->address));
    report_down(o); /* Report the loss of any previous connection first. */
    o->reported = true;
    o->links->callbacks.on_up(o->links->callbacks.ctx, o->peer);
}

/* Handles the reply of an authenticated peer. Returns false if the connection was closed. */
static bool handle_reply(struct link_out *o, struct bytes frame)
{
    struct errmsg errmsg = {0};
    struct handshake_reply reply;
    enum err e = handshake_reply_decode(frame, &reply);
    link_auth_copy_key(&o->stream, &reply.self);
    if (e != ERR_OK) {
        retry_after_rejection(o, e, "malformed handshake reply");
        return false;
    }
    if (reply.verdict == ERR_NO_CLUSTER && queue_bootstrap(o, &reply.self)) {
        write_queue(o);
        return o->state == LINK_HANDSHAKE;
    }
    if (reply.verdict == ERR_NO_CLUSTER && expects_new_node(o)) {
        retry_later(o); /* This is expected while bootstrapping. */
        return false;
    }
    e = check_handshake_reply(o, &reply, &errmsg);
    if (e != ERR_OK) {
        retry_after_rejection(o, e, errmsg.text);
        return false;
    }
    dial_back_connected(o, &reply.self.incarnation);
    mark_up(o);
    return o->state == LINK_UP; /* on_up() may have dropped the link. */
}

/* Handles the reply to this node's proof. Returns false if the connection was closed. */
static bool handle_proof(struct link_out *o, struct bytes frame)
{
    bool is_member = link_auth_check_key(o->links, &o->stream, o->peer) == ERR_OK;
    enum link_proof proof = link_auth_check_proof(o->links, &o->stream, LINK_ACCEPTOR, frame);
    if (is_member && proof == LINK_PROOF_ABSENT) {
        return handle_reply(o, frame); /* The member rejected this node. */
    }
    if (is_member || (expects_new_node(o) && proof == LINK_PROOF_VALID)) {
        finish_authentication(o);
    } else {
        retry_after_rejection(
            o, ERR_DENIED,
            "the peer did not prove that it knows the bootstrap secret. Configure the same "
            "secret on both nodes. If the cluster already exists, use moonkeeper invite or "
            "moonkeeper members replace");
    }
    return o->state == LINK_HANDSHAKE;
}

/* ---- events ---------------------------------------------------------------------------------- */

/* Adds a sample to a moving average, which is 0 before the first one. */
static uint64_t smooth_round_trip(uint64_t average_us, uint64_t sample_us)
{
    if (average_us == 0) {
        return sample_us;
    }
    return (average_us * (ROUND_TRIP_WEIGHT - 1) + sample_us) / ROUND_TRIP_WEIGHT;
}

static void handle_pong(struct link_out *o)
{
    if (o->window.pings_count == 0) {
        return;
    }
    uint64_t now_us = links_now_us(o->links);
    uint64_t sent_us = window_record_pong(&o->window, now_us);
    link_rescue_stop(o);
    dial_back_ping_replied(o, sent_us);
    o->stats.round_trip_us = smooth_round_trip(o->stats.round_trip_us, now_us - sent_us);
    if (o->backlog.count > 0) {
        mark_dirty(o); /* The pong may have opened the window. */
    }
}

static bool on_frame(void *ctx, struct slice frame)
{
    struct link_out *o = ctx;
    struct errmsg errmsg;
    if (o->state != LINK_UP && handshake_check_version(slice_bytes(frame), &errmsg) != ERR_OK) {
        retry_after_rejection(o, ERR_VERSION, errmsg.text);
        return false;
    }
    if (o->state == LINK_AUTHENTICATING) {
        return handle_proof(o, slice_bytes(frame));
    }
    if (o->state == LINK_HANDSHAKE) {
        return handle_reply(o, slice_bytes(frame));
    }
    if (frame.size > 0) {
        fail_link(o, "unexpected frame on outbound link");
        return false;
    }
    handle_pong(o);
    return true;
}

static void on_readable(evutil_socket_t fd, short what, void *ctx)
{
    (void)fd, (void)what;
    struct link_out *o = ctx;
    if (o->state == LINK_TLS) {
        continue_tls(o);
        return;
    }
    errno = 0; /* An EOF does not set it, and must not be mistaken for a timeout below. */
    enum err e = frame_reader_receive(&o->reader, &o->stream, o->links->scratch,
                                      HANDSHAKE_BYTES_MAX, on_frame, o);
    if (e == ERR_OK) {
        links_rearm_read(&o->stream, o->readable);
    } else if (e == ERR_UNREACHABLE) {
        fail_link(o, errno == ETIMEDOUT ? "silent" : "closed by peer");
    } else if (e == ERR_TOO_LARGE) {
        fail_link(o, "oversized frame");
    } else if (e == ERR_INVALID) {
        fail_link(o, "malformed frame");
    } /* After ERR_CANCELED, on_frame() has already closed the connection. */
}

static void on_writable(evutil_socket_t fd, short what, void *ctx)
{
    (void)fd, (void)what;
    struct link_out *o = ctx;
    if (o->state == LINK_CONNECTING) {
        start_handshake(o);
    } else if (o->state == LINK_TLS) {
        continue_tls(o);
    } else {
        write_queue(o);
    }
}

static bool is_ping_overdue(const struct link_out *o, uint64_t now_us)
{
    uint64_t dead_us = (uint64_t)o->links->options.dead_after_ms * 1000;
    return o->window.pings_count > 0 && now_us - o->window.pings[0].sent_us >= dead_us;
}

/* Runs every ping_after_ms while the link is up, and sends a ping. If the previous one is still
 * unanswered, it tries a second connection instead (link_rescue.c), and fails the link after
 * dead_after_ms. It also redials when ADDRESS_GRACE_US has passed since an address change. */
static void check_liveness(struct link_out *o)
{
    const struct links_options *options = &o->links->options;
    uint64_t now_us = links_now_us(o->links);
    if (link_out_is_moving(o) && now_us >= o->redial_us) {
        redial(o);
        return;
    }
    if (is_ping_overdue(o, now_us)) {
        fail_link(o, "silent");
        return;
    }
    if (o->window.pings_count == 0) {
        queue_ping(o);
        mark_dirty(o);
    } else if (!link_out_is_moving(o)) { /* A rescue would keep the link at its former address. */
        link_rescue_start(o);
    }
    loop_timer_set(o->timer, (uint64_t)options->ping_after_ms * 1000);
}

void link_out_probe(struct link_out *o)
{
    if (link_out_is_moving(o)) {
        redial(o);
    } else if (o->state == LINK_UP) {
        loop_timer_set(o->timer, 0); /* check_liveness() sends the ping. */
    } else {
        link_out_retry_now(o);
    }
}

static void on_timer(void *ctx)
{
    struct link_out *o = ctx;
    switch (o->state) {
    case LINK_WAITING:
        report_down(o);
        if (!o->removed) { /* The callback may have dropped the link. */
            dial(o);
        }
        break;
    case LINK_CONNECTING:
    case LINK_TLS:
    case LINK_AUTHENTICATING:
    case LINK_HANDSHAKE:
        record_error(o, "cannot reach peer", ERR_TIMEOUT, "timed out");
        retry_later(o);
        break;
    case LINK_UP:
        check_liveness(o);
        break;
    case LINK_RESOLVING:
        break;
    }
}

/* ---- sending --------------------------------------------------------------------------------- */

/* An empty queue accepts a frame of any size, because a frame may be larger than the limit. */
static bool has_capacity(const struct link_out *o, size_t size_bytes)
{
    size_t limit = o->links->options.queue_bytes_max;
    if (size_bytes <= SMALL_FRAME_BYTES) {
        limit += SMALL_RESERVE_BYTES;
    }
    size_t queued_bytes = o->queue.bytes + o->backlog.bytes;
    return queued_bytes == 0 || queued_bytes + size_bytes <= limit;
}

void link_out_send(struct link_out *o, struct slice frame, bool urgent)
{
    ASSERT(!urgent || frame.size <= SMALL_FRAME_BYTES);
    ASSERT(frame.size > 0);
    ASSERT(frame.size <= o->links->options.frame_bytes_max);
    if (o->state != LINK_UP || !has_capacity(o, frame.size)) {
        o->stats.dropped_frames++;
        return;
    }
    frame_queue_push_fragments(urgent ? &o->queue : &o->backlog, frame);
    o->stats.sent_frames++;
    o->stats.sent_bytes += frame.size;
    mark_dirty(o);
}

bool link_out_send_low_priority(struct link_out *o, struct slice frame)
{
    ASSERT(frame.size > 0);
    ASSERT(frame.size <= o->links->options.frame_bytes_max);
    if (o->state != LINK_UP || o->low_priority.bytes + frame.size > LOW_PRIORITY_BYTES_MAX) {
        o->stats.dropped_frames++;
        return false;
    }
    frame_queue_push(&o->low_priority, frame);
    o->stats.sent_frames++;
    o->stats.sent_bytes += frame.size;
    mark_dirty(o);
    return true;
}

void link_out_flush(struct link_out *o)
{
    if (o->stream.fd >= 0 && !o->blocked) {
        write_queue(o);
    }
}
