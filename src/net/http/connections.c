#include "net/http/connections.h"

#include <fcntl.h>
#include <stdlib.h>
#include <sys/queue.h>
#include <sys/socket.h>

#include <event2/buffer.h>
#include <event2/event.h>
#include <event2/http.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/lifecycle.h"
#include "base/min.h"
#include "net/address.h"
#include "net/http/connections_internal.h"
#include "net/http/evhttp_private.h"
#include "net/linger.h"
#include "net/peer_user.h"
#include "net/socket.h"
#include "net/wrong_port.h"

enum {
    SWEEP_US = 1000000,
    READ_AHEAD_BYTES = 32 << 10,   /* request headers and one TLS record */
    GRPC_SESSION_BYTES = 48 << 10, /* estimate of nghttp2's state and the unprocessed input */
    ARRIVALS_MAX = 32,             /* accepts per loop round; evhttp does not limit them */
};

static uint64_t now_us(const struct http_connections *set)
{
    return clock_now_us(&set->clock);
}

uint32_t http_connections_count(const struct http_connections *set)
{
    return HASH_COUNT(set->by_bev);
}

static struct connection *find_connection(struct http_connections *set, struct bufferevent *bev)
{
    struct connection *c;
    HASH_FIND_PTR(set->by_bev, &bev, c);
    return c;
}

void http_connection_set_state(struct connection *c, enum connection_state state)
{
    static const uint32_t successors[] = {
        [CONNECTION_OPEN] =
            TO(CONNECTION_REJECTED) | TO(CONNECTION_REFUSED) | TO(CONNECTION_EVICTED),
        [CONNECTION_REJECTED] = TO(CONNECTION_EVICTED),
        [CONNECTION_REFUSED] = TO(CONNECTION_EVICTED),
        [CONNECTION_EVICTED] = 0,
    };
    ASSERT(lifecycle_allows(successors, c->state, state));
    c->state = state;
}

bool http_connection_has_calls(const struct connection *c)
{
    return c->call != NULL || c->usage.calls > 0;
}

void http_connection_update_charge(struct connection *c)
{
    size_t output_bytes = c->grpc != NULL ? c->unsent_bytes : c->unsent_peak_bytes;
    size_t bytes = c->state == CONNECTION_EVICTED ? 0 : c->received_bytes + output_bytes;
    budget_charge_set(&c->buffers, c->account, bytes);
    /* An applicant is charged only for the start of its input. If it has a response or a large
     * body, it is using a public route, and that memory counts only against the account. */
    size_t session_bytes = c->grpc != NULL ? GRPC_SESSION_BYTES : 0;
    applicant_report(&c->applicant, session_bytes + min_u64(c->received_bytes, READ_AHEAD_BYTES),
                     c->call != NULL);
}

/* ---- eviction -------------------------------------------------------------------------------- */

/* Shuts down the socket without logging that. The connection remains valid until on_closed(). */
static void evict_silently(struct connection *c)
{
    c->received_bytes = c->unsent_bytes = 0;
    http_connection_set_state(c, CONNECTION_EVICTED);
    http_applicant_abort(c);
    http_connection_update_charge(c);
    shutdown(bufferevent_getfd(c->bev), SHUT_RDWR);
}

static void evict(struct connection *c, const char *reason)
{
    struct http_connections *set = c->set;
    if (log_limit_allows(&set->warnings, now_us(set))) {
        log_warn(set->log, "closed an HTTP connection", log_text("reason", reason),
                 log_text("client", http_connections_remote(set, c->bev)),
                 log_u64("connections", http_connections_count(set)),
                 log_u64("suppressed", set->warnings.last_suppressed));
    }
    evict_silently(c);
}

static void on_evict(void *connection)
{
    evict(connection, "too many connections");
}

/* Returns the time at which a connection entered some condition, or 0 if it is not in it. */
typedef uint64_t since_fn(const struct connection *c);

/* Returns the connection that has been in a condition for the longest time, or NULL.
 * Administrators are chosen last. */
