/* Admits the users of HTTP connections. A connection takes one of its user's slots, and its buffers
 * count against that user's budget. A connection without a user has a small body size limit, and
 * must authenticate by a deadline. */
#include <sys/socket.h>

#include <event2/buffer.h>
#include <event2/event.h>

#include "base/min.h"
#include "net/http/connections_internal.h"

void http_user_set(struct connection *c, share_id user)
{
    const struct http_connections_options *o = &c->set->options;
    size_t body_bytes_max = user == SHARE_UNAUTHENTICATED ? o->public_bytes_max : o->body_bytes_max;
    share_release(&c->slot);
    c->user = user;
    c->account = budget_account(o->budget, user);
    http_applicant_update(c);
    http_connection_update_charge(c);
    evhttp_connection_set_max_body_size(c->http, (ev_ssize_t)body_bytes_max);
}

bool http_user_admit(struct connection *c, share_id user)
{
    /* A user keeps its slot between requests, whereas an unauthenticated client needs a new one. */
    if (c->user == user && user != SHARE_UNAUTHENTICATED) {
        return true;
    }
    http_user_set(c, user);
    bool admitted = share_acquire(&c->set->slots, user, 1, &c->slot);
    if (!admitted) {
        http_user_set(c, SHARE_UNAUTHENTICATED);
    }
    return admitted;
}

static struct http_credentials credentials_of(const struct connection *c, const char *authorization)
{
    return (struct http_credentials){authorization, c->has_certificate ? &c->certificate : NULL};
}

share_id http_user_identify(struct connection *c)
{
    const struct authenticator *a = c->set->options.authenticator;
    return a->identify_http(a->ctx, credentials_of(c, buffer_text(&c->authorization)));
}

static void audit_credentials(struct connection *c, const char *authorization)
{
    const struct authenticator *a = c->set->options.authenticator;
    if (a != NULL) {
        a->audit_http(a->ctx, credentials_of(c, authorization),
                      http_connections_remote(c->set, c->bev));
    }
}

/* Responds with 503 in place of evhttp, which sees no further input. The connection stays open
 * until the client closes it or misses the authentication deadline, because a reset could destroy
 * the response while the client is still sending. */
static void refuse_for_now(struct connection *c, const char *message)
{
    struct buffer body = {0};
    buffer_add_format(&body, "{\"error\":{\"code\":\"busy\",\"message\":\"%s\"}}\n", message);
    bufferevent_data_cb on_read;
    bufferevent_event_cb on_event;
    void *ctx;
    http_connection_set_state(c, CONNECTION_REFUSED);
    /* evhttp would mistake the end of this write for the end of a response that it has sent. */
    bufferevent_getcb(c->bev, &on_read, NULL, &on_event, &ctx);
    bufferevent_setcb(c->bev, on_read, NULL, on_event, ctx);
    evbuffer_add_printf(bufferevent_get_output(c->bev),
                        "HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\n"
                        "Content-Type: application/json\r\nContent-Length: %zu\r\n\r\n%s",
                        body.size, buffer_text(&body));
    bufferevent_enable(c->bev, EV_WRITE);
    buffer_close(&body);
}

/* Returns true if an unauthenticated connection is receiving a request that exceeds the public
 * limit, counting the part of the body that has been announced but has not arrived. */
static bool is_receiving_oversized_request(const struct connection *c)
{
    bool is_receiving = c->call == NULL && c->deferred == NULL && c->state != CONNECTION_EVICTED;
    return c->user == SHARE_UNAUTHENTICATED && is_receiving &&
           c->received_bytes + c->framing.left > c->set->options.public_bytes_max;
}

/* evhttp would reject a large body with 413. Clients do not retry after that status, so it is
 * reserved for requests that a retry would not help. */
