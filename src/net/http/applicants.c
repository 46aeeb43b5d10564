/* Runs the work of unauthenticated HTTP connections in the steps of net/admission.h.
 *
 * A step advances the TLS handshake or a gRPC session, or handles one HTTP/1 request. After
 * the handshake, libevent reads between the steps, but only one request or one buffer ahead. */
#include <event2/event.h>

#include "base/assert.h"
#include "net/http/connections_internal.h"
#include "net/tls/server.h"

void http_applicant_update(struct connection *c)
{
    bool is_applicant =
        c->state != CONNECTION_EVICTED && (c->in_handshake || c->user == SHARE_UNAUTHENTICATED);
    if (is_applicant && !applicant_has_entered(&c->applicant)) {
        /* If the client has already reset the connection, the address remains empty. */
        struct socket_address from = {.size = sizeof from.storage};
        (void)getpeername(bufferevent_getfd(c->bev), (struct sockaddr *)&from.storage, &from.size);
        applicant_enter(&c->applicant, c->set->applicants, &from, c);
    } else if (!is_applicant && applicant_has_entered(&c->applicant)) {
        applicant_leave(&c->applicant);
        if (c->grpc != NULL) {
            grpc_socket_schedule(c->grpc); /* replaces the step that may have been canceled */
        }
    }
}

static void on_wakeup(evutil_socket_t fd, short what, void *ctx)
{
    (void)fd, (void)what;
    struct connection *c = ctx;
    if (c->state == CONNECTION_EVICTED) {
        evhttp_connection_free(c->http);
    } else {
        applicant_request_step(&c->applicant);
    }
}

/* Arranges one call of on_wakeup() for when the socket is ready, replacing any earlier request. */
static void set_wakeup(struct connection *c, short what)
{
    if (c->wakeup != NULL) {
        event_free(c->wakeup);
    }
    c->wakeup = event_new(loop_base(c->set->loop), bufferevent_getfd(c->bev), what, on_wakeup, c);
    ASSERT(c->wakeup != NULL);
    event_add(c->wakeup, NULL);
}

void http_applicant_start_handshake(struct connection *c)
{
    c->in_handshake = true;
    bufferevent_disable(c->bev, EV_READ | EV_WRITE);
    set_wakeup(c, EV_READ);
}

void http_applicant_abort(struct connection *c)
{
    if (applicant_has_entered(&c->applicant) && c->call == NULL) {
        /* The shutdown of the socket is not enough: evhttp would miss it while it is not reading,
         * and would otherwise process the remaining input first. on_wakeup() frees the connection
         * instead, at a high priority so that the memory is released before more steps run. */
        set_wakeup(c, EV_READ);
        event_priority_set(c->wakeup, LOOP_PRIORITY_PEERS);
        event_active(c->wakeup, EV_READ, 0);
    }
    applicant_leave(&c->applicant);
}

static void continue_handshake(struct connection *c)
{
    short awaited;
    enum err e = tls_server_handshake(c->bev, &awaited);
    if (e == ERR_BUSY) {
        set_wakeup(c, awaited);
    } else if (e != ERR_OK) {
        evhttp_connection_free(c->http);
    } else {
        c->in_handshake = false;
        c->has_certificate = tls_server_verify_client(c->bev, &c->certificate);
        http_applicant_update(c);
        bufferevent_enable(c->bev, EV_READ);
    }
}

void http_applicant_on_step(void *connection)
{
    struct connection *c = connection;
    if (c->in_handshake) {
        continue_handshake(c);
    } else if (c->grpc != NULL) {
        grpc_socket_step(c->grpc);
    } else {
        struct evhttp_request *request = c->deferred;
        c->deferred = NULL;
        c->set->options.on_request(request, c->set->options.ctx);
    }
}

void http_applicant_close(struct connection *c)
{
    applicant_leave(&c->applicant);
    if (c->wakeup != NULL) {
        event_free(c->wakeup);
    }
    /* When a connection fails, evhttp detaches an unanswered request instead of freeing it. */
    if (c->deferred != NULL && evhttp_request_get_connection(c->deferred) == NULL) {
        evhttp_request_free(c->deferred);
    }
}
