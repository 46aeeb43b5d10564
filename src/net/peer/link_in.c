/* Inbound peer connections: authentication, handshake, then frames. A connection from a guardian
 * carries a single exit notice instead. */
#include "net/peer/links_internal.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "net/wrong_port.h"

enum { PONGS_MAX = 64 }; /* Limit on unsent replies to pings. */

static void on_readable(evutil_socket_t fd, short what, void *ctx);
static void on_writable(evutil_socket_t fd, short what, void *ctx);
static void on_timer(void *ctx);

static bool is_authenticated(const struct link_in *i)
{
    return i->state != LINK_IN_ACCEPTED && i->state != LINK_IN_AUTHENTICATING;
}

static uint64_t dead_after_us(const struct link_in *i)
{
    return (uint64_t)i->links->options.dead_after_ms * 1000;
}

static void set_authenticated(struct link_in *i)
{
    i->state = LINK_IN_HANDSHAKE;
    applicant_leave(&i->applicant);
}

void link_in_new(struct links *l, int fd, const struct socket_address *source)
{
    struct link_in *i = NEW(struct link_in);
    i->links = l;
    i->stream.fd = fd;
    i->source = *source;
    applicant_enter(&i->applicant, l->applicants, source, i);
    i->readable = links_event(l, fd, EV_READ | EV_PERSIST, on_readable, i);
    i->writable = links_event(l, fd, EV_WRITE, on_writable, i);
    i->timer = loop_timer_new(l->loop, on_timer, i);
    event_add(i->readable, NULL);
    loop_timer_set(i->timer, (uint64_t)l->options.handshake_timeout_ms * 1000);
    TAILQ_INSERT_TAIL(&l->inbound, i, entry);
    l->inbound_count++;
    if (l->inbound_count > l->options.connections_max) {
        (void)admission_queue_evict(l->applicants); /* The new connection is a candidate too. */
    }
}

void link_in_close(struct link_in *i)
{
    if (i->closed) {
        return;
    }
    i->closed = true;
    applicant_leave(&i->applicant);
    event_free(i->readable);
    event_free(i->writable);
    loop_timer_free(i->timer);
    stream_close(&i->stream);
    TAILQ_REMOVE(&i->links->inbound, i, entry);
    i->links->inbound_count--;
    TAILQ_INSERT_TAIL(&i->links->closed, i, entry);
}

void link_in_free(struct link_in *i)
{
    ASSERT(i->closed);
    frame_reader_close(&i->reader);
    frame_queue_close(&i->queue);
    free(i);
}

/* ---- diagnostics ----------------------------------------------------------------------------- */

/* Logs a warning under a shared rate limit, since any host can connect. */
static void log_warning(struct link_in *i, const char *message, enum err e, const char *reason)
{
    struct links *l = i->links;
    if (log_limit_allows(&l->warnings, links_now_us(l))) {
        char source[ADDRESS_TEXT_MAX];
        log_warn(l->log, message, log_text("peer", i->peer.node[0] != 0 ? i->peer.node : "?"),
                 log_text("source", socket_address_text(&i->source, source)),
                 log_text("err", err_name(e)), log_text("reason", reason),
                 log_u64("suppressed", l->warnings.last_suppressed));
    }
}

static void record_foreign_host(const struct link_in *i)
{
    char text[ADDRESS_TEXT_MAX];
    struct address source;
    if (address_split(socket_address_text(&i->source, text), 0, &source, NULL) == ERR_OK) {
        foreign_hosts_record(&i->links->foreign_hosts, source.host, links_now_us(i->links));
    }
}

/* A member of another cluster closes the connection as soon as it sees this node's key, so the
 * unknown key that it presented is the only evidence of the attempt. Port scanners and TCP health
 * checks present no key. */
static bool has_unknown_key(const struct link_in *i)
{
    uint8_t key[HANDSHAKE_KEY_BYTES];
    return tls_stream_key(i->stream.tls, key) &&
           link_auth_check_key(i->links, &i->stream, ANY_MEMBER) == ERR_DENIED;
}

