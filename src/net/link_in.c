/* Inbound peer connections: authentication, handshake, then frames. A connection from a guardian
 * carries a single exit notice instead. */
#include "net/links_internal.h"

#include <netinet/in.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "net/wrong_port.h"

enum { PONGS_MAX = 64 };

static void on_readable(evutil_socket_t fd, short what, void *ctx);
static void on_writable(evutil_socket_t fd, short what, void *ctx);
static void on_timer(void *ctx);

static bool is_authenticated(const struct link_in *i)
{
    return i->state > LINK_IN_AUTHENTICATING;
}

static struct bytes host_of(const struct socket_address *a)
{
    const struct sockaddr_in *v4 = (const void *)&a->storage;
    const struct sockaddr_in6 *v6 = (const void *)&a->storage;
    return a->storage.ss_family == AF_INET6 ? bytes_of(&v6->sin6_addr, sizeof v6->sin6_addr)
                                            : bytes_of(&v4->sin_addr, sizeof v4->sin_addr);
}

/* Closes the oldest unauthenticated connection, preferably one from the same host, so that a flood
 * displaces its own connections and not a member's handshake. Returns false if there is none. */
static bool make_room(struct links *l, const struct socket_address *source)
{
    struct link_in *i, *victim = NULL;
    TAILQ_FOREACH (i, &l->ins, entry) {
        if (is_authenticated(i)) {
            continue;
        }
        if (bytes_equal(host_of(&i->source), host_of(source))) {
            victim = i;
            break;
        }
        victim = victim != NULL ? victim : i;
    }
    if (victim != NULL) {
        link_in_close(victim);
    }
    return victim != NULL;
}

void link_in_new(struct links *l, int fd, const struct socket_address *source)
{
    if (l->ins_count >= l->options.connections_max && !make_room(l, source)) {
        close(fd);
        return;
    }
    struct link_in *i = NEW(struct link_in);
    i->links = l;
    i->stream.fd = fd;
    i->source = *source;
    i->readable = links_event(l, fd, EV_READ | EV_PERSIST, on_readable, i);
    i->writable = links_event(l, fd, EV_WRITE, on_writable, i);
    i->timer = loop_timer_new(l->loop, on_timer, i);
    event_add(i->readable, NULL);
    loop_timer_set(i->timer, (uint64_t)l->options.handshake_timeout_ms * 1000);
    TAILQ_INSERT_TAIL(&l->ins, i, entry);
    l->ins_count++;
}

void link_in_close(struct link_in *i)
{
    if (i->closed) {
        return;
    }
    i->closed = true;
    event_free(i->readable);
    event_free(i->writable);
    loop_timer_free(i->timer);
    stream_close(&i->stream);
    TAILQ_REMOVE(&i->links->ins, i, entry);
    i->links->ins_count--;
    TAILQ_INSERT_TAIL(&i->links->closed, i, entry);
}

void link_in_free(struct link_in *i)
{
    ASSERT(i->closed);
    frame_reader_close(&i->reader);
    frame_queue_close(&i->queue);
    free(i);
}

/* One line in a while for all strangers together: anybody can connect as often as they like. */
static void complain(struct link_in *i, const char *message, enum err e, const char *reason)
{
    struct links *l = i->links;
    if (log_limit_allows(&l->complaints, links_now_us(l))) {
        char source[ADDRESS_TEXT_MAX];
        log_warn(l->log, message, log_text("peer", i->peer.node[0] != 0 ? i->peer.node : "?"),
                 log_text("source", socket_address_text(&i->source, source)),
                 log_text("err", err_name(e)), log_text("reason", reason),
                 log_u64("not_logged", l->complaints.mentioned));
    }
}

static void write_queue(struct link_in *i)
{
    enum err e = frame_queue_send(&i->queue, &i->stream);
    if (e == ERR_BUSY) {
        event_add(i->writable, NULL);
    } else if (e != ERR_OK) {
        link_in_close(i);
    }
}

