#include "net/http/streams.h"

#include <fcntl.h>
#include <stdlib.h>
#include <sys/queue.h>
#include <sys/socket.h>

#include <event2/buffer.h>
#include <event2/event.h>
#include <event2/http.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/hash_table.h"
#include "base/log_limit.h"
#include "base/min.h"
#include "net/address.h"
#include "net/http/grpc_socket.h"
#include "net/linger.h"
#include "net/peer_user.h"
#include "net/socket.h"
#include "net/tls/server.h"
#include "net/wrong_port.h"
#include "wire/http2_preface.h"
#include "wire/http_framing.h"

enum {
    SWEEP_US = 1000000,
    GRPC_TOKEN_TIMEOUT_US = 2 * AUTHENTICATION_TIMEOUT_US,
    READ_AHEAD_BYTES = 32 << 10, /* request headers and one TLS record */
    ARRIVALS_MAX = 32,           /* accepts per loop round; evhttp has no limit of its own */
};

struct connection {
    struct http_streams *set;
    struct bufferevent *bev; /* owned by the evhttp connection */
    UT_hash_handle hh;       /* keyed by bev; iterated in arrival order */
    bool attached;           /* close callback installed */
    void *call;              /* current request, or NULL */
    bool evicted;            /* shut down and excluded from the totals */
    bool rejected;           /* further input is ignored */
    struct http_framing framing;
    struct buffer authorization; /* filled by framing */
    bool has_certificate;
    struct client_certificate certificate;
    struct evhttp_connection *http; /* set by attach_connections() */
    share_id user;
    struct share_claim slot; /* in set->slots */
    struct budget_account *account;
    struct budget_charge buffers;
    bool revoked;                 /* the user was removed while a request was pending */
    bool closing;                 /* the client has sent EOF while a request was pending */
    bool owner_checked, is_owner; /* cached result of peer_is_owner() */
    uint64_t since_us;            /* start of the idle period or partial request */
    uint64_t progress_us;         /* time of the last write progress */
    size_t received_bytes;        /* current request */
    size_t unsent_bytes;
    /* Peak of unsent_bytes since it was zero. A response is freed only when all of it is sent. */
    size_t unsent_peak_bytes;
    char remote[ADDRESS_TEXT_MAX]; /* set on first use */
    enum http_protocol protocol;
    /* HTTP/2 only. */
    struct grpc_socket *grpc;
    uint64_t token_deadline_us; /* the connection is closed if it is unauthenticated at this time */
    struct grpc_usage usage;    /* latest report */
    uint64_t buffering_us;      /* time at which received_bytes last exceeded BUDGET_SMALL_BYTES */
};

struct http_streams {
    struct http_streams_options options;
    struct clock_port clock;
    const struct log *log;
    struct connection *streams;
    struct loop *loop;
    struct share_pool slots; /* connections per user */
    uint64_t users_version;  /* authenticator version at the last sweep */
    uint64_t sweep_us;       /* earliest time of the next sweep */
    struct loop_timer *timer;
    struct event *attach_event;
    uint32_t arrivals; /* accepts since the last attach pass */
    struct grpc_steps *grpc_steps;
    struct lingering *lingering; /* rejected connections being drained */
    struct log_limit warnings;
};

static uint64_t now_us(const struct http_streams *set)
{
    return clock_now_us(&set->clock);
}

static uint32_t stream_count(const struct http_streams *set)
{
    return HASH_COUNT(set->streams);
}

static struct connection *find(struct http_streams *set, struct bufferevent *bev)
{
    struct connection *s;
    HASH_FIND_PTR(set->streams, &bev, s);
    return s;
}

static bool has_calls(const struct connection *s)
{
    return s->call != NULL || s->usage.calls > 0;
}

static void update_charge(struct connection *s)
{
    size_t output_bytes = s->grpc != NULL ? s->unsent_bytes : s->unsent_peak_bytes;
    budget_charge_set(&s->buffers, s->account, s->evicted ? 0 : s->received_bytes + output_bytes);
}

/* ---- users ---------------------------------------------------------------------------------- */

static void set_user(struct connection *s, share_id user)
{
    const struct http_streams_options *o = &s->set->options;
    size_t body_bytes_max = user == SHARE_UNAUTHENTICATED ? o->public_bytes_max : o->body_bytes_max;
    share_release(&s->slot);
    s->user = user;
    s->account = budget_account(o->budget, user);
    update_charge(s);
    evhttp_connection_set_max_body_size(s->http, (ev_ssize_t)body_bytes_max);
}