/* ---- handshake ------------------------------------------------------------------------------- */

/* Writes the queued frames. Closes the connection if that fails. */
static void write_queue(struct link_in *i)
{
    enum err e = frame_queue_send(&i->queue, &i->stream);
    if (e == ERR_BUSY) {
        event_add(i->writable, NULL);
    } else if (e != ERR_OK) {
        link_in_close(i);
    }
}

static void send_reply(struct link_in *i, const struct handshake_reply *reply)
{
    struct buffer encoded = {0};
    handshake_reply_encode(reply, &encoded);
    frame_queue_push_copy(&i->queue, buffer_bytes(&encoded));
    buffer_close(&encoded);
    write_queue(i);
}

/* Replies to a hello. If the peer belongs to another cluster, the details are logged locally and
 * omitted from the reply. */
static void send_handshake_reply(struct link_in *i, enum err verdict, const struct errmsg *errmsg)
{
    ASSERT(is_authenticated(i));
    const struct handshake *self = &i->links->options.self;
    struct handshake_reply reply = {.verdict = verdict};
    const char *message = errmsg->text;
    if (verdict == ERR_OK || verdict == ERR_NO_CLUSTER) {
        reply.self = *links_self(i->links);
    } else if (i->peer.cluster_id == self->cluster_id) {
        reply.self.node_id = self->node_id; /* Peers act only on rejections from a member. */
    } else if (verdict == ERR_WRONG_CLUSTER) {
        message = "peer is in another cluster: if it was recreated by restore or recover, empty "
                  "this data directory and rejoin (moonkeeper invite)";
    }
    memcpy(reply.message, message, strnlen(message, HANDSHAKE_MESSAGE_MAX));
    send_reply(i, &reply);
}

/* Closes older connections from the same peer. They are stale, because a peer keeps only one
 * connection to this node at a time. */
static void close_predecessors(struct link_in *i)
{
    struct link_in *other, *next;
    for (other = TAILQ_FIRST(&i->links->inbound); other != NULL; other = next) {
        next = TAILQ_NEXT(other, entry);
        if (other != i && other->state == LINK_IN_UP && other->peer.node_id == i->peer.node_id) {
            link_in_close(other);
        }
    }
}

void link_in_admit(struct link_in *i)
{
    i->state = LINK_IN_UP;
    i->received_us = links_now_us(i->links);
    close_predecessors(i);
    event_add(i->readable, NULL);
    loop_timer_set(i->timer, dead_after_us(i));
}

/* Completes the handshake. The peer may send frames from now on, but they are not read while it is
 * being verified (dial_back.c). */
static void accept_peer(struct link_in *i)
{
    struct link_out *outbound = links_find(i->links, i->peer.node_id);
    if (dial_back_is_required(i)) {
        i->state = LINK_IN_VERIFYING;
        event_del(i->readable);
        loop_timer_set(i->timer, dead_after_us(i));
        link_out_probe(outbound);
    } else {
        link_in_admit(i);
        if (outbound != NULL) {
            link_out_retry_now(outbound);
        }
    }
    /* This comes last, because a failed write closes the connection and frees its events. */
    send_handshake_reply(i, ERR_OK, &(struct errmsg){""});
}

static void reject_peer(struct link_in *i, enum err e, const struct errmsg *errmsg)
{
    if (e == ERR_WRONG_CLUSTER) {
        record_foreign_host(i);
    }
    log_warning(i, "handshake rejected", e, errmsg->text);
    send_handshake_reply(i, e, errmsg);
    link_in_close(i);
}

static void handle_hello(struct link_in *i, struct bytes frame)
{
    struct errmsg errmsg = {0};
    enum err e = handshake_decode(frame, &i->peer);
    link_auth_copy_key(&i->stream, &i->peer);
    if (e != ERR_OK) {
        log_warning(i, "connection closed: invalid handshake", e, err_message(e));
        link_in_close(i);
        return;
    }
    e = links_check_peer(i->links, &i->peer, &errmsg);
    e = dial_back_judge(i, e, &errmsg);
    if (e == ERR_OK) {
        accept_peer(i);
    } else if (e == ERR_NO_CLUSTER) {
        send_handshake_reply(i, e, &errmsg);
        /* This node has no cluster. A peer that has one may now send the bootstrap data. */
        i->state = i->peer.cluster_id != 0 ? LINK_IN_JOINING : LINK_IN_HANDSHAKE;
    } else {
        reject_peer(i, e, &errmsg);
    }
}

