/* A connection that we dialled. Its life is a circle: wait, resolve, connect, greet, up, wait ...
 */
#include "net/links_internal.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "net/socket.h"

enum {
    /* Frames of this size or less are heartbeats, votes and answers: they may exceed the queue's
     * limit by the reserve, so that a queue full of entries does not silence a node. */
    SMALL_FRAME_BYTES = 4096,
    SMALL_RESERVE_BYTES = 256 * 1024,
    /* Frames that give way to the others: so much of them waits, and so much of what was written
     * may be unsent in the kernel before the next of them go there: so much at a time, or one. */
    BEHIND_BYTES_MAX = 4 << 20,
    BEHIND_UNSENT_BYTES = 64 * 1024,
    BEHIND_BATCH_BYTES = 16 * 1024,
    MISSED_US = 2000000,
    /* A link outlives an address change by this long, so that the member at the previous address
     * can help to commit the change. */
    ADDRESS_GRACE_US = 1000000,
    ROUND_TRIP_WEIGHT = 8, /* each new measurement counts for one in so many */
};

static void on_timer(void *ctx);
static void on_readable(evutil_socket_t fd, short what, void *ctx);
static void on_writable(evutil_socket_t fd, short what, void *ctx);

struct link_out *link_out_new(struct links *l, const struct transport_peer *peer)
{
    struct link_out *o = NEW(struct link_out);
    o->links = l;
    o->peer = peer->id;
    o->name = alloc_string(peer->name);
    o->address = alloc_string(dial_map_address(l->options.dial, peer->name, peer->address));
    o->stream.fd = -1;
    o->state = LINK_WAITING;
    o->timer = loop_timer_new(l->loop, on_timer, o);
    loop_timer_set(o->timer, 0);
    return o;
}

/* Give up the connection and what was queued for it. */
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
    o->stats.dropped_frames += o->queue.count + o->behind.count;
    frame_queue_close(&o->queue);
    frame_queue_close(&o->behind);
    frame_reader_close(&o->reader);
    o->blocked = false;
    o->ping_us = 0;
    o->redial_us = 0;
    o->state = LINK_WAITING;
}

void link_out_drop(struct link_out *o)
{
    disconnect(o);
    loop_timer_stop(o->timer);
    o->gone = true;
    TAILQ_REMOVE(&o->links->outs, o, entry);
    TAILQ_INSERT_TAIL(&o->links->gone, o, entry);
}

void link_out_free(struct link_out *o)
{
    ASSERT(o->gone);
    loop_timer_free(o->timer);
    free(o->name);
    free(o->address);
    free(o);
}

static void report_down(struct link_out *o)
{
    if (o->reported) {
        o->reported = false;
        o->links->callbacks.on_down(o->links->callbacks.ctx, o->peer);
    }
}

/* Doubles from attempt to attempt, with half of it random: nodes that lost the same peer do not
 * return to it in step. */
static uint32_t next_backoff_us(struct link_out *o)
{
    const struct links_options *options = &o->links->options;
    uint32_t max_us = options->backoff_max_ms * 1000;
    uint32_t wait_us = o->backoff_us == 0 ? options->backoff_min_ms * 1000 : o->backoff_us;
    o->backoff_us = wait_us > max_us / 2 ? max_us : 2 * wait_us;
    return (uint32_t)rng_range(&o->links->rng, wait_us / 2, wait_us + 1);
}

static void retry_later(struct link_out *o)
{
    disconnect(o);
    loop_timer_set(o->timer, address_list_remaining(&o->candidates) > 0 ? 0 : next_backoff_us(o));
}

/* A peer that starts a moment later is no news; one that stays away is, once. */
static void note_missed(struct link_out *o, const char *reason)
{
    uint64_t now_us = links_now_us(o->links);
    err_why(&o->trouble, ERR_UNREACHABLE, "%s", reason);
    if (o->missed_us == 0) {
        o->missed_us = now_us;
    } else if (!o->told_missed && now_us - o->missed_us >= MISSED_US) {
        o->told_missed = true;
        log_warn(o->links->log, "cannot reach peer", log_text("peer", o->name),
                 log_text("address", o->address), log_text("reason", reason));
    }
}

/* The connection broke. One that was up for a while is dialled again at once: its peer may only
 * have restarted. One that breaks as soon as it is up keeps backing off. */
