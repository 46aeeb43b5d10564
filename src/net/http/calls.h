/* Implements port/http.h on a lazily started thread, so that TLS handshakes and large responses
 * block neither the consensus loop nor scripts. */
#ifndef MK_NET_HTTP_CALLS_H
#define MK_NET_HTTP_CALLS_H

#include "base/bytes.h"
#include "net/address.h"
#include "net/http/proxy.h"
#include "port/http.h"

struct blocked_calls;
struct http_calls;

struct http_calls_options {
    const char *agent;                   /* copied */
    const struct address *override;      /* destination override for tests, or NULL; copied */
    struct http_proxy_settings proxies;  /* borrowed */
    struct blocked_calls *blocked_calls; /* borrowed; may be NULL */
    /* Completes a port call, on the HTTP thread or the calling thread. Takes ownership of the
     * result. */
    void (*reply)(void *ctx, uint64_t call, enum err err, const char *message,
                  struct slice result_take);
    void *ctx;
};

struct http_calls *http_calls_new(const struct http_calls_options *options);
/* Aborts pending and later requests without replying, and joins the thread. Accepts NULL. */
void http_calls_stop(struct http_calls *all);
/* Stops the thread if it is running and frees the object. Accepts NULL. */
void http_calls_free(struct http_calls *all);
const struct http_port *http_calls_port(const struct http_calls *all);

#endif