/* Returns false and leaves the connection unauthenticated if the user has too many connections. */
static bool charge_connection(struct connection *s, share_id user)
{
    if (s->user == user && user != SHARE_UNAUTHENTICATED) {
        return true;
    }
    set_user(s, user);
    bool admitted = share_acquire(&s->set->slots, user, 1, &s->slot);
    if (!admitted) {
        set_user(s, SHARE_UNAUTHENTICATED);
    }
    return admitted;
}

static struct http_credentials credentials_of(const struct connection *s, const char *authorization)
{
    return (struct http_credentials){authorization, s->has_certificate ? &s->certificate : NULL};
}

static share_id identify(struct connection *s)
{
    const struct authenticator *a = s->set->options.authenticator;
    return a->identify_http(a->ctx, credentials_of(s, buffer_text(&s->authorization)));
}

/* Raises the body size limit if the request has valid credentials. This runs before evhttp sees
 * the end of the headers, where it would reject a large body with 413. */
static void authenticate_early(struct connection *s)
{
    if (s->user == SHARE_UNAUTHENTICATED && s->call == NULL &&
        s->received_bytes + s->framing.left > s->set->options.public_bytes_max) {
        share_id user = identify(s);
        if (user != SHARE_UNAUTHENTICATED) {
            (void)charge_connection(s, user);
        }
    }
}

/* Treats the connections of removed users as unauthenticated. */
static void revalidate_users(struct http_streams *set)
{
    const struct authenticator *a = set->options.authenticator;
    if (a == NULL || a->version(a->ctx) == set->users_version) {
        return;
    }
    set->users_version = a->version(a->ctx);
    for (struct connection *s = set->streams; s != NULL; s = s->hh.next) {
        if (s->attached && s->user != SHARE_UNAUTHENTICATED && identify(s) != s->user) {
            set_user(s, SHARE_UNAUTHENTICATED);
            s->revoked = has_calls(s);
            s->since_us = now_us(set);
            s->token_deadline_us = s->since_us + GRPC_TOKEN_TIMEOUT_US;
        }
    }
}

/* Unread input means that the node is slow, not the client. In that case the deadline is extended,
 * up to the normal request timeout. */
static bool missed_authentication_deadline(struct connection *s, uint64_t now)
{
    char byte;
    /* An HTTP/2 client can always have a call open, so no activity extends this deadline. */
    if (s->user == SHARE_UNAUTHENTICATED && s->grpc != NULL && now > s->token_deadline_us) {
        return true;
    }
    if (s->user != SHARE_UNAUTHENTICATED || (has_calls(s) && !s->revoked)) {
        return false;
    }
    if (s->call == NULL && s->unsent_bytes == 0 &&
        now - s->since_us < (uint64_t)s->set->options.request_ms * 1000 &&
        recv(bufferevent_getfd(s->bev), &byte, 1, MSG_PEEK | MSG_DONTWAIT) > 0) {
        s->progress_us = now;
    }
    uint64_t active_us = s->progress_us > s->since_us ? s->progress_us : s->since_us;
    return now - active_us > AUTHENTICATION_TIMEOUT_US;
}

bool http_streams_admit(struct http_streams *set, struct bufferevent *bev, share_id user)
{
    struct connection *s = find(set, bev);
    if (s == NULL || set->options.authenticator == NULL) {
        return true;
    }
    return charge_connection(s, user);
}

share_id http_streams_user(struct http_streams *set, struct bufferevent *bev)
{
    const struct connection *s = find(set, bev);
    return s != NULL ? s->user : SHARE_UNAUTHENTICATED;
}

bool http_streams_is_closing(struct http_streams *set, struct bufferevent *bev)
{
    const struct connection *s = find(set, bev);
    return s == NULL || s->closing;
}

/* ---- eviction -------------------------------------------------------------------------------- */

static void shut_down(struct connection *s)
{
    s->received_bytes = s->unsent_bytes = 0;
    s->evicted = true;
    update_charge(s);
    shutdown(bufferevent_getfd(s->bev), SHUT_RDWR);
}

