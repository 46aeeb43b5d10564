#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "net/rpc_server_internal.h"
#include "net/wrong_port.h"

enum {
    BUFFER_KEEP_BYTES = 64 * 1024,
    UNAUTHENTICATED_BYTES_MAX = 8 * 1024, /* of one request, and of unsent responses */
    UNAUTHENTICATED_CALLS_MAX = 16,
    REQUESTS_PER_CLOCK_CHECK = 16,
};

static void mark_ready(struct rpc_connection *c)
{
    if (c->ready == NULL) {
        c->ready = &c->server->ready[c->class];
        TAILQ_INSERT_TAIL(c->ready, c, ready_entry);
        loop_want(c->server->loop, LOOP_INTAKE);
    }
}

static void on_readable(evutil_socket_t fd, short what, void *ctx)
{
    (void)fd, (void)what;
    mark_ready(ctx);
}

static void on_writable(evutil_socket_t fd, short what, void *ctx)
{
    (void)fd, (void)what;
    struct rpc_connection *c = ctx;
    c->blocked = false;
    loop_limit_client_events(c->server->loop);
    rpc_connection_flush(c);
}

void rpc_connection_new(struct rpc_server *s, int fd, const struct socket_address *from)
{
    struct rpc_connection *c = NEW(struct rpc_connection);
    c->server = s;
    c->stream.fd = fd;
    c->from = *from;
    c->active_us = c->begun_us = clock_now_us(&s->clock);
    c->class = s->options.authenticator != NULL ? RPC_CLASS_UNAUTHENTICATED : RPC_CLASS_EXEMPT;
    c->login_deadline_us = c->begun_us + AUTHENTICATION_TIMEOUT_US;
    LIST_INIT(&c->calls);
    c->readable = event_new(loop_base(s->loop), fd, EV_READ | EV_PERSIST, on_readable, c);
    c->writable = event_new(loop_base(s->loop), fd, EV_WRITE, on_writable, c);
    ASSERT(c->readable != NULL && c->writable != NULL);
    event_add(c->readable, NULL);
    TAILQ_INSERT_TAIL(&s->connections, c, entry);
    s->connections_count++;
}

void rpc_connection_free_if_unused(struct rpc_connection *c)
{
    if (!c->closed || c->in_flight > 0 || c->busy > 0) {
        return;
    }
    struct rpc_server *s = c->server;
    TAILQ_REMOVE(&s->connections, c, entry);
    buffer_close(&c->in);
    buffer_close(&c->out);
    free(c->client);
    free(c);
    rpc_server_free_if_unused(s);
}

void rpc_connection_close(struct rpc_connection *c)
{
    if (c->closed) {
        return;
    }
    c->closed = true;
    c->busy++;
    c->server->connections_count--;
    c->out_sent = c->out.size; /* nobody will read it */
    rpc_server_count(c);
    c->server->held -= c->held;
    c->held = 0;
    share_release(&c->slot);
    if (c->ready != NULL) {
        TAILQ_REMOVE(c->ready, c, ready_entry);
    }
    if (c->dirty) {
        TAILQ_REMOVE(&c->server->dirty, c, dirty_entry);
    }
    event_free(c->readable);
    event_free(c->writable);
    stream_close(&c->stream);
    struct rpc_call *next;
    for (struct rpc_call *call = LIST_FIRST(&c->calls); call != NULL; call = next) {
        next = LIST_NEXT(call, entry);
        if (call->on_disconnect != NULL) {
            call->on_disconnect(call->ctx, call);
        }
    }
    c->busy--;
    rpc_connection_free_if_unused(c);
}

/* ---- in ---- */

static void complain(struct rpc_connection *c, enum err e, const char *reason)
{
    struct rpc_server *s = c->server;
    if (log_limit_allows(&s->complaints, clock_now_us(&s->clock))) {
        char text[ADDRESS_TEXT_MAX];
        log_warn(s->log, "client connection closed", log_text("err", err_name(e)),
                 log_text("client", socket_address_text(&c->from, text)),
                 log_text("reason", reason), log_u64("not_logged", s->complaints.mentioned));
    }
}