static struct connection *find_oldest(struct http_connections *set, since_fn *since)
{
    struct connection *ordinary = NULL, *exempt = NULL;
    for (struct connection *c = set->by_bev; c != NULL; c = c->hh.next) {
        struct connection **best = c->user == SHARE_EXEMPT ? &exempt : &ordinary;
        if (c->state == CONNECTION_EVICTED || !c->attached) {
            continue;
        }
        uint64_t at = since(c);
        if (at != 0 && (*best == NULL || at < since(*best))) {
            *best = c;
        }
    }
    return ordinary != NULL ? ordinary : exempt;
}

/* Selects connections that may be closed to make room for a new one. Calls do not protect an
 * unauthenticated HTTP/2 client, which can always have one open. */
static uint64_t evictable_since(const struct connection *c)
{
    bool is_anonymous_grpc = c->grpc != NULL && c->user == SHARE_UNAUTHENTICATED;
    bool is_protected = http_connection_has_calls(c) && !is_anonymous_grpc;
    return is_protected ? 0 : c->since_us;
}

/* Selects connections that are subject to the request timeout. That includes the TLS handshake,
 * during which evhttp's idle timeout does not run. It excludes gRPC, because a stream may wait
 * indefinitely for its first message. */
static uint64_t incomplete_since(const struct connection *c)
{
    if (c->call != NULL || c->grpc != NULL) {
        return 0;
    }
    bool has_begun = c->in_handshake || c->received_bytes > 0;
    return has_begun ? c->since_us : 0;
}

/* Selects connections that have buffered a large incomplete request, or that have sent more input
 * while a request is pending. */
static uint64_t buffering_since(const struct connection *c)
{
    size_t bytes = c->received_bytes;
    if (c->call != NULL) { /* received_bytes includes the pending request itself. */
        bytes = evbuffer_get_length(bufferevent_get_input(c->bev));
    }
    if (bytes <= BUDGET_SMALL_BYTES) {
        return 0;
    }
    return c->grpc != NULL ? c->buffering_us : c->since_us;
}

/* Selects connections that must be closed to free memory. */
static uint64_t over_budget_since(const struct connection *c)
{
    if (c->buffers.bytes <= BUDGET_SMALL_BYTES || !budget_is_spent(c->account)) {
        return 0;
    }
    bool has_output = c->buffers.bytes - c->received_bytes > BUDGET_SMALL_BYTES;
    uint64_t since_us = has_output ? c->progress_us : buffering_since(c);
    bool must_close =
        since_us != 0 && budget_requires_eviction(c->account, now_us(c->set) - since_us);
    return must_close ? since_us : 0;
}

static void enforce_budget(struct http_connections *set)
{
    struct connection *c;
    while ((c = find_oldest(set, over_budget_since)) != NULL) {
        budget_report_eviction(set->options.budget, c->user, http_connections_remote(set, c->bev));
        evict_silently(c);
    }
}

/* Updates the charge, and enforces the budget if this connection has grown beyond it. May evict any
 * connection, including this one. */
static void charge_and_enforce(struct connection *c)
{
    size_t before = c->buffers.bytes;
    http_connection_update_charge(c);
    bool has_grown = c->buffers.bytes > before;
    if (has_grown && c->buffers.bytes > BUDGET_SMALL_BYTES && budget_is_exceeded(c->account)) {
        enforce_budget(c->set);
    }
}

static void enforce_input_limits(struct connection *c)
{
    if (c->user == SHARE_UNAUTHENTICATED &&
        c->received_bytes > c->set->options.public_bytes_max + READ_AHEAD_BYTES) {
        evict(c, "too much data before authentication");
    }
    charge_and_enforce(c);
}

/* ---- HTTP/2 ---------------------------------------------------------------------------------- */

static void on_grpc_call(void *ctx, struct grpc_stream *stream, struct bytes message)
{
    const struct connection *c = ctx;
    c->set->options.on_grpc_call(c->set->options.ctx, c->bev, stream, message);
}

static void on_grpc_output(void *ctx)
{
    const struct connection *c = ctx;
    grpc_socket_schedule(c->grpc);
}