static void evict(struct connection *s, const char *reason)
{
    struct http_streams *set = s->set;
    if (log_limit_allows(&set->warnings, now_us(set))) {
        log_warn(set->log, "closed an HTTP connection", log_text("reason", reason),
                 log_text("client", http_streams_remote(set, s->bev)),
                 log_u64("connections", stream_count(set)),
                 log_u64("suppressed", set->warnings.last_suppressed));
    }
    shut_down(s);
}

/* Returns the connection with the earliest since(), ignoring those for which it is 0.
 * Administrators are chosen last. */
static struct connection *find_oldest(struct http_streams *set,
                                      uint64_t (*since)(const struct connection *s))
{
    struct connection *found[2] = {NULL, NULL};
    for (struct connection *s = set->streams; s != NULL; s = s->hh.next) {
        struct connection **best = &found[s->user == SHARE_EXEMPT];
        uint64_t at = s->evicted || !s->attached ? 0 : since(s);
        if (at != 0 && (*best == NULL || at < since(*best))) {
            *best = s;
        }
    }
    return found[0] != NULL ? found[0] : found[1];
}

static uint64_t unauthenticated_since(const struct connection *s)
{
    return has_calls(s) || s->user != SHARE_UNAUTHENTICATED ? 0 : s->since_us;
}

static uint64_t unserved_since(const struct connection *s)
{
    return has_calls(s) ? 0 : s->since_us;
}

/* A gRPC stream may wait indefinitely for its first message. */
static uint64_t incomplete_since(const struct connection *s)
{
    return s->call != NULL || s->grpc != NULL || s->received_bytes == 0 ? 0 : s->since_us;
}

/* Selects connections that have buffered a large incomplete request, or that have sent more input
 * while a request is pending. */
static uint64_t buffering_since(const struct connection *s)
{
    size_t bytes =
        s->call == NULL ? s->received_bytes : evbuffer_get_length(bufferevent_get_input(s->bev));
    uint64_t since_us = s->grpc != NULL ? s->buffering_us : s->since_us;
    return bytes > BUDGET_SMALL_BYTES ? since_us : 0;
}

/* Selects connections that must be closed to free memory. */
static uint64_t over_budget_since(const struct connection *s)
{
    if (s->buffers.bytes <= BUDGET_SMALL_BYTES || !budget_is_spent(s->account)) {
        return 0;
    }
    bool has_output = s->buffers.bytes - s->received_bytes > BUDGET_SMALL_BYTES;
    uint64_t since_us = has_output ? s->progress_us : buffering_since(s);
    bool must_close =
        since_us != 0 && budget_requires_eviction(s->account, now_us(s->set) - since_us);
    return must_close ? since_us : 0;
}

static void enforce_budget(struct http_streams *set)
{
    struct connection *s;
    while ((s = find_oldest(set, over_budget_since)) != NULL) {
        budget_report_eviction(set->options.budget, s->user, http_streams_remote(set, s->bev));
        shut_down(s);
    }
}

/* May evict any connection, including this one. */
static void charge_and_enforce(struct connection *s)
{
    size_t before = s->buffers.bytes;
    update_charge(s);
    if (s->buffers.bytes > before && s->buffers.bytes > BUDGET_SMALL_BYTES &&
        budget_is_exceeded(s->account)) {
        enforce_budget(s->set);
    }
}

static void enforce_input_limits(struct connection *s)
{
    if (s->user == SHARE_UNAUTHENTICATED &&
        s->received_bytes > s->set->options.public_bytes_max + READ_AHEAD_BYTES) {
        evict(s, "too much data before authentication");
    }
    charge_and_enforce(s);
}

/* ---- HTTP/2 ---------------------------------------------------------------------------------- */

/* Authenticates the connection, and returns the message size limit for the new stream. */
static struct grpc_message_limit on_grpc_headers(void *ctx, const struct grpc_stream *stream)
{
    struct connection *s = ctx;
    const struct http_streams_options *o = &s->set->options;
    const char *token = grpc_stream_header(stream, "authorization");
    bool has_credentials = token != NULL || s->has_certificate;
    if (s->user == SHARE_UNAUTHENTICATED && has_credentials) {
        buffer_clear(&s->authorization);
        buffer_add_bytes(&s->authorization, bytes_of_string(token != NULL ? token : ""));
        share_id user = identify(s);
        if (user != SHARE_UNAUTHENTICATED && charge_connection(s, user)) {
            s->revoked = false;
        }
    }
    const struct authenticator *a = o->authenticator;
    bool is_public = a != NULL && (!has_credentials || s->user == SHARE_UNAUTHENTICATED);
    return (struct grpc_message_limit){
        .bytes_max = is_public ? o->public_bytes_max : o->body_bytes_max,
        .is_provisional = is_public && !a->can_verify_http(a->ctx, credentials_of(s, token)),
    };
}

