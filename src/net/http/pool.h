/* Reusable connections of the HTTP client. Private to client.c.
 *
 * libcurl silently sends a request again if a reused connection dies, so only requests that are
 * safe to repeat (RFC 9110 §9.2.2) reuse one. They share a pool if they have the same app and
 * credentials. A pool accepts requests for 30 s, and closes its connections after the last of them.
 * That bounds both the idle time of a connection and the use of an outdated DNS record. */
#ifndef MK_NET_HTTP_POOL_H
#define MK_NET_HTTP_POOL_H

#include <sys/queue.h>

#include "net/http/libcurl.h"
#include "os/loop.h"
#include "port/http.h"

/* Pools per client, and idle connections per pool. The client sets the latter on its multi
 * handle. */
enum { HTTP_POOLS_MAX = 16, HTTP_POOL_IDLE_MAX = 16 };

struct http_pools {
    struct loop *loop;
    TAILQ_HEAD(, http_pool) list; /* The least recently used is first. */
    uint32_t count;
};

void http_pools_init(struct http_pools *all, struct loop *loop);
/* Closes all connections. Every request must have left its pool. */
void http_pools_close(struct http_pools *all);

/* Makes a transfer use the connections of a pool, and returns that pool. If the request must not be
 * repeated, or all pools are busy, gives the transfer a dedicated connection and returns NULL. */
struct http_pool *http_pool_join(struct http_pools *all, const struct http_spec *spec, CURL *easy);
/* Ends the use of a pool, after the transfer's handle has been freed. Accepts NULL. */
void http_pool_leave(struct http_pool *pool);

#endif