static void refuse(struct rpc_connection *c, enum err e, struct bytes input)
{
    complain(c, e,
             e == ERR_TOO_LARGE ? "oversized message"
                                : wrong_port_guess(input, "not MessagePack-RPC"));
    wrong_port_tell(&c->stream, input,
                    "this is the client port of a moonkeeper node, which speaks MessagePack-RPC; "
                    "HTTP has a port of its own");
    rpc_connection_close(c);
}

/* A request that is too large, or nests too deeply, begins like any other: it has an answer.
 * Closing at once would destroy that on its way, so the rest is read and forgotten until the client
 * closes, or for as long as a request may take. */
static bool refuse_request(struct rpc_connection *c, enum err e, struct bytes input)
{
    uint32_t msgid;
    char text[128];
    if (!rpc_request_begins(input, &msgid)) {
        return false;
    }
    if (e == ERR_TOO_LARGE && c->class == RPC_CLASS_UNAUTHENTICATED) {
        e = ERR_DENIED;
        snprintf(
            text, sizeof text,
            "cannot accept more than %d bytes before authentication. Log in with a token first.",
            UNAUTHENTICATED_BYTES_MAX);
    } else if (e == ERR_TOO_LARGE && c->scan.values > RPC_VALUES_MAX) {
        snprintf(text, sizeof text, "cannot accept the request: it has more than %d values",
                 RPC_VALUES_MAX);
    } else if (e == ERR_TOO_LARGE) {
        snprintf(text, sizeof text, "a request has at most %u bytes",
                 c->server->options.frame_bytes_max);
    } else {
        snprintf(text, sizeof text,
                 "the request is not [0, msgid, method, params], or nests deeper than %d levels",
                 READER_DEPTH_MAX);
    }
    const struct rpc_error error = {.code = bytes_of_string(err_name(e)),
                                    .message = bytes_of_string(text)};
    rpc_write_error(&c->out, msgid, &error);
    c->deaf = true;
    rpc_connection_mark_dirty(c);
    return true;
}

/* When too much is held for all together, those go on that take what they are sent. */
bool rpc_connection_has_room(struct rpc_connection *c)
{
    struct rpc_server *s = c->server;
    size_t unsent = rpc_connection_unsent(c);
    if (rpc_server_is_full(c)) {
        s->full = s->crowded = true;
        return false;
    }
    if (unsent > 0 && s->unsent >= s->options.output_bytes_all) {
        s->crowded = true;
        return false;
    }
    return unsent < s->options.output_bytes_max;
}

static bool has_room(struct rpc_connection *c)
{
    if (c->class == RPC_CLASS_UNAUTHENTICATED) { /* logging in must work on a full server */
        return c->in_flight < UNAUTHENTICATED_CALLS_MAX &&
               rpc_connection_unsent(c) < UNAUTHENTICATED_BYTES_MAX;
    }
    return c->in_flight < c->server->options.in_flight_max && rpc_connection_has_room(c);
}

static void pause_reading(struct rpc_connection *c)
{
    c->paused = true;
    event_del(c->readable);
}

void rpc_connection_resume(struct rpc_connection *c)
{
    const struct rpc_server_options *o = &c->server->options;
    if (!c->paused || c->closed || c->ended || c->server->draining) {
        return;
    }
    /* Not before half of it is free: turning reading on and off costs system calls. */
    if (c->in_flight > o->in_flight_max / 2 || rpc_connection_unsent(c) > o->output_bytes_max / 2 ||
        !has_room(c)) {
        return;
    }
    c->paused = false;
    c->begun_us = clock_now_us(&c->server->clock);
    event_add(c->readable, NULL);
    c->backlog = c->in.size > 0;
    if (c->backlog || stream_has_more(&c->stream)) {
        mark_ready(c);
    }
}

/* Finds the end of the next request and enforces the size limits. Errors: as rpc_scan(). */
static enum err scan_request(struct rpc_connection *c, struct bytes input, size_t *size)
{
    if (c->class == RPC_CLASS_UNAUTHENTICATED) {
        rpc_server_identify(c); /* a member's TLS key needs no login */
    }
    size_t bytes_max = c->class == RPC_CLASS_UNAUTHENTICATED ? UNAUTHENTICATED_BYTES_MAX
                                                             : c->server->options.frame_bytes_max;
    enum err e = rpc_scan(&c->scan, input, bytes_max, READER_DEPTH_MAX, size);
    return c->scan.values > RPC_VALUES_MAX ? ERR_TOO_LARGE : e;
}