static void on_grpc_call(void *ctx, struct grpc_stream *stream, struct bytes message)
{
    const struct connection *s = ctx;
    s->set->options.on_grpc_call(s->set->options.ctx, s->bev, stream, message);
}

static void on_grpc_output(void *ctx)
{
    const struct connection *s = ctx;
    grpc_socket_schedule(s->grpc);
}

/* Only calls and response data count as activity, so pings cannot postpone an eviction. */
static bool on_grpc_usage(void *ctx, const struct grpc_usage *usage)
{
    struct connection *s = ctx;
    uint64_t now = now_us(s->set);
    if (s->evicted) {
        return false;
    }
    if (usage->ended_calls != s->usage.ended_calls) {
        s->since_us = now;
    }
    if (usage->sent_bytes != s->usage.sent_bytes ||
        (s->unsent_bytes == 0 && s->user != SHARE_UNAUTHENTICATED)) {
        s->progress_us = now;
    }
    if (s->received_bytes <= BUDGET_SMALL_BYTES) {
        s->buffering_us = now;
    }
    s->usage = *usage;
    s->received_bytes = usage->received_bytes;
    s->unsent_bytes = usage->unsent_bytes;
    enforce_input_limits(s);
    return !s->evicted;
}

static void on_grpc_end(void *ctx, const char *reason)
{
    struct connection *s = ctx;
    if (reason != NULL) {
        evict(s, reason);
    }
    evhttp_connection_free(s->http); /* This calls on_closed(). */
}

/* Takes over the I/O of an HTTP/2 connection before evhttp has consumed any input. */
static void detect_protocol(struct connection *s, struct evbuffer *in)
{
    uint8_t first[HTTP2_PREFACE_BYTES_MAX];
    size_t size = (size_t)evbuffer_copyout(in, first, sizeof first);
    const struct http2_preface preface = http2_preface_detect(bytes_of(first, size));
    s->protocol = preface.protocol;
    if (s->protocol != HTTP_PROTOCOL_2) {
        return;
    }
    evbuffer_drain(in, preface.offset);
    s->progress_us = s->since_us;
    s->token_deadline_us = now_us(s->set) + GRPC_TOKEN_TIMEOUT_US;
    s->grpc = grpc_socket_new(&(struct grpc_socket_options){
        .steps = s->set->grpc_steps,
        .bev = s->bev,
        .user = &s->user,
        .encrypted = s->set->options.encrypted,
        .session = {.header_bytes_max = s->set->options.header_bytes_max,
                    .run = preface.run,
                    .ctx = s,
                    .on_headers = on_grpc_headers,
                    .on_call = on_grpc_call,
                    .on_output = on_grpc_output},
        .on_usage = on_grpc_usage,
        .on_end = on_grpc_end,
    });
}

/* ---- forwarding ------------------------------------------------------------------------------ */

/* Sends a wrong-port hint if the first bytes are not HTTP. */
static void send_wrong_port_hint(const struct connection *s, struct evbuffer *in)
{
    uint8_t first[4];
    ev_ssize_t size = evbuffer_copyout(in, first, sizeof first);
    if (size > 0 && (first[0] < 'A' || first[0] > 'Z') && !s->set->options.encrypted) {
        wrong_port_reply(
            &(struct stream){.fd = bufferevent_getfd(s->bev)}, bytes_of(first, (size_t)size),
            "this is the HTTP port of a moonkeeper node; RPC clients must use the client port");
    }
}

/* Replaces the trailing bytes with an invalid line, so that evhttp serves earlier requests,
 * responds with 400 and closes. */