/* Only calls and response data count as activity, so pings cannot postpone an eviction. */
static bool on_grpc_usage(void *ctx, const struct grpc_usage *usage)
{
    struct connection *c = ctx;
    uint64_t now = now_us(c->set);
    if (c->state == CONNECTION_EVICTED) {
        return false;
    }
    if (usage->ended_calls != c->usage.ended_calls) {
        c->since_us = now;
    }
    /* A client that had nothing to read has not stalled. An unauthenticated one gets no such
     * credit, because progress also postpones its deadline. */
    bool is_caught_up = c->unsent_bytes == 0 && c->user != SHARE_UNAUTHENTICATED;
    if (usage->sent_bytes != c->usage.sent_bytes || is_caught_up) {
        c->progress_us = now;
    }
    if (c->received_bytes <= BUDGET_SMALL_BYTES) {
        c->buffering_us = now;
    }
    c->usage = *usage;
    c->received_bytes = usage->received_bytes;
    c->unsent_bytes = usage->unsent_bytes;
    enforce_input_limits(c);
    return c->state != CONNECTION_EVICTED;
}

static void on_grpc_end(void *ctx, const char *reason)
{
    struct connection *c = ctx;
    if (reason != NULL) {
        evict(c, reason);
    }
    evhttp_connection_free(c->http); /* This calls on_closed(). */
}

/* Takes over the I/O of an HTTP/2 connection, or evicts it if gRPC cannot be served yet. evhttp
 * must not have consumed any input. */
static void start_grpc(struct connection *c, struct evbuffer *in,
                       const struct http2_preface *preface)
{
    /* Once a client has received the SETTINGS frame, it sends this server a share of its calls,
     * even if all of them fail. */
    if (!c->set->options.can_serve_grpc(c->set->options.ctx)) {
        evbuffer_drain(in, evbuffer_get_length(in));
        evict(c, "cannot serve gRPC until the node and its apps have started");
        return;
    }
    evbuffer_drain(in, preface->offset);
    c->progress_us = c->since_us;
    c->token_deadline_us = now_us(c->set) + GRPC_TOKEN_TIMEOUT_US;
    c->grpc = grpc_socket_new(&(struct grpc_socket_options){
        .steps = c->set->grpc_steps,
        .bev = c->bev,
        .user = &c->user,
        .applicant = &c->applicant,
        .encrypted = c->set->options.encrypted,
        .session = {.header_bytes_max = c->set->options.header_bytes_max,
                    .run = preface->run,
                    .ctx = c,
                    .on_headers = http_user_on_grpc_headers,
                    .on_call = on_grpc_call,
                    .on_output = on_grpc_output},
        .on_usage = on_grpc_usage,
        .on_end = on_grpc_end,
    });
}

/* Sets c->protocol if the input suffices to tell, and starts gRPC if it is HTTP/2. */
static void select_protocol(struct connection *c, struct evbuffer *in)
{
    uint8_t first[HTTP2_PREFACE_BYTES_MAX];
    size_t size = (size_t)evbuffer_copyout(in, first, sizeof first);
    const struct http2_preface preface = http2_preface_detect(bytes_of(first, size));
    c->protocol = preface.protocol;
    if (c->protocol == HTTP_PROTOCOL_2) {
        start_grpc(c, in, &preface);
    }
}

/* ---- HTTP/1 input and output ----------------------------------------------------------------- */

/* Sends a wrong-port hint if the first byte cannot begin the name of an HTTP method. */
static void send_wrong_port_hint(const struct connection *c, struct evbuffer *in)
{
    uint8_t first[4];
    ev_ssize_t size = evbuffer_copyout(in, first, sizeof first);
    bool is_other_protocol = size > 0 && (first[0] < 'A' || first[0] > 'Z');
    if (is_other_protocol && !c->set->options.encrypted) {
        wrong_port_reply(
            &(struct stream){.fd = bufferevent_getfd(c->bev)}, bytes_of(first, (size_t)size),
            "this is the HTTP port of a moonkeeper node; RPC clients must use the client port");
    }
}

/* Replaces the trailing bytes with an invalid line, so that evhttp serves earlier requests,
 * responds with 400 and closes. */
static void inject_bad_request(struct connection *c, struct evbuffer *in, size_t bytes)
{
    /* An evbuffer can be drained only from the front, so the good part is set aside meanwhile. */
    struct evbuffer *good = evbuffer_new();
    ASSERT(good != NULL);
    evbuffer_remove_buffer(in, good, evbuffer_get_length(in) - bytes);
    evbuffer_drain(in, bytes);
    evbuffer_add_buffer(in, good);
    evbuffer_add(in, "?\r\n", 3);
    evbuffer_free(good);
    bufferevent_disable(c->bev, EV_READ);
}