static void lose(struct link_out *o, const char *reason)
{
    uint64_t stable_us = (uint64_t)o->links->options.backoff_max_ms * 1000;
    bool was_stable = o->state == LINK_UP && links_now_us(o->links) - o->up_us >= stable_us;
    if (o->state == LINK_UP) {
        err_why(&o->trouble, ERR_UNREACHABLE, "%s", reason);
        o->missed_us = links_now_us(o->links);
        log_info(o->links->log, "link to peer lost", log_text("peer", o->name),
                 log_text("reason", reason));
    } else {
        note_missed(o, reason);
    }
    if (was_stable) {
        disconnect(o);
        o->backoff_us = 0;
        loop_timer_set(o->timer, 0);
    } else {
        retry_later(o);
    }
    report_down(o);
}

static void redial(struct link_out *o)
{
    disconnect(o);
    o->backoff_us = 0;
    loop_timer_set(o->timer, 0); /* which also reports it down, from the loop */
}

void link_out_set_address(struct link_out *o, const char *address)
{
    free(o->address);
    o->address = alloc_string(address);
    o->candidates = (struct address_list){0};
    o->told_missed = false;
    if (o->state == LINK_UP) {
        o->redial_us = links_now_us(o->links) + ADDRESS_GRACE_US;
    } else {
        redial(o);
    }
}

void link_out_hurry(struct link_out *o)
{
    if (o->state == LINK_WAITING && o->stats.refused == ERR_OK) {
        o->backoff_us = 0;
        loop_timer_set(o->timer, 0);
    }
}

/* ---- dialling ---- */

static void complain(struct link_out *o, const char *message, enum err e, const char *reason)
{
    err_why(&o->trouble, e, "%s", reason);
    o->missed_us = o->missed_us != 0 ? o->missed_us : links_now_us(o->links);
    if (log_limit_allows(&o->complaints, links_now_us(o->links))) {
        log_warn(o->links->log, message, log_text("peer", o->name), log_text("address", o->address),
                 log_text("err", err_name(e)), log_text("reason", reason));
    }
}

static void connect_next(struct link_out *o)
{
    int fd = socket_connect_next(&o->candidates);
    if (fd < 0) {
        complain(o, "cannot dial peer", ERR_UNREACHABLE, strerror(errno));
        retry_later(o);
        return;
    }
    o->stream.fd = fd;
    o->state = LINK_CONNECTING;
    socket_set_user_timeout(fd, o->links->options.dead_after_ms);
    socket_set_unsent_low(fd, BEHIND_UNSENT_BYTES);
    o->readable = links_event(o->links, fd, EV_READ | EV_PERSIST, on_readable, o);
    o->writable = links_event(o->links, fd, EV_WRITE, on_writable, o);
    event_add(o->writable, NULL);
    loop_timer_set(o->timer, (uint64_t)o->links->options.handshake_timeout_ms * 1000);
}

static void on_resolved(void *ctx, const struct address_list *to, const struct why *why)
{
    struct link_out *o = ctx;
    o->resolver = NULL;
    if (to == NULL) {
        complain(o, "cannot dial peer", ERR_UNREACHABLE, why->text);
        retry_later(o);
    } else {
        o->candidates = *to;
        connect_next(o);
    }
}

static void dial(struct link_out *o)
{
    struct address address;
    struct why why = {0};
    struct socket_address to;
    if (address_list_remaining(&o->candidates) > 0) {
        connect_next(o);
    } else if (address_parse(o->address, 0, &address, &why) != ERR_OK) {
        complain(o, "cannot dial peer", ERR_INVALID, why.text);
        retry_later(o);
    } else if (address_resolve_numeric(&address, &to) == ERR_OK) {
        o->candidates = (struct address_list){.at = {to}, .count = 1};
        connect_next(o);
    } else {
        o->state = LINK_RESOLVING; /* takes as long as it takes: no timer */
        o->resolver = resolver_start(o->links->loop, &address, on_resolved, o);
    }
}

/* ---- greeting ---- */

/* There is nothing else to write: some of those that give way may go, and the next when the kernel
 * has sent most of what it holds (BEHIND_UNSENT_BYTES). What comes meanwhile waits for no more than
 * that, a batch and one frame. More than one of them, for a busy machine comes by here seldom. */