static void inject_bad_request(struct connection *s, struct evbuffer *in, size_t bytes)
{
    struct evbuffer *good = evbuffer_new();
    ASSERT(good != NULL);
    evbuffer_remove_buffer(in, good, evbuffer_get_length(in) - bytes);
    evbuffer_drain(in, bytes);
    evbuffer_add_buffer(in, good);
    evbuffer_add(in, "?\r\n", 3);
    evbuffer_free(good);
    bufferevent_disable(s->bev, EV_READ);
}

/* Sends 400 directly and suppresses evhttp's response, which would misreport a malformed body as
 * too large. */
static void reject_body(struct connection *s)
{
    static const char reply[] =
        "HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";
    if (s->unsent_bytes == 0 && !s->set->options.encrypted) {
        int fd = bufferevent_getfd(s->bev);
        (void)send(fd, reply, sizeof reply - 1, MSG_NOSIGNAL);
        shutdown(fd, SHUT_WR);
    }
}

static void log_rejection(struct http_streams *set, const char *reason)
{
    if (log_limit_allows(&set->warnings, now_us(set))) {
        log_warn(set->log, "HTTP request rejected", log_text("reason", reason),
                 log_u64("suppressed", set->warnings.last_suppressed));
    }
}

void http_streams_reject(struct http_streams *set, struct bufferevent *stream, struct bytes first)
{
    struct connection *s = find(set, stream);
    if (s != NULL) {
        s->rejected = true;
        log_rejection(set, "client did not use TLS");
        wrong_port_reply(&(struct stream){.fd = bufferevent_getfd(stream)}, first,
                         "this is the HTTP port of a moonkeeper node and requires TLS: use "
                         "https:// instead of http://");
    }
}

/* Validates the last new_bytes of the input. */
static void check_framing(struct connection *s, struct evbuffer *in, size_t new_bytes)
{
    struct evbuffer_iovec part;
    struct evbuffer_ptr at;
    const char *reason = NULL;
    size_t line_bytes = 0, request_bytes = 0;
    while (new_bytes > 0 && reason == NULL) {
        evbuffer_ptr_set(in, &at, evbuffer_get_length(in) - new_bytes, EVBUFFER_PTR_SET);
        evbuffer_peek(in, -1, &at, &part, 1);
        size_t size = part.iov_len < new_bytes ? part.iov_len : new_bytes;
        reason = http_framing_feed(&s->framing, bytes_of(part.iov_base, size), &line_bytes,
                                   &request_bytes);
        new_bytes -= size;
    }
    if (reason == NULL) {
        return;
    }
    s->rejected = true;
    send_wrong_port_hint(s, in);
    log_rejection(s->set, reason);
    bool is_whole = request_bytes + new_bytes <= evbuffer_get_length(in);
    if (!is_whole && s->framing.state > FRAMING_HEADER) {
        reject_body(s);
    }
    inject_bad_request(s, in, (is_whole ? request_bytes : line_bytes) + new_bytes);
}

static void on_input(struct evbuffer *in, const struct evbuffer_cb_info *info, void *ctx)
{
    struct connection *s = ctx;
    loop_limit_client_events(s->set->loop);
    if (s->evicted || s->rejected || info->n_added == 0) {
        return;
    }
    size_t unchecked_bytes = info->n_added;
    if (s->protocol == HTTP_PROTOCOL_UNKNOWN) {
        unchecked_bytes = evbuffer_get_length(in);
        s->has_certificate =
            s->has_certificate ||
            (s->set->options.encrypted && tls_server_verify_client(s->bev, &s->certificate));
        detect_protocol(s, in);
    }
    if (s->protocol == HTTP_PROTOCOL_2) {
        return;
    }
    if (s->protocol == HTTP_PROTOCOL_1) {
        check_framing(s, in, unchecked_bytes);
    }
    if (s->received_bytes == 0) {
        s->since_us = now_us(s->set);
    }
    s->received_bytes += info->n_added;
    authenticate_early(s);
    enforce_input_limits(s);
}

static void on_output(struct evbuffer *out, const struct evbuffer_cb_info *info, void *ctx)
{
    struct connection *s = ctx;
    struct http_streams *set = s->set;
    loop_limit_client_events(set->loop);
    if (s->evicted || s->grpc != NULL) {
        return;
    }
    if (s->unsent_bytes == 0 || info->n_deleted > 0) {
        s->progress_us = now_us(set);
    }
    s->unsent_bytes = evbuffer_get_length(out);
    s->unsent_peak_bytes = s->unsent_bytes > 0 ? max_u64(s->unsent_peak_bytes, s->unsent_bytes) : 0;
    charge_and_enforce(s);
}