static void send_answer(struct link_in *i, const struct handshake_answer *a)
{
    struct buffer encoded = {0};
    handshake_answer_encode(a, &encoded);
    struct slice frame = slice_copy(buffer_bytes(&encoded));
    buffer_close(&encoded);
    frame_queue_push(&i->queue, frame);
    slice_close(&frame);
    write_queue(i);
}

/* Answers a hello. A node of another cluster receives no details; they are in this node's log. */
static void answer(struct link_in *i, enum err verdict, const struct why *why)
{
    ASSERT(is_authenticated(i));
    const struct handshake *self = &i->links->options.self;
    struct handshake_answer a = {.verdict = verdict};
    const char *sentence = why->text;
    if (verdict == ERR_OK || verdict == ERR_NO_CLUSTER) {
        a.self = *links_self(i->links);
    } else if (i->peer.cluster_id == self->cluster_id) {
        a.self.node_id = self->node_id; /* a verdict counts if it is a member's */
    } else if (verdict == ERR_WRONG_CLUSTER) {
        sentence = "it is of another cluster: if that was made anew by restore or recover, empty "
                   "this data directory and join it (moonkeeper invite)";
    }
    memcpy(a.sentence, sentence, strnlen(sentence, HANDSHAKE_SENTENCE_MAX));
    send_answer(i, &a);
}

/* A peer has one process, which dials us once: an older connection is a dead one that nobody told
 * us of, and frames on it are from the past. */
static void close_predecessor(struct link_in *i)
{
    struct link_in *other, *next;
    for (other = TAILQ_FIRST(&i->links->ins); other != NULL; other = next) {
        next = TAILQ_NEXT(other, entry);
        if (other != i && other->state == LINK_IN_UP && other->peer.node_id == i->peer.node_id) {
            link_in_close(other);
        }
    }
}

void link_in_admit(struct link_in *i)
{
    i->state = LINK_IN_UP;
    i->heard_us = links_now_us(i->links);
    close_predecessor(i);
    event_add(i->readable, NULL);
    loop_timer_set(i->timer, (uint64_t)i->links->options.dead_after_ms * 1000);
}

/* Completes the handshake. The peer may send frames from now on. */
static void let_in(struct link_in *i)
{
    struct link_out *back = links_find(i->links, i->peer.node_id);
    if (dial_back_is_required(i)) {
        i->state = LINK_IN_VERIFYING;
        event_del(i->readable);
        loop_timer_set(i->timer, (uint64_t)i->links->options.dead_after_ms * 1000);
        link_out_probe(back);
    } else {
        link_in_admit(i);
        if (back != NULL) {
            link_out_hurry(back);
        }
    }
    answer(i, ERR_OK, &(struct why){""});
}

static void refuse(struct link_in *i, enum err e, const struct why *why)
{
    complain(i, "handshake refused", e, why->text);
    answer(i, e, why);
    link_in_close(i);
}

static void take_hello(struct link_in *i, struct bytes frame)
{
    struct why why = {0};
    enum err e = handshake_decode(frame, &i->peer);
    link_auth_copy_key(&i->stream, &i->peer);
    if (e == ERR_VERSION) {
        err_why(
            &why, e,
            "this node speaks version %d of the protocol between nodes, the other node another one",
            HANDSHAKE_VERSION);
    } else if (e != ERR_OK) {
        complain(i, "connection closed: not a node's greeting", e, err_message(e));
        link_in_close(i);
        return;
    } else {
        e = dial_back_judge(i, links_judge(i->links, &i->peer, &why), &why);
    }
    if (e == ERR_OK) {
        let_in(i);
    } else if (e == ERR_NO_CLUSTER) {
        answer(i, e, &why);
        i->state = i->peer.cluster_id != 0 ? LINK_IN_JOINING : LINK_IN_GREETING;
    } else {
        refuse(i, e, &why);
    }
}