static void let_some_through(struct link_out *o)
{
    if (o->behind.count == 0 || o->state != LINK_UP) {
        return;
    }
    do {
        frame_queue_move(&o->behind, &o->queue);
    } while (o->behind.count > 0 && o->queue.bytes < BEHIND_BATCH_BYTES);
    event_add(o->writable, NULL);
}

static void write_queue(struct link_out *o)
{
    switch (frame_queue_send(&o->queue, &o->stream)) {
    case ERR_OK:
        o->blocked = false;
        let_some_through(o);
        break;
    case ERR_BUSY:
        o->blocked = true;
        event_add(o->writable, NULL);
        break;
    default:
        lose(o, "write failed");
        break;
    }
}

static void say_hello(struct link_out *o)
{
    struct buffer hello = {0};
    handshake_encode(links_self(o->links), &hello);
    struct slice frame = slice_copy(buffer_bytes(&hello));
    buffer_close(&hello);
    frame_queue_push(&o->queue, frame);
    slice_close(&frame);
    o->state = LINK_GREETING;
    write_queue(o);
}

/* A node that does not want us, or that we do not want, gets time to change its mind. */
static void refuse(struct link_out *o, enum err e, const char *reason)
{
    o->stats.refused = e;
    o->backoff_us = o->links->options.backoff_max_ms * 1000;
    complain(o, "no link to peer: handshake refused", e, reason);
    retry_later(o);
}

static void finish_authentication(struct link_out *o)
{
    tls_stream_limit_input(o->stream.tls, SIZE_MAX);
    say_hello(o);
}

/* Runs after the TLS handshake. An unknown key receives nothing, except for a proof of the
 * bootstrap secret at an address where a new node is expected. A known member also receives the
 * proof, because it may not have the join data yet and then knows no keys. */
static void authenticate(struct link_out *o)
{
    enum err e = link_auth_check_key(o->links, &o->stream, o->peer);
    bool may_be_new = e == ERR_DENIED && o->peer == 0;
    if (o->links->options.secret != NULL && (e == ERR_OK || may_be_new)) {
        o->state = LINK_AUTHENTICATING;
        link_auth_queue_proof(o->links, &o->stream, LINK_DIALER, &o->queue);
        write_queue(o);
    } else if (e == ERR_OK) {
        finish_authentication(o);
    } else if (o->peer == 0) {
        refuse(o, ERR_DENIED,
               "cannot authenticate the new node. Join it with an empty data directory and a token "
               "(moonkeeper invite)");
    } else {
        refuse(o, ERR_DENIED,
               "the process at this address does not have the member's key. If the member lost its "
               "data directory or key.pem, run moonkeeper members replace. If this node missed "
               "membership changes, run moonkeeper join --refresh");
    }
}

static void secure(struct link_out *o)
{
    struct why why = {0};
    enum err e = tls_stream_greet(o->stream.tls, &why);
    if (e == ERR_OK) {
        authenticate(o);
    } else if (e != ERR_BUSY) {
        lose(o, why.text);
    } else if (stream_wants_room(&o->stream)) {
        event_add(o->writable, NULL);
    }
}

static void greet(struct link_out *o)
{
    int failed = socket_connect_result(o->stream.fd);
    if (failed != 0) {
        lose(o, strerror(failed)); /* a peer that is down is news only when it was up */
        return;
    }
    event_add(o->readable, NULL);
    if (o->links->options.tls == NULL) {
        say_hello(o);
        return;
    }
    link_auth_start_tls(o->links, &o->stream, TLS_CONNECTS);
    o->state = LINK_SECURING;
    secure(o);
}

/* A node that is in no cluster answers. If it is part of ours, it is told so, and answers again. */
static bool tell_newcomer(struct link_out *o, const struct handshake *newcomer)
{
    const struct links_callbacks *callbacks = &o->links->callbacks;
    struct buffer founding = {0};
    bool told = callbacks->on_met != NULL &&
                strcmp(newcomer->cluster, o->links->options.self.cluster) == 0 &&
                callbacks->on_met(callbacks->ctx, newcomer, &founding);
    if (told) {
        struct slice frame = slice_copy(buffer_bytes(&founding));
        frame_queue_push(&o->queue, frame);
        slice_close(&frame);
    }
    buffer_close(&founding);
    return told;
}

