/* One connection of the RPC server: reads and dispatches its requests, writes its replies, and
 * applies backpressure. server_internal.h describes its lifetime. */
#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/lifecycle.h"
#include "net/rpc/server_internal.h"
#include "net/socket.h"
#include "net/wrong_port.h"

enum {
    BUFFER_KEEP_BYTES = 64 * 1024,
    /* Applies to each request and to the total of unsent responses. */
    UNAUTHENTICATED_BYTES_MAX = 8 * 1024,
    UNAUTHENTICATED_CALLS_MAX = 16,
    REQUESTS_PER_CLOCK_CHECK = 16,
};

/* ---- states ---------------------------------------------------------------------------------- */

static void set_state(struct rpc_connection *c, enum rpc_connection_state state)
{
    static const uint32_t successors[] = {
        [RPC_CONNECTION_OPEN] = TO(RPC_CONNECTION_EOF_DETECTED) | TO(RPC_CONNECTION_EOF_READ) |
                                TO(RPC_CONNECTION_CLOSED),
        [RPC_CONNECTION_EOF_DETECTED] = TO(RPC_CONNECTION_EOF_READ) | TO(RPC_CONNECTION_CLOSED),
        [RPC_CONNECTION_EOF_READ] = TO(RPC_CONNECTION_CLOSED),
        [RPC_CONNECTION_CLOSED] = 0,
    };
    ASSERT(lifecycle_allows(successors, c->state, state));
    c->state = state;
}

/* Returns true if the socket may have more input. */
static bool can_read(const struct rpc_connection *c)
{
    return c->state == RPC_CONNECTION_OPEN || c->state == RPC_CONNECTION_EOF_DETECTED;
}

/* ---- scheduling ------------------------------------------------------------------------------ */

/* Schedules a call of rpc_connection_intake(). An applicant (net/admission.h) has to wait for a
 * step, and its socket is not polled until then. */
static void mark_ready(struct rpc_connection *c)
{
    if (applicant_has_entered(&c->applicant)) {
        event_del(c->readable);
        applicant_request_step(&c->applicant);
    } else if (c->ready == NULL) {
        c->ready = &c->server->ready[c->class];
        TAILQ_INSERT_TAIL(c->ready, c, ready_entry);
        loop_schedule(c->server->loop, LOOP_INTAKE);
    }
}

/* Resumes the polling that mark_ready() suspends for an applicant. */
static void resume_polling(struct rpc_connection *c)
{
    if (!c->paused && can_read(c)) {
        event_add(c->readable, NULL);
    }
}

void rpc_connection_update_applicant(struct rpc_connection *c)
{
    bool is_applicant = c->class == RPC_CLASS_UNAUTHENTICATED || rpc_connection_in_handshake(c);
    if (rpc_connection_is_closed(c) || is_applicant == applicant_has_entered(&c->applicant)) {
        return;
    }
    if (is_applicant) {
        applicant_enter(&c->applicant, c->server->applicants, &c->from, c);
        return;
    }
    bool was_waiting = applicant_is_waiting(&c->applicant);
    applicant_leave(&c->applicant);
    if (was_waiting) { /* Leaving has canceled the step, but its input must still be read. */
        resume_polling(c);
        mark_ready(c);
    }
}

static void on_step(void *connection)
{
    struct rpc_connection *c = connection;
    resume_polling(c);
    /* A step has no time slice, so dispatch_input() stops at its first check of the clock. */
    c->server->intake_end_us = 0;
    rpc_connection_intake(c);
}

static void on_evict(void *connection)
{
    rpc_connection_close(connection);
}

const struct admission_callbacks rpc_connection_admission_callbacks = {.on_step = on_step,
                                                                       .on_evict = on_evict};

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

/* ---- lifecycle ------------------------------------------------------------------------------- */

void rpc_connection_new(struct rpc_server *s, int fd, const struct socket_address *from)
{
    struct rpc_connection *c = NEW(struct rpc_connection);
    c->server = s;
    c->stream.fd = fd;
    c->from = *from;
    c->active_us = c->begun_us = clock_now_us(&s->clock);
    c->class = s->options.authenticator != NULL ? RPC_CLASS_UNAUTHENTICATED : RPC_CLASS_EXEMPT;
    c->user = s->options.authenticator != NULL ? SHARE_UNAUTHENTICATED : SHARE_EXEMPT;
    c->account = budget_account(s->options.budget, c->user);
    socket_set_notsent_lowat(fd, SOCKET_CLIENT_UNSENT_BYTES);
    c->login_deadline_us = c->begun_us + AUTHENTICATION_TIMEOUT_US;
    LIST_INIT(&c->calls);
    c->readable = event_new(loop_base(s->loop), fd, EV_READ | EV_PERSIST, on_readable, c);
    c->writable = event_new(loop_base(s->loop), fd, EV_WRITE, on_writable, c);
    ASSERT(c->readable != NULL && c->writable != NULL);
    event_add(c->readable, NULL);
    TAILQ_INSERT_TAIL(&s->connections, c, entry);
    s->connections_count++;
    rpc_connection_update_applicant(c);
}