/* Sends 400 directly and suppresses evhttp's response, which would misreport a malformed body as
 * too large. */
static void reject_body(struct connection *c)
{
    static const char reply[] =
        "HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";
    /* A direct write must neither overtake an earlier response nor bypass TLS. */
    if (c->unsent_bytes == 0 && !c->set->options.encrypted) {
        int fd = bufferevent_getfd(c->bev);
        (void)send(fd, reply, sizeof reply - 1, MSG_NOSIGNAL);
        shutdown(fd, SHUT_WR);
    }
}

static void log_rejection(struct http_connections *set, const char *reason)
{
    if (log_limit_allows(&set->warnings, now_us(set))) {
        log_warn(set->log, "HTTP request rejected", log_text("reason", reason),
                 log_u64("suppressed", set->warnings.last_suppressed));
    }
}

static void mark_rejected(struct connection *c)
{
    c->must_linger = true;
    if (c->state == CONNECTION_OPEN) { /* An evicted connection stays evicted. */
        http_connection_set_state(c, CONNECTION_REJECTED);
    }
}

void http_connections_reject(struct http_connections *set, struct bufferevent *bev,
                             struct bytes first)
{
    struct connection *c = find_connection(set, bev);
    if (c != NULL) {
        mark_rejected(c);
        log_rejection(set, "client did not use TLS");
        wrong_port_reply(&(struct stream){.fd = bufferevent_getfd(bev)}, first,
                         "this is the HTTP port of a moonkeeper node and requires TLS: use "
                         "https:// instead of http://");
    }
}

/* A violation of HTTP/1 framing. Both positions are distances from the end of the input. */
struct framing_error {
    const char *reason;
    size_t line_bytes;    /* start of the offending line */
    size_t request_bytes; /* start of its request, which evhttp may already have consumed */
};

static void reject_request(struct connection *c, struct evbuffer *in, struct framing_error error)
{
    mark_rejected(c);
    send_wrong_port_hint(c, in);
    log_rejection(c->set, error.reason);
    if (error.request_bytes <= evbuffer_get_length(in)) {
        inject_bad_request(c, in, error.request_bytes);
        return;
    }
    /* evhttp has consumed the start of the request, so only the rest can be replaced. */
    bool is_in_body = c->framing.state > FRAMING_HEADER;
    if (is_in_body) {
        reject_body(c);
    }
    inject_bad_request(c, in, error.line_bytes);
}

/* Validates the last unchecked_bytes of the input, and rejects a malformed request. */
static void check_framing(struct connection *c, struct evbuffer *in, size_t unchecked_bytes)
{
    struct framing_error error = {0};
    while (unchecked_bytes > 0) {
        struct evbuffer_iovec part;
        struct evbuffer_ptr at;
        evbuffer_ptr_set(in, &at, evbuffer_get_length(in) - unchecked_bytes, EVBUFFER_PTR_SET);
        evbuffer_peek(in, -1, &at, &part, 1);
        size_t size = min_u64(part.iov_len, unchecked_bytes);
        error.reason = http_framing_feed(&c->framing, bytes_of(part.iov_base, size),
                                         &error.line_bytes, &error.request_bytes);
        unchecked_bytes -= size;
        if (error.reason != NULL) {
            /* The parser measures from the end of this part, which the unchecked bytes follow. */
            error.line_bytes += unchecked_bytes;
            error.request_bytes += unchecked_bytes;
            reject_request(c, in, error);
            return;
        }
    }
}

static void discard_input(struct connection *c, struct evbuffer *in)
{
    c->discarded_bytes += evbuffer_get_length(in);
    evbuffer_drain(in, evbuffer_get_length(in));
    if (c->discarded_bytes > c->set->options.body_bytes_max + READ_AHEAD_BYTES) {
        evict(c, "too much data before authentication");
    }
}