/* Hand on the whole messages of input; returns the bytes that they took. */
static size_t parse(struct rpc_connection *c, struct bytes input)
{
    size_t used = 0;
    for (uint32_t count = 1; !c->closed && used < input.size; count++) {
        if (count % REQUESTS_PER_CLOCK_CHECK == 0 &&
            clock_now_us(&c->server->clock) >= c->server->intake_end_us) {
            c->backlog = true;
            mark_ready(c);
            break;
        }
        if (!has_room(c) || c->server->draining) {
            pause_reading(c);
            break;
        }
        struct bytes rest = bytes_of(input.data + used, input.size - used);
        size_t size = 0;
        struct rpc_message m;
        enum err e = scan_request(c, rest, &size);
        if (e == ERR_TRUNCATED) {
            break;
        }
        if (e == ERR_OK) {
            e = rpc_decode(bytes_of(rest.data, size), &m);
        }
        if (e == ERR_OK && m.type == RPC_RESPONSE) { /* nobody asked it anything */
            e = ERR_INVALID;
        }
        if (e != ERR_OK) {
            if (!refuse_request(c, e, rest)) {
                refuse(c, e, rest);
            }
            break;
        }
        used += size;
        rpc_server_dispatch(c, &m);
    }
    /* NOLINTNEXTLINE(clang-analyzer-unix.Malloc): it is busy, so nobody freed it */
    return c->deaf ? input.size : used;
}

static void keep_rest(struct rpc_connection *c, struct bytes input, size_t used)
{
    if (used > 0 || c->in.size == 0) { /* another message begins, if any */
        c->begun_us = clock_now_us(&c->server->clock);
    }
    if (input.data == c->in.data) {
        buffer_consume(&c->in, used);
    } else {
        buffer_add(&c->in, input.data + used, input.size - used);
    }
    if (c->in.size == 0 && c->in.capacity > 0) {
        buffer_close(&c->in); /* idle connections hold no memory */
    }
    rpc_server_hold(c);
}

/* The client says no more. It may still listen: what it has asked is answered before the connection
 * is closed. Who left altogether is found out by the first answer. */
static void take_end(struct rpc_connection *c)
{
    c->ended = true;
    event_del(c->readable);
    rpc_connection_report_eof(c);
}

void rpc_connection_report_eof(struct rpc_connection *c)
{
    c->closing = true;
    c->busy++;
    struct rpc_call *next;
    for (struct rpc_call *call = LIST_FIRST(&c->calls); call != NULL; call = next) {
        next = LIST_NEXT(call, entry);
        if (call->on_disconnect != NULL) { /* it may go on for ever */
            call->on_disconnect(call->ctx, call);
        }
    }
    c->busy--;
    rpc_connection_close_if_served(c);
}

void rpc_connection_close_if_served(struct rpc_connection *c)
{
    if (c->ended && !c->closed && c->in_flight == 0 && rpc_connection_unsent(c) == 0) {
        rpc_connection_close(c);
    } else {
        rpc_connection_free_if_unused(c);
    }
}

bool rpc_connection_is_greeting(const struct rpc_connection *c)
{
    return c->server->options.tls != NULL &&
           (c->stream.tls == NULL || !tls_stream_is_up(c->stream.tls));
}

/* TLS is required: begin it if the client does. False: it does not speak TLS, or has sent
 * nothing. */
static bool begin_tls(struct rpc_connection *c)
{
    uint8_t first[STREAM_PEEK_BYTES];
    size_t size;
    enum err e = stream_peek(&c->stream, first, &size);
    if (e == ERR_OK && size > 0 && tls_begins(first[0])) {
        c->stream.tls = tls_stream_new(c->server->options.tls, c->stream.fd, TLS_ACCEPTS);
        return true;
    }
    if (e == ERR_OK && size > 0) {
        /* Closing a socket with unread bytes would discard the answer. */
        (void)stream_read_some(&c->stream, c->server->scratch, RPC_SCRATCH_BYTES);
        complain(c, ERR_INVALID, "it does not speak TLS");
        wrong_port_tell(
            &c->stream, bytes_of(first, size),
            "this is the client port of a moonkeeper node, which speaks TLS: show a token "
            "(moonkeeper users add, on its host, makes one), or name its key with --keys");
    }
    if (e != ERR_BUSY) {
        rpc_connection_close(c);
    }
    return false;
}