static bool is_from_dialed_member(const struct link_out *o, const struct handshake_answer *answer)
{
    if (o->peer == 0) {
        return false;
    }
    return o->stream.tls != NULL ? link_auth_check_key(o->links, &o->stream, o->peer) == ERR_OK
                                 : answer->self.node_id == o->peer;
}

static enum err judge(struct link_out *o, const struct handshake_answer *answer, struct why *why)
{
    const struct links_callbacks *callbacks = &o->links->callbacks;
    if (answer->verdict != ERR_OK) {
        if (callbacks->on_refused != NULL && is_from_dialed_member(o, answer)) {
            callbacks->on_refused(callbacks->ctx, answer->verdict);
        }
        return err_why(why, answer->verdict, "%s", answer->sentence);
    }
    if (answer->self.node_id != o->peer) {
        return err_why(why, ERR_WRONG_NODE, "%s answers at %s, %s", answer->self.node, o->address,
                       o->peer == 0 ? "and has no new data directory"
                                    : "and has another data directory than the member there");
    }
    return links_judge(o->links, &answer->self, why);
}

static void come_up(struct link_out *o)
{
    o->state = LINK_UP;
    o->candidates = (struct address_list){0};
    o->missed_us = 0;
    o->told_missed = false;
    o->stats.refused = ERR_OK;
    o->stats.connects++;
    o->up_us = links_now_us(o->links);
    loop_timer_set(o->timer, (uint64_t)o->links->options.ping_after_ms * 1000);
    log_info(o->links->log, "link to peer up", log_text("peer", o->name),
             log_text("address", o->address));
    report_down(o); /* of a connection before: its frames are lost, this one's are not */
    o->reported = true;
    o->links->callbacks.on_up(o->links->callbacks.ctx, o->peer);
}

/* ---- up ---- */

static void take_pong(struct link_out *o)
{
    if (o->ping_us == 0) {
        return;
    }
    dial_back_ping_answered(o);
    uint64_t took_us = links_now_us(o->links) - o->ping_us;
    uint64_t *smoothed = &o->stats.round_trip_us;
    *smoothed = *smoothed == 0
                    ? took_us
                    : (*smoothed * (ROUND_TRIP_WEIGHT - 1) + took_us) / ROUND_TRIP_WEIGHT;
    o->ping_us = 0;
}

/* Handles the answer of an authenticated peer. Returns false if the connection was closed. */
static bool take_answer(struct link_out *o, struct bytes frame)
{
    struct why why = {0};
    struct handshake_answer answer;
    enum err e = handshake_answer_decode(frame, &answer);
    link_auth_copy_key(&o->stream, &answer.self);
    if (e != ERR_OK) {
        err_why(&why, e, "it does not answer like a node of this version");
    } else if (answer.verdict == ERR_NO_CLUSTER && tell_newcomer(o, &answer.self)) {
        write_queue(o);
        return o->state == LINK_GREETING;
    } else if (answer.verdict == ERR_NO_CLUSTER && o->peer == 0) {
        retry_later(o); /* it was expected to be new, and is a member when it answers next time */
        return false;
    } else {
        e = judge(o, &answer, &why);
    }
    if (e != ERR_OK) {
        refuse(o, e, why.text);
        return false;
    }
    dial_back_connected(o, &answer.self.incarnation);
    come_up(o);
    return o->state == LINK_UP;
}

/* Handles the reply to this node's proof. Returns false if the connection was closed. */
static bool take_proof(struct link_out *o, struct bytes frame)
{
    bool is_member = link_auth_check_key(o->links, &o->stream, o->peer) == ERR_OK;
    enum link_proof proof = link_auth_check_proof(o->links, &o->stream, LINK_ACCEPTOR, frame);
    if (is_member && proof == LINK_PROOF_ABSENT) {
        return take_answer(o, frame); /* The member rejected this node. */
    }
    if (is_member || (o->peer == 0 && proof == LINK_PROOF_VALID)) {
        finish_authentication(o);
    } else {
        refuse(o, ERR_DENIED,
               "the peer did not prove the bootstrap secret. Configure the same secret on both "
               "nodes. If the cluster already exists, use moonkeeper invite or moonkeeper members "
               "replace");
    }
    return o->state == LINK_GREETING;
}