/* Runs whenever the input buffer changes, before evhttp sees the new bytes. */
static void on_input(struct evbuffer *in, const struct evbuffer_cb_info *info, void *ctx)
{
    struct connection *c = ctx;
    loop_limit_client_events(c->set->loop);
    if (c->state == CONNECTION_EVICTED || c->state == CONNECTION_REJECTED || info->n_added == 0) {
        return;
    }
    if (c->state == CONNECTION_REFUSED) {
        discard_input(c, in);
        return;
    }
    size_t unchecked_bytes = info->n_added;
    if (c->protocol == HTTP_PROTOCOL_UNKNOWN) {
        unchecked_bytes = evbuffer_get_length(in); /* Nothing has been validated so far. */
        select_protocol(c, in);
    }
    if (c->protocol == HTTP_PROTOCOL_2) {
        return;
    }
    if (c->protocol == HTTP_PROTOCOL_1) {
        check_framing(c, in, unchecked_bytes);
    }
    if (c->received_bytes == 0) {
        c->since_us = now_us(c->set);
    }
    c->received_bytes += info->n_added;
    if (!http_user_authenticate_early(c)) {
        c->received_bytes = 0;
        discard_input(c, in);
    }
    enforce_input_limits(c);
}

static void on_output(struct evbuffer *out, const struct evbuffer_cb_info *info, void *ctx)
{
    struct connection *c = ctx;
    struct http_connections *set = c->set;
    loop_limit_client_events(set->loop);
    if (c->state == CONNECTION_EVICTED || c->grpc != NULL) {
        return;
    }
    if (c->unsent_bytes == 0 || info->n_deleted > 0) {
        c->progress_us = now_us(set);
    }
    c->unsent_bytes = evbuffer_get_length(out);
    c->unsent_peak_bytes = c->unsent_bytes > 0 ? max_u64(c->unsent_peak_bytes, c->unsent_bytes) : 0;
    charge_and_enforce(c);
}

/* ---- connection tracking --------------------------------------------------------------------- */

static void remove_connection(struct connection *c)
{
    http_applicant_close(c);
    budget_charge_set(&c->buffers, NULL, 0);
    share_release(&c->slot);
    buffer_close(&c->authorization);
    HASH_DEL(c->set->by_bev, c);
    free(c);
}

/* Keeps the socket open after evhttp has closed it, because the client may still be sending the
 * rejected request (net/linger.h). */
static void start_lingering(struct connection *c)
{
    int duplicate = fcntl(bufferevent_getfd(c->bev), F_DUPFD_CLOEXEC, 0);
    if (duplicate < 0) {
        return;
    }
    /* evhttp closes its descriptor before it removes the events. The duplicate would keep them
     * registered with epoll, and the next user of that number would receive them. */
    bufferevent_disable(c->bev, EV_READ | EV_WRITE);
    lingering_add(c->set->lingering, duplicate);
}

static void on_closed(struct evhttp_connection *connection, void *ctx)
{
    (void)connection;
    struct connection *c = ctx;
    struct http_connections *set = c->set;
    void *call = c->call;
    loop_limit_client_events(set->loop);
    if (c->must_linger) {
        start_lingering(c);
    }
    evbuffer_remove_cb(bufferevent_get_input(c->bev), on_input, c);
    evbuffer_remove_cb(bufferevent_get_output(c->bev), on_output, c);
    grpc_socket_free(c->grpc);
    remove_connection(c);
    loop_timer_set(set->timer, 0); /* sweep() resumes accepting if there is room now. */
    if (call != NULL) {
        set->options.on_disconnect(set->options.ctx, call);
    }
}

static void attach_connection(struct connection *c)
{
    const struct http_connections_options *o = &c->set->options;
    struct evhttp_connection *connection = evhttp_private_connection(c->bev);
    evhttp_connection_set_closecb(connection, on_closed, c);
    /* TLS writes a response in parts, which Nagle's algorithm would delay by 40 ms. */
    socket_set_no_delay(bufferevent_getfd(c->bev));
    socket_set_notsent_lowat(bufferevent_getfd(c->bev), SOCKET_CLIENT_UNSENT_BYTES);
    if (o->encrypted) {
        http_applicant_start_handshake(c);
    }
    c->http = connection;
    http_user_set(c, o->authenticator != NULL ? SHARE_UNAUTHENTICATED : SHARE_EXEMPT);
    c->attached = true;
}

/* Installs close callbacks on new connections, before any input is read. This is deferred because
 * evhttp creates the connection after the bufferevent. */
static void attach_connections(evutil_socket_t fd, short what, void *ctx)
{
    (void)fd, (void)what;
    struct http_connections *set = ctx;
    for (struct connection *c = set->by_bev; c != NULL; c = c->hh.next) {
        if (!c->attached) {
            attach_connection(c);
        }
    }
    set->arrivals = 0;
    http_connections_update_accepting(set);
}