/* The other side is a member, and says that this node is one too. */
static void take_founding(struct link_in *i, struct bytes frame)
{
    const struct links_callbacks *callbacks = &i->links->callbacks;
    struct why why = {0};
    enum err e = callbacks->on_join == NULL ? ERR_NO_CLUSTER
                                            : callbacks->on_join(callbacks->ctx, frame, &why);
    e = e != ERR_OK ? e : links_judge(i->links, &i->peer, &why);
    if (e == ERR_OK) {
        let_in(i);
    } else {
        refuse(i, e, &why);
    }
}

/* A guardian says that its node is dead. The message proves itself and needs no answer. */
static void take_death(struct link_in *i, const struct death *death)
{
    const struct links_callbacks *callbacks = &i->links->callbacks;
    link_in_close(i);
    if (callbacks->on_certificate != NULL) {
        callbacks->on_certificate(callbacks->ctx, death->id, death->revealed);
    }
}

/* Rejects an unauthenticated peer with a fixed text that discloses nothing about this node. */
static void deny(struct link_in *i, enum err verdict, const char *reason)
{
    struct handshake_answer a = {.verdict = verdict};
    memcpy(a.sentence, reason, strnlen(reason, HANDSHAKE_SENTENCE_MAX));
    complain(i, "cannot authenticate peer", verdict, reason);
    send_answer(i, &a);
    link_in_close(i);
}

/* The bootstrap secret authenticates a peer only while this node has no cluster. */
static void authenticate(struct link_in *i, struct bytes frame)
{
    struct links *l = i->links;
    enum err e = link_auth_check_key(l, &i->stream, 0);
    enum link_proof proof = link_auth_check_proof(l, &i->stream, LINK_DIALER, frame);
    if (e == ERR_NOT_FOUND) {
        deny(i, e, "the connecting node was removed from the cluster");
        return;
    }
    if (e != ERR_OK && (proof != LINK_PROOF_VALID || links_self(l)->cluster_id != 0)) {
        deny(i, ERR_DENIED,
             "unknown key. If the accepting node missed membership changes, run moonkeeper join "
             "--refresh there. New nodes need the same secret. After restore or recover, empty "
             "the other data directories and join again (moonkeeper invite)");
        return;
    }
    i->state = LINK_IN_GREETING;
    tls_stream_limit_input(i->stream.tls, SIZE_MAX);
    if (proof == LINK_PROOF_ABSENT) {
        take_hello(i, frame);
    } else {
        link_auth_queue_proof(l, &i->stream, LINK_ACCEPTOR, &i->queue);
        write_queue(i);
    }
}

/* Handles the only frame that an unauthenticated peer can send. */
static void take_first_frame(struct link_in *i, struct bytes frame)
{
    struct death death;
    if (i->stream.tls != NULL) {
        authenticate(i, frame);
    } else if (death_decode(frame, &death)) {
        take_death(i, &death);
    } else if (i->links->options.tls != NULL) {
        deny(i, ERR_INVALID,
             "the peer port requires TLS. Use the same insecure setting on all nodes");
    } else {
        i->state = LINK_IN_GREETING; /* Without TLS, the network is trusted. */
        take_hello(i, frame);
    }
}

static void answer_ping(struct link_in *i)
{
    if (i->queue.count >= PONGS_MAX) { /* The peer does not read the replies. */
        link_in_close(i);
    } else {
        frame_queue_push(&i->queue, (struct slice){0});
        write_queue(i);
    }
}

static void deliver(struct link_in *i, struct slice frame)
{
    struct links *l = i->links;
    struct link_out *back = links_find(l, i->peer.node_id);
    if (back != NULL) {
        back->stats.received_frames++;
        back->stats.received_bytes += frame.size;
    }
    if (!l->callbacks.on_frame(l->callbacks.ctx, i->peer.node_id, &i->peer.incarnation, frame)) {
        link_in_close(i);
    }
}