/* ---- connection tracking --------------------------------------------------------------------- */

static void remove_connection(struct connection *s)
{
    budget_charge_set(&s->buffers, NULL, 0);
    share_release(&s->slot);
    buffer_close(&s->authorization);
    HASH_DEL(s->set->streams, s);
    free(s);
}

static void on_closed(struct evhttp_connection *connection, void *ctx)
{
    (void)connection;
    struct connection *s = ctx;
    struct http_streams *set = s->set;
    void *call = s->call;
    loop_limit_client_events(set->loop);
    int rest = s->rejected ? fcntl(bufferevent_getfd(s->bev), F_DUPFD_CLOEXEC, 0) : -1;
    if (rest >= 0) { /* The client may still be sending the rejected request. */
        lingering_add(set->lingering, rest);
    }
    evbuffer_remove_cb(bufferevent_get_input(s->bev), on_input, s);
    evbuffer_remove_cb(bufferevent_get_output(s->bev), on_output, s);
    grpc_socket_free(s->grpc);
    remove_connection(s);
    loop_timer_set(set->timer, 0);
    if (call != NULL) {
        set->options.on_disconnect(set->options.ctx, call);
    }
}

/* Installs close callbacks on new connections, before any input is read. This is deferred because
 * evhttp creates the connection after the bufferevent, and exposes it only as the callback
 * argument. */
static void attach_connections(evutil_socket_t fd, short what, void *ctx)
{
    (void)fd, (void)what;
    struct http_streams *set = ctx;
    for (struct connection *s = set->streams; s != NULL; s = s->hh.next) {
        void *connection = NULL;
        if (!s->attached) {
            bufferevent_getcb(s->bev, NULL, NULL, NULL, &connection);
            ASSERT(connection != NULL);
            evhttp_connection_set_closecb(connection, on_closed, s);
            /* TLS writes a response in parts, which Nagle's algorithm would delay by 40 ms. */
            socket_set_no_delay(bufferevent_getfd(s->bev));
            socket_set_notsent_lowat(bufferevent_getfd(s->bev), SOCKET_CLIENT_UNSENT_BYTES);
            if (set->options.encrypted) {
                tls_server_throttle_handshake(s->bev, set->loop);
            }
            s->http = connection;
            set_user(s, set->options.authenticator != NULL ? SHARE_UNAUTHENTICATED : SHARE_EXEMPT);
            s->attached = true;
        }
    }
    set->arrivals = 0;
    http_streams_update_accepting(set);
}

/* Keeps accepting at the limit if another connection can be evicted. */
void http_streams_update_accepting(struct http_streams *set)
{
    bool can_accept =
        set->arrivals < ARRIVALS_MAX && (stream_count(set) < set->options.connections_max ||
                                         find_oldest(set, unserved_since) != NULL);
    set->options.accept(set->options.ctx, can_accept);
}

static void check_connection(struct connection *s, uint64_t now)
{
    const struct http_streams_options *o = &s->set->options;
    uint64_t since_us = incomplete_since(s);
    if (since_us != 0 && now - since_us > (uint64_t)o->request_ms * 1000) {
        evict(s, "request timed out");
    } else if (s->has_certificate && s->certificate.problem == NULL && !s->evicted &&
               clock_wall_ms(&s->set->clock) >= s->certificate.expires_ms) {
        evict(s, "the client certificate has expired"); /* The client may have a newer one. */
    } else if (missed_authentication_deadline(s, now)) {
        shut_down(s); /* not logged: idle health check connections end this way */
    } else if (s->call != NULL && !s->closing && (bufferevent_get_enabled(s->bev) & EV_READ) == 0 &&
               socket_peer_closed(bufferevent_getfd(s->bev))) {
        s->closing = true; /* evhttp does not read while a request is pending */
        o->closing(o->ctx);
    }
}

/* Runs periodically, and whenever a connection has closed. */
static void sweep(void *ctx)
{
    struct http_streams *set = ctx;
    revalidate_users(set);
    uint64_t now = now_us(set);
    if (now >= set->sweep_us) {
        set->sweep_us = now + SWEEP_US;
        for (struct connection *s = set->streams; s != NULL; s = s->hh.next) {
            check_connection(s, now);
        }
        enforce_budget(set);
    }
    http_streams_update_accepting(set);
    if (stream_count(set) > 0) {
        loop_timer_set(set->timer, set->sweep_us - now);
    }
}