static bool take_frame(void *ctx, struct slice frame)
{
    struct link_out *o = ctx;
    if (o->state == LINK_AUTHENTICATING) {
        return take_proof(o, slice_bytes(frame));
    }
    if (o->state == LINK_GREETING) {
        return take_answer(o, slice_bytes(frame));
    }
    if (frame.size > 0) {
        lose(o, "it sent a frame on a link of ours");
        return false;
    }
    take_pong(o);
    return true;
}

static void on_readable(evutil_socket_t fd, short what, void *ctx)
{
    (void)fd, (void)what;
    struct link_out *o = ctx;
    if (o->state == LINK_SECURING) {
        secure(o);
        return;
    }
    errno = 0;
    enum err e = frame_reader_take(&o->reader, &o->stream, o->links->scratch, HANDSHAKE_BYTES_MAX,
                                   take_frame, o);
    if (e == ERR_OK) {
        links_read_on(&o->stream, o->readable);
    } else if (e == ERR_UNREACHABLE) {
        lose(o, errno == ETIMEDOUT ? "silent" : "closed by peer");
    } else if (e == ERR_TOO_LARGE) {
        lose(o, "oversized frame");
    }
}

static void on_writable(evutil_socket_t fd, short what, void *ctx)
{
    (void)fd, (void)what;
    struct link_out *o = ctx;
    if (o->state == LINK_CONNECTING) {
        greet(o);
    } else if (o->state == LINK_SECURING) {
        secure(o);
    } else {
        write_queue(o);
    }
}

static void mark_dirty(struct link_out *o)
{
    if (!o->dirty && !o->blocked) {
        o->dirty = true;
        TAILQ_INSERT_TAIL(&o->links->dirty, o, dirty_entry);
        loop_want(o->links->loop, LOOP_FLUSH);
    }
}

static void look_after(struct link_out *o)
{
    const struct links_options *options = &o->links->options;
    uint64_t now_us = links_now_us(o->links);
    if (o->redial_us != 0 && now_us >= o->redial_us) {
        redial(o);
        return;
    }
    if (o->ping_us != 0 && now_us - o->ping_us >= (uint64_t)options->dead_after_ms * 1000) {
        lose(o, "silent");
        return;
    }
    if (o->ping_us == 0) {
        o->ping_us = now_us;
        frame_queue_push(&o->queue, (struct slice){0});
        mark_dirty(o);
    }
    loop_timer_set(o->timer, (uint64_t)options->ping_after_ms * 1000);
}

void link_out_probe(struct link_out *o)
{
    if (o->redial_us != 0) {
        redial(o);
    } else if (o->state == LINK_UP) {
        loop_timer_set(o->timer, 0);
    } else {
        link_out_hurry(o);
    }
}

static void on_timer(void *ctx)
{
    struct link_out *o = ctx;
    switch (o->state) {
    case LINK_WAITING:
        report_down(o);
        if (!o->gone) {
            dial(o);
        }
        break;
    case LINK_CONNECTING:
    case LINK_SECURING:
    case LINK_AUTHENTICATING:
    case LINK_GREETING:
        complain(o, "cannot reach peer", ERR_TIMEOUT, "no answer");
        retry_later(o);
        break;
    case LINK_UP:
        look_after(o);
        break;
    case LINK_RESOLVING:
        break;
    }
}

/* ---- sending ---- */

static bool has_room(const struct link_out *o, size_t size_bytes)
{
    size_t limit = o->links->options.queue_bytes_max;
    if (size_bytes <= SMALL_FRAME_BYTES) {
        limit += SMALL_RESERVE_BYTES;
    }
    return o->queue.count == 0 || o->queue.bytes + size_bytes <= limit;
}

void link_out_send(struct link_out *o, struct slice frame)
{
    ASSERT(frame.size > 0);
    ASSERT(frame.size <= o->links->options.frame_bytes_max);
    if (o->state != LINK_UP || !has_room(o, frame.size)) {
        o->stats.dropped_frames++;
        return;
    }
    frame_queue_push(&o->queue, frame);
    o->stats.sent_frames++;
    o->stats.sent_bytes += frame.size;
    mark_dirty(o);
}

bool link_out_send_behind(struct link_out *o, struct slice frame)
{
    ASSERT(frame.size > 0);
    ASSERT(frame.size <= o->links->options.frame_bytes_max);
    if (o->state != LINK_UP || o->behind.bytes + frame.size > BEHIND_BYTES_MAX) {
        o->stats.dropped_frames++;
        return false;
    }
    frame_queue_push(&o->behind, frame);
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