static bool take_frame(void *ctx, struct slice frame)
{
    struct link_in *i = ctx;
    switch (i->state) {
    case LINK_IN_ACCEPTED:
    case LINK_IN_AUTHENTICATING:
        take_first_frame(i, slice_bytes(frame));
        break;
    case LINK_IN_GREETING:
        take_hello(i, slice_bytes(frame));
        break;
    case LINK_IN_JOINING:
        take_founding(i, slice_bytes(frame));
        break;
    case LINK_IN_VERIFYING: /* The peer did not wait for the answer to its hello. */
        link_in_close(i);
        break;
    case LINK_IN_UP:
        if (frame.size == 0) {
            answer_ping(i);
        } else {
            deliver(i, frame);
        }
        break;
    }
    return !i->closed;
}

/* How does it speak? A guardian's certificate comes in plain. False: it has said nothing yet. */
static bool begin(struct link_in *i)
{
    uint8_t first[STREAM_PEEK_BYTES];
    size_t size;
    struct tls *tls = i->links->options.tls;
    if (stream_peek(&i->stream, first, &size) == ERR_BUSY) {
        return false;
    }
    i->state = LINK_IN_AUTHENTICATING;
    if (tls != NULL && size > 0 && tls_begins(first[0])) {
        link_auth_start_tls(i->links, &i->stream, TLS_ACCEPTS_KEYS);
    }
    return true;
}

static void on_readable(evutil_socket_t fd, short what, void *ctx)
{
    (void)fd, (void)what;
    struct link_in *i = ctx;
    i->heard_us = links_now_us(i->links);
    if (i->state == LINK_IN_ACCEPTED && !begin(i)) {
        return;
    }
    bool throttled = !is_authenticated(i) && i->stream.tls != NULL;
    if (throttled && i->heard_us < i->links->turn_us) {
        return; /* it is readable again in the next round */
    }
    size_t limit = i->state == LINK_IN_JOINING ? HANDSHAKE_FOUNDING_BYTES_MAX
                   : i->state == LINK_IN_UP    ? i->links->options.frame_bytes_max
                                               : HANDSHAKE_BYTES_MAX;
    enum err e = frame_reader_take(&i->reader, &i->stream, i->links->scratch, limit, take_frame, i);
    if (throttled) {
        uint64_t now_us = links_now_us(i->links);
        i->links->turn_us = now_us + (now_us - i->heard_us);
    }
    if (e == ERR_TOO_LARGE) {
        struct bytes head = bytes_of(i->reader.head, sizeof i->reader.head);
        bool stranger = i->state != LINK_IN_UP; /* its first bytes are no length */
        complain(i, "connection closed: oversized frame", e,
                 stranger ? wrong_port_guess(head, err_message(e)) : err_message(e));
        if (stranger) {
            wrong_port_tell(&i->stream, head,
                            "this is the port of a moonkeeper node for other nodes; clients and "
                            "HTTP have ports of their own");
        }
    }
    if (e == ERR_UNREACHABLE && !is_authenticated(i) && i->stream.tls != NULL) {
        complain(i, "connection closed: no greeting", e, tls_stream_trouble(i->stream.tls));
    }
    if (e != ERR_OK) {
        link_in_close(i);
        return;
    }
    links_read_on(&i->stream, i->readable);
    if (stream_wants_room(&i->stream)) {
        event_add(i->writable, NULL);
    }
}

static void on_writable(evutil_socket_t fd, short what, void *ctx)
{
    (void)fd, (void)what;
    write_queue(ctx);
}

static void on_timer(void *ctx)
{
    struct link_in *i = ctx;
    uint64_t dead_us = (uint64_t)i->links->options.dead_after_ms * 1000;
    uint64_t silent_us = links_now_us(i->links) - i->heard_us;
    if (i->state == LINK_IN_UP && silent_us < dead_us) {
        loop_timer_set(i->timer, dead_us - silent_us);
        return;
    }
    if (i->state == LINK_IN_VERIFYING) {
        complain(i, "cannot verify peer", ERR_UNREACHABLE,
                 "dialing its registered address does not reach this process. If the member has "
                 "moved, run moonkeeper members update");
    } else if (i->state != LINK_IN_UP) {
        complain(i, "connection closed: no greeting", ERR_TIMEOUT, "it said nothing in time");
    }
    link_in_close(i);
}
