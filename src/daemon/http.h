/* The node's HTTP API: health and role checks, status, metrics, kv, proposals, changes and the
 * dashboard. See `moonkeeper help http`. */
#ifndef MK_DAEMON_HTTP_H
#define MK_DAEMON_HTTP_H

#include "base/err.h"
#include "base/log.h"
#include "daemon/access.h"
#include "net/address.h"
#include "net/rpc/server.h"
#include "node/node.h"
#include "os/loop.h"
#include "os/posix_fs.h"
#include "script/script.h"

struct daemon_http;

/* Borrowed until daemon_http_close(). */
struct daemon_http_options {
    struct loop *loop;
    const struct address *listen, *advertised;
    struct tls_server *tls;    /* NULL: no TLS */
    uint32_t body_bytes_max;   /* request body limit */
    uint32_t public_bytes_max; /* Maximum body size of an unauthenticated request. */
    uint32_t connections_max;
    struct budget *budget;
    int64_t started_ms; /* Unix time at which the node started */
    struct admission *admission;
    const struct rpc_server *clients; /* for /metrics */
    const char *names;                /* additional host names, space-separated; may be NULL */
    struct daemon_access *access;
    struct node *node;
    struct posix_fs *fs;
    const struct log *log;
};

/* Errors: same as address_listen(). */
enum err daemon_http_open(const struct daemon_http_options *options, struct daemon_http **out,
                          struct errmsg *errmsg);
/* Fails the calls that wait in scripts, and runs the stopped loop to send the responses. Never
 * blocks. Accepts NULL. */
void daemon_http_end_waits(struct daemon_http *h);
/* Accepts NULL. */
void daemon_http_close(struct daemon_http *h);
/* Enables script routes and metrics. scripts is borrowed until close. h may be NULL. */
void daemon_http_set_scripts(struct daemon_http *h, struct script_host *scripts);
const struct address *daemon_http_address(const struct daemon_http *h);
/* Returns the number of open connections. */
uint32_t daemon_http_connections(const struct daemon_http *h);

/* Returns the HTTP status that corresponds to an error. */
int daemon_http_status_for(enum err e);

/* A built-in HTTP endpoint. */
struct daemon_http_path {
    const char *path;
    /* Required permission, or NULL for a public endpoint. With "any", the operation does its own
     * checks. */
    const char *permission;
    void (*handle)(struct daemon_http *h, struct http_call *call,
                   const struct http_request *request);
    const char *parameters[3]; /* accepted query parameters; NULL-terminated */
    enum http_method method;   /* GET also matches HEAD */
    bool any_host;             /* skip the Host check, for load balancers */
    bool is_metrics;           /* public if daemon_access.has_open_metrics is set */
    const char *help;
};
/* Invokes the callback for each built-in endpoint. */
void daemon_http_list(void (*callback)(void *ctx, const struct daemon_http_path *path), void *ctx);

#endif