/* Keeps accepting at the limit if another connection can be evicted. */
void http_connections_update_accepting(struct http_connections *set)
{
    bool can_accept = set->arrivals < ARRIVALS_MAX &&
                      (http_connections_count(set) < set->options.connections_max ||
                       find_oldest(set, evictable_since) != NULL);
    set->options.set_accepting(set->options.ctx, can_accept);
}

static bool has_expired_certificate(const struct connection *c)
{
    return c->has_certificate && c->certificate.problem == NULL &&
           clock_wall_ms(&c->set->clock) >= c->certificate.expires_ms;
}

/* evhttp does not read while a request is pending, so it does not notice an EOF then. */
static bool has_unnoticed_eof(const struct connection *c)
{
    return c->call != NULL && !c->closing && (bufferevent_get_enabled(c->bev) & EV_READ) == 0 &&
           socket_peer_closed(bufferevent_getfd(c->bev));
}

static void check_connection(struct connection *c, uint64_t now)
{
    const struct http_connections_options *o = &c->set->options;
    uint64_t since_us = incomplete_since(c);
    if (since_us != 0 && now - since_us > (uint64_t)o->request_ms * 1000) {
        evict(c, "request timed out");
    } else if (c->state != CONNECTION_EVICTED && has_expired_certificate(c)) {
        evict(c, "the client certificate has expired"); /* The client may have a newer one. */
    } else if (http_user_has_missed_deadline(c, now)) {
        evict_silently(c); /* Idle health check connections end this way. */
    } else if (has_unnoticed_eof(c)) {
        c->closing = true;
        o->on_closing(o->ctx);
    }
}

/* Runs periodically, and whenever a connection has closed. */
static void sweep(void *ctx)
{
    struct http_connections *set = ctx;
    http_users_revalidate(set);
    uint64_t now = now_us(set);
    if (now >= set->sweep_us) {
        set->sweep_us = now + SWEEP_US;
        for (struct connection *c = set->by_bev; c != NULL; c = c->hh.next) {
            check_connection(c, now);
        }
        enforce_budget(set);
    }
    http_connections_update_accepting(set);
    if (http_connections_count(set) > 0) {
        loop_timer_set(set->timer, set->sweep_us - now);
    }
}

/* Evicts one connection if possible, preferably an applicant. */
static void make_room(struct http_connections *set)
{
    if (admission_queue_evict(set->applicants)) {
        return;
    }
    struct connection *old = find_oldest(set, evictable_since);
    if (old != NULL) {
        evict(old, "too many connections");
    }
}

void http_connections_add(struct http_connections *set, struct bufferevent *bev)
{
    if (http_connections_count(set) == 0) {
        loop_timer_set(set->timer, SWEEP_US);
    }
    struct connection *c = NEW(struct connection);
    c->set = set;
    c->bev = bev;
    c->framing.authorization = &c->authorization;
    c->since_us = now_us(set);
    evbuffer_add_cb(bufferevent_get_input(bev), on_input, c);
    evbuffer_add_cb(bufferevent_get_output(bev), on_output, c);
    if (http_connections_count(set) >= set->options.connections_max) {
        make_room(set);
    }
    HASH_ADD_PTR(set->by_bev, bev, c);
    event_active(set->attach_event, EV_TIMEOUT, 0);
    set->arrivals++;
    http_connections_update_accepting(set);
}

/* ---- requests -------------------------------------------------------------------------------- */

void http_connections_on_request(struct evhttp_request *request, void *ctx)
{
    struct http_connections *set = ctx;
    struct connection *c = find_connection(
        set, evhttp_connection_get_bufferevent(evhttp_request_get_connection(request)));
    ASSERT(c != NULL);
    const bool has_no_user = c->user == SHARE_UNAUTHENTICATED;
    if (has_no_user && c->state == CONNECTION_EVICTED) {
        evhttp_send_error(request, HTTP_SERVUNAVAIL, NULL);
    } else if (has_no_user && http_user_identify(c) == SHARE_UNAUTHENTICATED) {
        c->deferred = request;
        applicant_request_step(&c->applicant);
    } else {
        set->options.on_request(request, set->options.ctx);
    }
}

