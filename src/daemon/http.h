/* The HTTP face of a node: health checks, role checks for load balancers, status, metrics, kv and
 * proposals, live events and the status page (moonkeeper help http lists them). */
#ifndef MK_DAEMON_HTTP_H
#define MK_DAEMON_HTTP_H

#include "base/err.h"
#include "base/log.h"
#include "daemon/access.h"
#include "net/address.h"
#include "net/rpc_server.h"
#include "node/node.h"
#include "os/loop.h"
#include "os/posix_fs.h"
#include "script/script.h"

struct daemon_http;

/* Borrowed until daemon_http_close(). */
struct daemon_http_options {
    struct loop *loop;
    const struct address *listen;
    struct tls_site *tls;      /* NULL: plain */
    uint32_t body_bytes_max;   /* of a request */
    uint32_t public_bytes_max; /* of a request without a token */
    uint32_t connections_max;
    const struct rpc_server *clients; /* for /metrics */
    const char *names; /* what else than its machine's it is called, by spaces; NULL: nothing */
    struct daemon_access *access;
    struct node *node;
    struct posix_fs *fs;
    const struct log *log;
};

/* Errors: as address_listen(). */
enum err daemon_http_open(const struct daemon_http_options *options, struct daemon_http **out,
                          struct why *why);
/* Accepts NULL. */
void daemon_http_close(struct daemon_http *h);
/* From now on it has their routes and their metrics. Borrowed, likewise. Accepts NULL for h. */
void daemon_http_set_scripts(struct daemon_http *h, struct script_host *scripts);
const struct address *daemon_http_address(const struct daemon_http *h);
/* As node_observer.event: for those who watch /events. Accepts NULL. */
void daemon_http_note(struct daemon_http *h, const char *name, raft_term term, struct bytes fields);

/* A path that a node answers by itself. */
struct daemon_http_path {
    const char *path;
    const char *right; /* that it needs: rights/rights.h; NULL: none. "any": any, and more may be
                          asked of what is asked for */
    void (*handle)(struct daemon_http *h, struct http_call *call,
                   const struct http_request *request);
    const char *parameters[3]; /* NULL at the end */
    enum http_method method;   /* HEAD goes with GET */
    bool any_host;             /* for load balancers, which call a node as they like */
    const char *help;
};
/* All of them: for help, messages and tests. */
void daemon_http_list(void (*take)(void *ctx, const struct daemon_http_path *path), void *ctx);

#endif