/* Handles bootstrap data from a member that is adding this node to its cluster. */
static void handle_bootstrap(struct link_in *i, struct bytes frame)
{
    const struct links_callbacks *callbacks = &i->links->callbacks;
    struct errmsg errmsg = {0};
    enum err e = callbacks->on_join == NULL ? ERR_NO_CLUSTER
                                            : callbacks->on_join(callbacks->ctx, frame, &errmsg);
    if (e == ERR_OK) {
        e = links_check_peer(i->links, &i->peer, &errmsg);
    }
    if (e == ERR_OK) {
        accept_peer(i);
    } else {
        reject_peer(i, e, &errmsg);
    }
}

/* Handles an exit proof from a guardian. It is self-authenticating and needs no reply. */
static void handle_exit_proof(struct link_in *i, const struct exit_proof *proof)
{
    const struct links_callbacks *callbacks = &i->links->callbacks;
    link_in_close(i);
    if (callbacks->on_exit_proof != NULL) {
        callbacks->on_exit_proof(callbacks->ctx, proof->id, proof->secret);
    }
}

/* ---- authentication -------------------------------------------------------------------------- */

static void audit_denial(struct link_in *i, enum err verdict, const char *reason)
{
    struct links *l = i->links;
    if (log_limit_allows(&l->denials, links_now_us(l))) {
        char source[ADDRESS_TEXT_MAX];
        const struct log_field fields[] = {
            log_text("source", socket_address_text(&i->source, source)),
            log_text("err", err_name(verdict)), log_text("reason", reason),
            log_u64("suppressed", l->denials.last_suppressed)};
        log_write_audit(l->log, LOG_LEVEL_WARN, "cannot authenticate peer", fields,
                        sizeof fields / sizeof *fields);
    }
}

/* Rejects an unauthenticated peer with a fixed message that discloses nothing about this node. */
static void reject_unauthenticated(struct link_in *i, enum err verdict, const char *reason)
{
    struct handshake_reply reply = {.verdict = verdict};
    memcpy(reply.message, reason, strnlen(reason, HANDSHAKE_MESSAGE_MAX));
    if (i->stream.tls != NULL) {
        audit_denial(i, verdict, reason);
    } else { /* The peer has presented no credential. */
        log_warning(i, "cannot authenticate peer", verdict, reason);
    }
    send_reply(i, &reply);
    link_in_close(i);
}

/* The bootstrap secret authenticates a peer only while this node has no cluster. */
static bool accepts_proof(struct links *l, enum link_proof proof)
{
    return proof == LINK_PROOF_VALID && links_self(l)->cluster_id == 0;
}

/* Authenticates a TLS peer by its key or by the bootstrap secret. Its first frame is either its
 * hello or a proof of the secret. In the latter case, the hello follows this node's own proof. */
static void authenticate(struct link_in *i, struct bytes frame)
{
    struct links *l = i->links;
    enum err e = link_auth_check_key(l, &i->stream, ANY_MEMBER);
    enum link_proof proof = link_auth_check_proof(l, &i->stream, LINK_DIALER, frame);
    if (e == ERR_NOT_FOUND) {
        reject_unauthenticated(i, e, "the connecting node was removed from the cluster");
        return;
    }
    if (e != ERR_OK && !accepts_proof(l, proof)) {
        if (has_unknown_key(i)) {
            record_foreign_host(i);
        }
        reject_unauthenticated(
            i, ERR_DENIED,
            "unknown key. If the accepting node missed membership changes, run moonkeeper join "
            "--refresh there. New nodes need the same secret. After restore or recover, empty "
            "the other data directories and join again (moonkeeper invite)");
        return;
    }
    set_authenticated(i);
    tls_stream_limit_input(i->stream.tls, SIZE_MAX);
    if (proof == LINK_PROOF_ABSENT) {
        handle_hello(i, frame);
    } else {
        link_auth_queue_proof(l, &i->stream, LINK_ACCEPTOR, &i->queue);
        write_queue(i);
    }
}