bool http_user_authenticate_early(struct connection *c)
{
    const struct authenticator *a = c->set->options.authenticator;
    if (!is_receiving_oversized_request(c)) {
        return true;
    }
    share_id user = http_user_identify(c);
    if (user != SHARE_UNAUTHENTICATED && http_user_admit(c, user)) {
        return true;
    }
    if (c->state != CONNECTION_OPEN || c->framing.state == FRAMING_HEADER) {
        return true; /* The credentials may be incomplete. */
    }
    if (user != SHARE_UNAUTHENTICATED) {
        refuse_for_now(c, SHARE_EXCEEDED("HTTP connections (limits.http_clients)"));
        return false;
    }
    if (!a->can_verify_http(a->ctx, credentials_of(c, buffer_text(&c->authorization)))) {
        refuse_for_now(c, "cannot verify the token yet; try again or use another node");
        return false;
    }
    if (!c->is_audited) {
        c->is_audited = true;
        audit_credentials(c, buffer_text(&c->authorization));
    }
    return true;
}

void http_users_revalidate(struct http_connections *set)
{
    const struct authenticator *a = set->options.authenticator;
    if (a == NULL || a->version(a->ctx) == set->users_version) {
        return;
    }
    set->users_version = a->version(a->ctx);
    for (struct connection *c = set->by_bev; c != NULL; c = c->hh.next) {
        if (c->attached && c->user != SHARE_UNAUTHENTICATED && http_user_identify(c) != c->user) {
            http_user_set(c, SHARE_UNAUTHENTICATED);
            c->revoked = http_connection_has_calls(c);
            c->since_us = clock_now_us(&set->clock);
            c->token_deadline_us = c->since_us + GRPC_TOKEN_TIMEOUT_US;
        }
    }
}

/* Returns true if the client has sent input that the node is slow to read. That excuses a delay,
 * but only up to the normal request timeout. */
static bool is_waiting_for_node(const struct connection *c, uint64_t now)
{
    char byte;
    return c->call == NULL && c->unsent_bytes == 0 &&
           now - c->since_us < (uint64_t)c->set->options.request_ms * 1000 &&
           recv(bufferevent_getfd(c->bev), &byte, 1, MSG_PEEK | MSG_DONTWAIT) > 0;
}

bool http_user_has_missed_deadline(struct connection *c, uint64_t now)
{
    if (c->user != SHARE_UNAUTHENTICATED) {
        return false;
    }
    /* An HTTP/2 client can always have a call open, so no activity extends this deadline. */
    if (c->grpc != NULL && now > c->token_deadline_us) {
        return true;
    }
    /* A public request may take its time, but not a request whose user has been removed. */
    bool has_public_call = http_connection_has_calls(c) && !c->revoked;
    if (has_public_call || c->deferred != NULL) {
        return false;
    }
    if (is_waiting_for_node(c, now)) {
        c->progress_us = now;
    }
    uint64_t active_us = max_u64(c->progress_us, c->since_us);
    return now - active_us > AUTHENTICATION_TIMEOUT_US;
}

struct grpc_message_limit http_user_on_grpc_headers(void *ctx, const struct grpc_stream *stream)
{
    struct connection *c = ctx;
    const struct http_connections_options *o = &c->set->options;
    const char *token = grpc_stream_header(stream, "authorization");
    bool has_credentials = token != NULL || c->has_certificate;
    bool lacks_slot = false;
    audit_credentials(c, token);
    if (c->user == SHARE_UNAUTHENTICATED && has_credentials) {
        buffer_clear(&c->authorization);
        buffer_add_bytes(&c->authorization, bytes_of_string(token != NULL ? token : ""));
        share_id user = http_user_identify(c);
        if (user != SHARE_UNAUTHENTICATED) {
            lacks_slot = !http_user_admit(c, user);
            if (!lacks_slot) {
                c->revoked = false;
            }
        }
    }
    const struct authenticator *a = o->authenticator;
    /* A stream without credentials gets the public limit even on an authenticated connection. */
    bool is_public = a != NULL && (!has_credentials || c->user == SHARE_UNAUTHENTICATED);
    return (struct grpc_message_limit){
        .bytes_max = is_public ? o->public_bytes_max : o->body_bytes_max,
        .is_provisional =
            lacks_slot || (is_public && !a->can_verify_http(a->ctx, credentials_of(c, token))),
    };
}