void rpc_connection_free_if_unused(struct rpc_connection *c)
{
    if (!rpc_connection_is_closed(c) || c->in_flight > 0 || c->busy > 0) {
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

/* Calls on_drain() if a reply was deferred and the output has shrunk to half of its limit. */
static void report_drain(struct rpc_connection *c)
{
    const struct rpc_server *s = c->server;
    if (c->needs_drain && rpc_connection_unsent(c) <= s->options.output_bytes_max / 2 &&
        rpc_connection_has_capacity(c)) {
        c->needs_drain = false;
        if (s->callbacks.on_drain != NULL) {
            s->callbacks.on_drain(s->callbacks.ctx);
        }
    }
}

/* A callback may complete its call, which removes it from the list. */
static void notify_calls_of_disconnect(struct rpc_connection *c)
{
    struct rpc_call *next;
    for (struct rpc_call *call = LIST_FIRST(&c->calls); call != NULL; call = next) {
        next = LIST_NEXT(call, entry);
        if (call->on_disconnect != NULL) {
            call->on_disconnect(call->ctx, call);
        }
    }
}

void rpc_connection_close(struct rpc_connection *c)
{
    if (rpc_connection_is_closed(c)) {
        return;
    }
    set_state(c, RPC_CONNECTION_CLOSED);
    c->busy++;
    c->server->connections_count--;
    applicant_leave(&c->applicant);
    buffer_close(&c->out);
    c->out_sent = 0;
    /* If a caller also holds the connection, it may still be parsing the input. The buffer is then
     * freed together with the connection. */
    if (c->busy == 1) {
        buffer_close(&c->in);
    }
    rpc_server_charge(c);
    report_drain(c); /* Deferred replies can now be discarded. */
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
    notify_calls_of_disconnect(c);
    c->busy--;
    rpc_connection_free_if_unused(c);
}

/* ---- backpressure ---------------------------------------------------------------------------- */

/* A connection without unsent output always has capacity, so that it still gets one reply at a time
 * while its account is at the soft limit. */
bool rpc_connection_has_capacity(const struct rpc_connection *c)
{
    size_t unsent = rpc_connection_unsent(c);
    return unsent == 0 ||
           (unsent < c->server->options.output_bytes_max && !budget_is_spent(c->account));
}

static bool can_dispatch(struct rpc_connection *c)
{
    if (c->class == RPC_CLASS_UNAUTHENTICATED) {
        /* Clients must be able to log in even when the server is at capacity. */
        return c->in_flight < UNAUTHENTICATED_CALLS_MAX &&
               rpc_connection_unsent(c) < UNAUTHENTICATED_BYTES_MAX;
    }
    return c->in_flight - c->waiting < c->server->options.in_flight_max &&
           rpc_connection_has_capacity(c);
}

static void pause_reading(struct rpc_connection *c)
{
    c->paused = true;
    event_del(c->readable);
}

void rpc_connection_resume(struct rpc_connection *c)
{
    const struct rpc_server_options *o = &c->server->options;
    if (!c->paused || !can_read(c) || c->server->draining) {
        return;
    }
    /* Wait until usage drops to half, to avoid toggling the read event too often. */
    if (c->in_flight - c->waiting > o->in_flight_max / 2 ||
        rpc_connection_unsent(c) > o->output_bytes_max / 2 || !can_dispatch(c)) {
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

/* ---- invalid input --------------------------------------------------------------------------- */

static void log_close(struct rpc_connection *c, enum err e, const char *reason)
{
    struct rpc_server *s = c->server;
    if (log_limit_allows(&s->warnings, clock_now_us(&s->clock))) {
        char text[ADDRESS_TEXT_MAX];
        log_warn(s->log, "client connection closed", log_text("err", err_name(e)),
                 log_text("client", socket_address_text(&c->from, text)),
                 log_text("reason", reason), log_u64("suppressed", s->warnings.last_suppressed));
    }
}

/* Closes a connection whose input does not begin like a request, after sending a hint in case the
 * client has chosen the wrong port. */
static void close_with_hint(struct rpc_connection *c, enum err e, struct bytes input)
{
    log_close(c, e,
              e == ERR_TOO_LARGE ? "oversized message"
                                 : wrong_port_guess(input, "not MessagePack-RPC"));
    wrong_port_reply(&c->stream, input,
                     "this is the client port (MessagePack-RPC) of a moonkeeper node; HTTP uses a "
                     "separate port");
    rpc_connection_close(c);
}

/* Sends an error for an oversized or malformed request. Returns false if its ID is unreadable. */
static bool send_request_error(struct rpc_connection *c, enum err e, struct bytes input)
{
    uint32_t msgid;
    char text[128];
    if (!rpc_peek_request_id(input, &msgid)) {
        return false;
    }
    if (e == ERR_TOO_LARGE && c->class == RPC_CLASS_UNAUTHENTICATED && c->is_login_postponed) {
        e = ERR_BUSY;
        snprintf(text, sizeof text, RPC_LOGIN_POSTPONED);
    } else if (e == ERR_TOO_LARGE && c->class == RPC_CLASS_UNAUTHENTICATED) {
        e = ERR_DENIED;
        snprintf(
            text, sizeof text,
            "cannot accept more than %d bytes before authentication. Log in with a token first.",
            UNAUTHENTICATED_BYTES_MAX);
    } else if (e == ERR_TOO_LARGE && c->scan.values > RPC_VALUES_MAX) {
        snprintf(text, sizeof text, RPC_TOO_MANY_VALUES);
    } else if (e == ERR_TOO_LARGE) {
        snprintf(text, sizeof text,
                 "request exceeds the limit of %u bytes: it has at least %" PRIu64,
                 c->server->options.frame_bytes_max, c->scan.bytes_min);
    } else {
        snprintf(text, sizeof text,
                 "requests must be [0, msgid, method, params], nested at most %d levels deep",
                 READER_DEPTH_MAX);
    }
    const struct rpc_error error = {.code = bytes_of_string(err_name(e)),
                                    .message = bytes_of_string(text)};
    rpc_write_error(&c->out, msgid, &error);
    rpc_connection_mark_dirty(c);
    return true;
}

/* Gives up on the rest of the input. If the client gets an error response, closing immediately
 * could lose it, so the connection discards its input until EOF or the timeout. */
static void reject_input(struct rpc_connection *c, enum err e, struct bytes input)
{
    c->discarding = send_request_error(c, e, input);
    if (!c->discarding) {
        close_with_hint(c, e, input);
    }
}

/* ---- requests -------------------------------------------------------------------------------- */

/* Finds the end of the next request and enforces the size limits. Sets *size only if the whole
 * request has arrived. Errors: same as rpc_scan(). */
static enum err scan_request(struct rpc_connection *c, struct bytes input, size_t *size)
{
    if (c->class == RPC_CLASS_UNAUTHENTICATED) {
        /* A client that presents a member's TLS key does not have to log in. */
        rpc_server_identify(c);
    }
    size_t bytes_max = c->class == RPC_CLASS_UNAUTHENTICATED ? UNAUTHENTICATED_BYTES_MAX
                                                             : c->server->options.frame_bytes_max;
    enum err e = rpc_scan(&c->scan, input, bytes_max, READER_DEPTH_MAX, size);
    return e == ERR_OK && c->scan.values > RPC_VALUES_MAX ? ERR_TOO_LARGE : e;
}

/* Errors: same as rpc_decode(); INVALID for a response, because the server sends no requests. */
static enum err decode_request(struct bytes message, struct rpc_message *out)
{
    enum err e = rpc_decode(message, out);
    return e == ERR_OK && out->type == RPC_RESPONSE ? ERR_INVALID : e;
}

/* Dispatches the request at the start of input, or answers it with an error, and returns its size.
 * Returns 0 if the request is incomplete, or if all further input has been rejected. */
static size_t dispatch_request(struct rpc_connection *c, struct bytes input)
{
    size_t size = 0;
    struct rpc_message m;
    enum err e = scan_request(c, input, &size);
    if (e == ERR_TRUNCATED) {
        return 0;
    }
    if (e == ERR_OK) {
        e = decode_request(bytes_of(input.data, size), &m);
    }
    if (e == ERR_OK) {
        rpc_server_dispatch(c, &m);
        return size;
    }
    /* If the end of an oversized request is known, the connection remains usable. */
    bool can_skip = e == ERR_TOO_LARGE && size > 0;
    if (can_skip && send_request_error(c, e, input)) {
        return size;
    }
    reject_input(c, e, input);
    return 0;
}

/* Dispatches the complete messages in input, until the time slice ends or backpressure pauses the
 * connection. Returns the number of bytes consumed. */
static size_t dispatch_input(struct rpc_connection *c, struct bytes input)
{
    size_t used = 0;
    for (uint32_t count = 1; !rpc_connection_is_closed(c) && used < input.size; count++) {
        if (count % REQUESTS_PER_CLOCK_CHECK == 0 &&
            clock_now_us(&c->server->clock) >= c->server->intake_end_us) {
            c->backlog = true;
            mark_ready(c);
            break;
        }
        if (!can_dispatch(c) || c->server->draining) {
            pause_reading(c);
            break;
        }
        size_t size = dispatch_request(c, bytes_of(input.data + used, input.size - used));
        if (size == 0) {
            break;
        }
        used += size;
    }
    /* NOLINTNEXTLINE(clang-analyzer-unix.Malloc): busy prevents freeing */
    return c->discarding ? input.size : used;
}

/* Keeps the input after the first `used` bytes in c->in. input is either c->in itself or, if that
 * is empty, a part of the server's scratch buffer. */
static void buffer_remainder(struct rpc_connection *c, struct bytes input, size_t used)
{
    if (used > 0 || c->in.size == 0) { /* Restart the request timer for the next message. */
        c->begun_us = clock_now_us(&c->server->clock);
    }
    if (input.data == c->in.data) {
        buffer_consume(&c->in, used);
    } else {
        buffer_add(&c->in, input.data + used, input.size - used);
    }
    if (c->in.size == 0 && c->in.capacity > 0) {
        buffer_close(&c->in); /* free the buffer of an idle connection */
    }
    rpc_server_charge(c);
}

/* ---- reading --------------------------------------------------------------------------------- */

/* Handles EOF. Pending requests still get replies, since the client may have only half-closed; a
 * full close is detected on the next write. */
static void handle_eof(struct rpc_connection *c)
{
    set_state(c, RPC_CONNECTION_EOF_READ);
    event_del(c->readable);
    rpc_connection_report_eof(c);
}

void rpc_connection_report_eof(struct rpc_connection *c)
{
    if (c->state == RPC_CONNECTION_OPEN) {
        set_state(c, RPC_CONNECTION_EOF_DETECTED);
    }
    c->busy++;
    notify_calls_of_disconnect(c); /* A waiting call might otherwise never complete. */
    c->busy--;
    rpc_connection_close_if_done(c);
}

void rpc_connection_close_if_done(struct rpc_connection *c)
{
    if (c->state == RPC_CONNECTION_EOF_READ && c->in_flight == 0 && rpc_connection_unsent(c) == 0) {
        rpc_connection_close(c);
    } else {
        rpc_connection_free_if_unused(c);
    }
}

bool rpc_connection_in_handshake(const struct rpc_connection *c)
{
    return c->server->options.tls != NULL &&
           (c->stream.tls == NULL || !tls_stream_is_up(c->stream.tls));
}

/* Starts TLS. Returns false if the client has not sent anything yet, or after closing the
 * connection because of plaintext, EOF or an error. */
static bool begin_tls(struct rpc_connection *c)
{
    uint8_t first[STREAM_PEEK_BYTES];
    size_t size;
    enum err e = stream_peek(&c->stream, first, &size);
    if (e == ERR_OK && size > 0 && tls_is_handshake_byte(first[0])) {
        c->stream.tls = tls_stream_new(c->server->options.tls, c->stream.fd, TLS_ROLE_SERVER);
        return true;
    }
    if (e == ERR_OK && size > 0) {
        /* Closing a socket with unread data would discard the response. */
        (void)stream_read_some(&c->stream, c->server->scratch, RPC_SCRATCH_BYTES);
        log_close(c, ERR_INVALID, "client did not use TLS");
        wrong_port_reply(
            &c->stream, bytes_of(first, size),
            "this is the client port of a moonkeeper node and requires TLS: use a token (create "
            "one with moonkeeper users add on its host) or pass its key with --keys");
    }
    if (e != ERR_BUSY) {
        rpc_connection_close(c);
    }
    return false;
}

/* Reads once into the scratch buffer. Returns 0 if there is no data, after handling any EOF or
 * error. */
static size_t read_some(struct rpc_connection *c)
{
    if (c->server->options.tls != NULL && c->stream.tls == NULL && !begin_tls(c)) {
        return 0;
    }
    ssize_t got = stream_read_some(&c->stream, c->server->scratch, RPC_SCRATCH_BYTES);
    int saved_errno = errno;
    if (applicant_has_entered(&c->applicant)) { /* The handshake may have ended. */
        rpc_connection_update_applicant(c);
    }
    if (stream_has_more(&c->stream)) {
        mark_ready(c);
    }
    if (stream_wants_write(&c->stream) && !c->blocked) { /* The TLS handshake has pending output. */
        c->blocked = true;
        event_add(c->writable, NULL);
    }
    if (got > 0) {
        return (size_t)got;
    }
    if (got == 0) {
        handle_eof(c);
    } else if (saved_errno != EAGAIN && saved_errno != EINTR) {
        if (saved_errno == EPROTO) {
            log_close(c, ERR_INVALID, tls_stream_error(c->stream.tls));
        }
        rpc_connection_close(c);
    }
    return 0;
}

/* Dispatches the complete messages in input, and buffers the rest. */
static void consume_input(struct rpc_connection *c, struct bytes input)
{
    size_t used = dispatch_input(c, input);
    /* NOLINTNEXTLINE(clang-analyzer-unix.Malloc): busy prevents freeing */
    if (!rpc_connection_is_closed(c)) {
        buffer_remainder(c, input, used);
    }
}

static void consume_backlog(struct rpc_connection *c)
{
    c->backlog = false;
    /* epoll does not report data that the TLS layer has already buffered. */
    if (stream_has_more(&c->stream)) {
        mark_ready(c);
    }
    consume_input(c, buffer_bytes(&c->in));
}

static void consume_new_input(struct rpc_connection *c)
{
    size_t got = read_some(c);
    if (got == 0 || c->discarding) {
        return;
    }
    /* Parse in the scratch buffer, unless the data continues an incomplete message. */
    struct bytes input = bytes_of(c->server->scratch, got);
    if (c->in.size > 0) {
        buffer_add_bytes(&c->in, input);
        input = buffer_bytes(&c->in);
    }
    c->active_us = clock_now_us(&c->server->clock);
    consume_input(c, input);
}

static void process_input(struct rpc_connection *c)
{
    if (c->paused) {
        return;
    }
    if (c->backlog) {
        consume_backlog(c);
    } else {
        consume_new_input(c);
    }
}

void rpc_connection_intake(struct rpc_connection *c)
{
    c->busy++;
    process_input(c);
    c->busy--; /* NOLINT(clang-analyzer-unix.Malloc): busy prevented freeing */
    rpc_connection_free_if_unused(c);
}

/* ---- output ---------------------------------------------------------------------------------- */

void rpc_connection_mark_dirty(struct rpc_connection *c)
{
    rpc_server_charge(c);
    if (!c->dirty && !c->blocked) {
        c->dirty = true;
        TAILQ_INSERT_TAIL(&c->server->dirty, c, dirty_entry);
        loop_schedule(c->server->loop, LOOP_FLUSH);
    }
}

/* Resets the flushed output buffer, releasing it if it has grown large. */
static void reset_output(struct rpc_connection *c)
{
    c->out_sent = 0;
    if (c->out.capacity > BUFFER_KEEP_BYTES) {
        buffer_close(&c->out);
    } else {
        buffer_clear(&c->out);
    }
}

/* Keeps the unsent output until on_writable(). */
static void wait_until_writable(struct rpc_connection *c)
{
    /* Removing the sent bytes moves the others, so wait until those are the smaller part. */
    if (c->out_sent > c->out.size / 2) {
        buffer_consume(&c->out, c->out_sent);
        c->out_sent = 0;
    }
    c->blocked = true;
    event_add(c->writable, NULL);
}

void rpc_connection_flush(struct rpc_connection *c)
{
    size_t unsent = rpc_connection_unsent(c);
    if (rpc_connection_is_closed(c) || c->blocked ||
        (unsent == 0 && !stream_wants_write(&c->stream))) {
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
    if (c->out_sent == c->out.size && !stream_wants_write(&c->stream)) {
        reset_output(c);
        if (c->discarding && c->in_flight == 0) { /* No further reply will follow. */
            stream_shutdown(&c->stream);
        }
    } else {
        wait_until_writable(c);
    }
    rpc_server_charge(c);
    report_drain(c);
    rpc_connection_resume(c);
    rpc_connection_close_if_done(c);
}