static void reject_version(struct link_in *i, const char *reason)
{
    struct handshake_reply reply = {.verdict = ERR_VERSION};
    memcpy(reply.message, reason, strnlen(reason, HANDSHAKE_MESSAGE_MAX));
    log_warning(i, "handshake rejected", ERR_VERSION, reason);
    send_reply(i, &reply);
    link_in_close(i);
}

/* Handles the only frame that an unauthenticated peer can send. */
static void handle_first_frame(struct link_in *i, struct bytes frame)
{
    struct exit_proof proof;
    struct errmsg errmsg;
    if (i->stream.tls == NULL && exit_proof_decode(frame, &proof)) {
        handle_exit_proof(i, &proof);
    } else if (handshake_check_version(frame, &errmsg) != ERR_OK) {
        reject_version(i, errmsg.text);
    } else if (i->stream.tls != NULL) {
        authenticate(i, frame);
    } else if (i->links->options.tls != NULL) {
        reject_unauthenticated(
            i, ERR_INVALID,
            "the peer port requires TLS. Use the same insecure setting on all nodes");
    } else {
        set_authenticated(i); /* Without TLS, the network is trusted. */
        handle_hello(i, frame);
    }
}

/* ---- receiving ------------------------------------------------------------------------------- */

static void reply_ping(struct link_in *i)
{
    if (i->queue.count >= PONGS_MAX) { /* The peer is not reading the replies. */
        link_in_close(i);
    } else {
        frame_queue_push(&i->queue, (struct slice){0});
        write_queue(i);
    }
}

static void deliver(struct link_in *i, struct slice frame)
{
    struct links *l = i->links;
    struct link_out *outbound = links_find(l, i->peer.node_id);
    if (outbound != NULL) {
        outbound->stats.received_frames++;
        outbound->stats.received_bytes += frame.size;
    }
    if (!l->callbacks.on_frame(l->callbacks.ctx, i->peer.node_id, &i->peer.incarnation, frame)) {
        link_in_close(i);
    }
}

static bool on_frame(void *ctx, struct slice frame)
{
    struct link_in *i = ctx;
    switch (i->state) {
    case LINK_IN_ACCEPTED:
    case LINK_IN_AUTHENTICATING:
        handle_first_frame(i, slice_bytes(frame));
        break;
    case LINK_IN_HANDSHAKE:
        handle_hello(i, slice_bytes(frame));
        break;
    case LINK_IN_JOINING:
        handle_bootstrap(i, slice_bytes(frame));
        break;
    case LINK_IN_VERIFYING: /* The peer sent data before the handshake completed. */
        link_in_close(i);
        break;
    case LINK_IN_UP:
        if (frame.size == 0) { /* An empty frame is a ping, and also serves as the reply. */
            reply_ping(i);
        } else {
            deliver(i, frame);
        }
        break;
    }
    return !i->closed;
}

/* Moves on to LINK_IN_AUTHENTICATING, and starts TLS if the first byte calls for it. That must be
 * detected, because exit proofs arrive unencrypted. Returns false if no data has arrived. */
static bool start_authentication(struct link_in *i)
{
    uint8_t first[STREAM_PEEK_BYTES];
    size_t size;
    struct tls *tls = i->links->options.tls;
    if (stream_peek(&i->stream, first, &size) == ERR_BUSY) {
        return false;
    }
    i->state = LINK_IN_AUTHENTICATING;
    if (tls != NULL && size > 0 && tls_is_handshake_byte(first[0])) {
        link_auth_start_tls(i->links, &i->stream, TLS_ROLE_SERVER_MUTUAL);
    }
    return true;
}