void http_connections_begin_call(struct http_connections *set, struct bufferevent *bev, void *call)
{
    struct connection *c = find_connection(set, bev);
    if (c != NULL) {
        c->call = call;
        http_connection_update_charge(c);
    }
}

bool http_connections_admit(struct http_connections *set, struct bufferevent *bev, share_id user)
{
    struct connection *c = find_connection(set, bev);
    if (c == NULL || set->options.authenticator == NULL) {
        return true;
    }
    return http_user_admit(c, user);
}

share_id http_connections_user(struct http_connections *set, struct bufferevent *bev)
{
    const struct connection *c = find_connection(set, bev);
    return c != NULL ? c->user : SHARE_UNAUTHENTICATED;
}

bool http_connections_is_closing(struct http_connections *set, struct bufferevent *bev)
{
    const struct connection *c = find_connection(set, bev);
    return c == NULL || c->closing;
}

bool http_connections_is_from_owner(struct http_connections *set, struct bufferevent *bev)
{
    struct connection *c = find_connection(set, bev);
    if (c == NULL) {
        return false;
    }
    if (!c->owner_checked) {
        c->is_owner = peer_is_owner(bufferevent_getfd(bev));
        c->owner_checked = true;
    }
    return c->is_owner;
}

const struct client_certificate *http_connections_certificate(struct http_connections *set,
                                                              struct bufferevent *bev)
{
    const struct connection *c = find_connection(set, bev);
    return c != NULL && c->has_certificate ? &c->certificate : NULL;
}

const char *http_connections_remote(struct http_connections *set, struct bufferevent *bev)
{
    struct connection *c = find_connection(set, bev);
    if (c == NULL) {
        return "";
    }
    struct socket_address a = {.size = sizeof a.storage};
    if (c->remote[0] == 0 &&
        getpeername(bufferevent_getfd(bev), (struct sockaddr *)&a.storage, &a.size) == 0) {
        socket_address_text(&a, c->remote);
    }
    return c->remote;
}

void http_connections_release(struct http_connections *set, struct bufferevent *bev)
{
    struct connection *c = find_connection(set, bev);
    if (c != NULL) {
        c->received_bytes = 0;
        http_connection_update_charge(c);
    }
}

void http_connections_end_call(struct http_connections *set, struct bufferevent *bev)
{
    struct connection *c = find_connection(set, bev);
    if (c == NULL) {
        return;
    }
    c->call = NULL;
    c->revoked = c->closing = false;
    if (c->user == SHARE_UNAUTHENTICATED) {
        share_release(&c->slot); /* Without a user, a slot is held for only one request. */
    }
    c->since_us = now_us(set);
    if (c->state != CONNECTION_EVICTED) { /* Any buffered input belongs to the next request. */
        c->received_bytes = evbuffer_get_length(bufferevent_get_input(bev));
        http_connection_update_charge(c);
    }
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

struct http_connections *http_connections_new(struct loop *loop,
                                              const struct http_connections_options *options,
                                              const struct log *log)
{
    struct http_connections *set = NEW(struct http_connections);
    set->options = *options;
    set->clock = loop_clock();
    set->log = log;
    set->loop = loop;
    set->slots.capacity = options->connections_max;
    set->timer = loop_timer_new(loop, sweep, set);
    set->lingering = lingering_new(loop);
    set->applicants = admission_queue_new(
        loop, options->admission,
        &(struct admission_callbacks){.on_step = http_applicant_on_step, .on_evict = on_evict});
    set->grpc_steps = grpc_steps_new(loop);
    set->attach_event = event_new(loop_base(loop), -1, 0, attach_connections, set);
    ASSERT(set->attach_event != NULL);
    /* The higher priority makes it run before the first read. */
    event_priority_set(set->attach_event, LOOP_PRIORITY_PEERS);
    return set;
}

void http_connections_free(struct http_connections *set)
{
    if (set == NULL) {
        return;
    }
    struct connection *c, *next;
    HASH_ITER (hh, set->by_bev, c, next) {
        remove_connection(c);
    }
    loop_timer_free(set->timer);
    event_free(set->attach_event);
    lingering_free(set->lingering);
    admission_queue_free(set->applicants);
    grpc_steps_free(set->grpc_steps);
    free(set);
}
