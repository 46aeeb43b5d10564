/* Asynchronous HTTP/1.1 client: runs libcurl's multi interface on an event loop.
 *
 * Only requests that are safe to repeat reuse connections; see pool.h. Redirects are returned to
 * the caller. HTTPS certificates are verified against the host name and the system trust store,
 * which SSL_CERT_FILE, SSL_CERT_DIR and a request's CA file override. */
#ifndef MK_NET_HTTP_CLIENT_H
#define MK_NET_HTTP_CLIENT_H

#include "net/address.h"
#include "net/http/proxy.h"
#include "os/loop.h"
#include "port/http.h"

struct blocked_calls;
struct http_client;
struct http_exchange;

struct http_client_options {
    struct loop *loop;
    const char *agent; /* Default User-Agent header. Copied. */
    /* Address that replaces the host and port of every URL in tests, or NULL. Copied. */
    const struct address *connect_to;
    struct http_proxy_settings proxies;  /* Borrowed for the lifetime of the client. */
    struct blocked_calls *blocked_calls; /* Likewise. May be NULL. */
};

struct http_client *http_client_new(const struct http_client_options *options);
/* Cancels all requests without calling their callbacks. Accepts NULL. */
void http_client_free(struct http_client *c);

/* Completion callback. Called once from the loop, never from inside http_client_send(). On success,
 * response is encoded as in wire/http_reply.h; on failure, message describes the error. Both are
 * borrowed. Errors: same as in port/http.h. */
typedef void http_client_done(void *ctx, enum err err, const char *message, struct bytes response);

/* Starts a request. spec is borrowed for the call. The exchange is valid until done is called. */
struct http_exchange *http_client_send(struct http_client *c, const struct http_spec *spec,
                                       http_client_done *done, void *ctx);
/* Starts new requests without waiting for the next round of the loop. Can run completion callbacks,
 * and must not be called from one. */
void http_client_flush(struct http_client *c);
/* Ends a request without calling its callback, and invalidates the exchange. If a lookup is
 * running, the client keeps the exchange internally until that has finished. */
void http_client_cancel(struct http_exchange *exchange);

#endif