static size_t frame_limit(const struct link_in *i)
{
    switch (i->state) {
    case LINK_IN_UP:
        return i->links->options.frame_bytes_max;
    case LINK_IN_JOINING:
        return HANDSHAKE_BOOTSTRAP_BYTES_MAX;
    default:
        return HANDSHAKE_BYTES_MAX;
    }
}

/* Before the link is up, an oversized frame is probably the start of another protocol. */
static void report_oversized_frame(struct link_in *i)
{
    static const char message[] = "connection closed: oversized frame";
    const char *reason = err_message(ERR_TOO_LARGE);
    if (i->state == LINK_IN_UP) {
        log_warning(i, message, ERR_TOO_LARGE, reason);
        return;
    }
    struct bytes head = bytes_of(i->reader.head, sizeof i->reader.head);
    log_warning(i, message, ERR_TOO_LARGE, wrong_port_guess(head, reason));
    wrong_port_reply(&i->stream, head,
                     "this is the peer port of a moonkeeper node; RPC and HTTP clients use "
                     "separate ports");
}

static void report_failed_tls(struct link_in *i)
{
    log_warning(i, "connection closed: no handshake", ERR_UNREACHABLE,
                tls_stream_error(i->stream.tls));
    if (has_unknown_key(i)) {
        record_foreign_host(i);
    }
}

static void receive_frames(struct link_in *i)
{
    i->received_us = links_now_us(i->links);
    enum err e = frame_reader_receive(&i->reader, &i->stream, i->links->scratch, frame_limit(i),
                                      on_frame, i);
    if (e == ERR_TOO_LARGE) {
        report_oversized_frame(i);
    }
    if (e == ERR_UNREACHABLE && !is_authenticated(i) && i->stream.tls != NULL) {
        report_failed_tls(i);
    }
    if (e != ERR_OK) {
        link_in_close(i);
        return;
    }
    links_rearm_read(&i->stream, i->readable);
    if (stream_wants_write(&i->stream)) {
        event_add(i->writable, NULL);
    }
}

/* ---- events ---------------------------------------------------------------------------------- */

static void on_step(void *connection)
{
    struct link_in *i = connection;
    event_add(i->readable, NULL); /* on_readable() removed it when it requested the step. */
    receive_frames(i);
}

static void on_evict(void *connection)
{
    link_in_close(connection);
}

const struct admission_callbacks link_in_admission_callbacks = {.on_step = on_step,
                                                                .on_evict = on_evict};

static void on_readable(evutil_socket_t fd, short what, void *ctx)
{
    (void)fd, (void)what;
    struct link_in *i = ctx;
    if (i->state == LINK_IN_ACCEPTED && !start_authentication(i)) {
        return;
    }
    /* Plaintext is a single small frame, and an exit notice must not wait behind a flood. */
    if (is_authenticated(i) || i->stream.tls == NULL) {
        receive_frames(i);
        return;
    }
    /* Stop polling the socket while the handshake is queued, because a peer event that stays ready
     * would starve all client events. */
    event_del(i->readable);
    applicant_request_step(&i->applicant);
}

static void on_writable(evutil_socket_t fd, short what, void *ctx)
{
    (void)fd, (void)what;
    write_queue(ctx);
}

static void on_timer(void *ctx)
{
    struct link_in *i = ctx;
    uint64_t dead_us = dead_after_us(i);
    uint64_t silent_us = links_now_us(i->links) - i->received_us;
    /* The timer is not reset for each read, so it can expire on a link that is still in use. */
    if (i->state == LINK_IN_UP && silent_us < dead_us) {
        loop_timer_set(i->timer, dead_us - silent_us);
        return;
    }
    if (i->state == LINK_IN_VERIFYING) {
        log_warning(i, "cannot verify peer", ERR_UNREACHABLE,
                    "the connecting process is not reachable at the member's registered address. "
                    "If the member has moved, run moonkeeper members update");
    } else if (i->state != LINK_IN_UP) {
        log_warning(i, "connection closed: no handshake", ERR_TIMEOUT, "timed out");
    }
    link_in_close(i);
}