/* Read once, to the server's scratch. 0: there is nothing, and all is done that is to be done. */
static size_t read_some(struct rpc_connection *c)
{
    if (c->server->options.tls != NULL && c->stream.tls == NULL && !begin_tls(c)) {
        return 0;
    }
    ssize_t got = stream_read_some(&c->stream, c->server->scratch, RPC_SCRATCH_BYTES);
    int number = errno;
    if (stream_has_more(&c->stream)) {
        mark_ready(c);
    }
    if (stream_wants_room(&c->stream) && !c->blocked) { /* a part of the greeting */
        c->blocked = true;
        event_add(c->writable, NULL);
    }
    if (got > 0) {
        return (size_t)got;
    }
    if (got == 0) {
        take_end(c);
    } else if (number != EAGAIN && number != EINTR) {
        if (number == EPROTO) {
            complain(c, ERR_INVALID, tls_stream_trouble(c->stream.tls));
        }
        rpc_connection_close(c);
    }
    return 0;
}

static void take_input(struct rpc_connection *c)
{
    struct bytes input = buffer_bytes(&c->in);
    if (c->paused) {
        return;
    }
    if (c->backlog) {
        c->backlog = false;
        if (stream_has_more(&c->stream)) { /* epoll does not report what TLS has read ahead */
            mark_ready(c);
        }
    } else {
        size_t got = read_some(c);
        if (got == 0) {
            return;
        }
        if (c->deaf) {
            return;
        }
        input = bytes_of(c->server->scratch, got);
        if (c->in.size > 0) {
            buffer_add_bytes(&c->in, input);
            input = buffer_bytes(&c->in);
        }
        c->active_us = clock_now_us(&c->server->clock);
    }
    size_t used = parse(c, input);
    if (!c->closed) { /* NOLINT(clang-analyzer-unix.Malloc): it is busy, so nobody freed it */
        keep_rest(c, input, used);
    }
}

void rpc_connection_intake(struct rpc_connection *c)
{
    c->busy++;
    take_input(c);
    c->busy--; /* NOLINT(clang-analyzer-unix.Malloc): it was busy, so nobody freed it */
    rpc_connection_free_if_unused(c);
}

/* ---- out ---- */

void rpc_connection_mark_dirty(struct rpc_connection *c)
{
    rpc_server_count(c);
    if (!c->dirty && !c->blocked) {
        c->dirty = true;
        TAILQ_INSERT_TAIL(&c->server->dirty, c, dirty_entry);
        loop_want(c->server->loop, LOOP_FLUSH);
    }
}

/* All is written. A buffer that was needed once for something large is not kept. */
static void forget_output(struct rpc_connection *c)
{
    c->out_sent = 0;
    if (c->out.capacity > BUFFER_KEEP_BYTES) {
        buffer_close(&c->out);
    } else {
        buffer_clear(&c->out);
    }
}

void rpc_connection_flush(struct rpc_connection *c)
{
    size_t unsent = rpc_connection_unsent(c);
    if (c->closed || c->blocked || (unsent == 0 && !stream_wants_room(&c->stream))) {
        return;
    }
    ssize_t sent = stream_write_some(&c->stream, c->out.data + c->out_sent, unsent);
    if (sent < 0 && errno != EAGAIN && errno != EINTR) {
        rpc_connection_close(c);
        return;
    }
    if (sent > 0) {
        c->out_sent += (size_t)sent;
        c->active_us = clock_now_us(&c->server->clock);
    }
    if (c->out_sent == c->out.size && !stream_wants_room(&c->stream)) {
        forget_output(c);
        if (c->deaf && c->in_flight == 0) {
            stream_end(&c->stream);
        }
    } else {
        if (c->out_sent > c->out.size / 2) {
            buffer_consume(&c->out, c->out_sent);
            c->out_sent = 0;
        }
        c->blocked = true;
        event_add(c->writable, NULL);
    }
    rpc_server_count(c);
    rpc_connection_resume(c);
    rpc_connection_close_if_served(c);
}