void http_streams_add(struct http_streams *set, struct bufferevent *bev)
{
    if (stream_count(set) == 0) {
        loop_timer_set(set->timer, SWEEP_US);
    }
    struct connection *s = NEW(struct connection);
    s->set = set;
    s->bev = bev;
    s->framing.authorization = &s->authorization;
    s->since_us = now_us(set);
    evbuffer_add_cb(bufferevent_get_input(bev), on_input, s);
    evbuffer_add_cb(bufferevent_get_output(bev), on_output, s);
    if (stream_count(set) >= set->options.connections_max) {
        struct connection *old = find_oldest(set, unauthenticated_since);
        old = old != NULL ? old : find_oldest(set, unserved_since);
        if (old != NULL) {
            evict(old, "too many connections");
        }
    }
    HASH_ADD_PTR(set->streams, bev, s);
    event_active(set->attach_event, EV_TIMEOUT, 0);
    set->arrivals++;
    http_streams_update_accepting(set);
}

void http_streams_begin_call(struct http_streams *set, struct bufferevent *bev, void *call)
{
    struct connection *s = find(set, bev);
    if (s != NULL) {
        s->call = call;
    }
}

bool http_streams_is_from_owner(struct http_streams *set, struct bufferevent *bev)
{
    struct connection *s = find(set, bev);
    if (s != NULL && !s->owner_checked) {
        s->is_owner = peer_is_owner(bufferevent_getfd(bev));
        s->owner_checked = true;
    }
    return s != NULL && s->is_owner;
}

const struct client_certificate *http_streams_certificate(struct http_streams *set,
                                                          struct bufferevent *bev)
{
    const struct connection *s = find(set, bev);
    return s != NULL && s->has_certificate ? &s->certificate : NULL;
}

const char *http_streams_remote(struct http_streams *set, struct bufferevent *bev)
{
    struct connection *s = find(set, bev);
    struct socket_address a = {.size = sizeof a.storage};
    if (s != NULL && s->remote[0] == 0 &&
        getpeername(bufferevent_getfd(bev), (struct sockaddr *)&a.storage, &a.size) == 0) {
        socket_address_text(&a, s->remote);
    }
    return s != NULL ? s->remote : "";
}

void http_streams_release(struct http_streams *set, struct bufferevent *bev)
{
    struct connection *s = find(set, bev);
    if (s != NULL) {
        s->received_bytes = 0;
        update_charge(s);
    }
}

void http_streams_end_call(struct http_streams *set, struct bufferevent *bev)
{
    struct connection *s = find(set, bev);
    if (s == NULL) {
        return;
    }
    s->call = NULL;
    s->revoked = s->closing = false;
    if (s->user == SHARE_UNAUTHENTICATED) {
        share_release(&s->slot);
    }
    s->since_us = now_us(set);
    if (!s->evicted) { /* Any buffered input belongs to the next request. */
        s->received_bytes = evbuffer_get_length(bufferevent_get_input(bev));
        update_charge(s);
    }
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

struct http_streams *http_streams_new(struct loop *loop, const struct http_streams_options *options,
                                      const struct log *log)
{
    struct http_streams *set = NEW(struct http_streams);
    set->options = *options;
    set->clock = loop_clock();
    set->log = log;
    set->loop = loop;
    set->slots.capacity = options->connections_max;
    set->timer = loop_timer_new(loop, sweep, set);
    set->lingering = lingering_new(loop);
    set->grpc_steps = grpc_steps_new(loop);
    set->attach_event = event_new(loop_base(loop), -1, 0, attach_connections, set);
    ASSERT(set->attach_event != NULL);
    event_priority_set(set->attach_event, 0);
    return set;
}

void http_streams_free(struct http_streams *set)
{
    if (set == NULL) {
        return;
    }
    struct connection *s, *next;
    HASH_ITER (hh, set->streams, s, next) {
        remove_connection(s);
    }
    loop_timer_free(set->timer);
    event_free(set->attach_event);
    lingering_free(set->lingering);
    grpc_steps_free(set->grpc_steps);
    free(set);
}
