/* The node's RPC listeners: the client port, the local socket and the job socket. */
#ifndef MK_DAEMON_LISTENERS_H
#define MK_DAEMON_LISTENERS_H

#include "daemon/clients.h"
#include "net/rpc/server.h"

struct daemon_listener {
    struct daemon_clients clients;
    struct rpc_server *server; /* NULL if it is not open */
};

struct daemon_listeners {
    struct daemon_listener port;
    struct daemon_listener local; /* on a Unix socket in the data directory */
    struct daemon_listener jobs;  /* on the job socket; open only under moonkeeper.service */
};

struct daemon_listeners_options {
    struct loop *loop;
    struct log *log;
    struct daemon_access *access;
    const char *data_dir;
    /* Settings of the client port. The sockets share its frame limit and its budgets. */
    struct rpc_server_options port;
};

/* Opens the listeners in a zeroed object, which must not move afterward. After an error, all of
 * them are closed, and the call can be repeated. */
enum err daemon_listeners_open(const struct daemon_listeners_options *options,
                               struct daemon_listeners *out, struct errmsg *errmsg);
/* Must be called before the loop runs. */
void daemon_listeners_set_reload(struct daemon_listeners *l, struct daemon_reload *reload);
void daemon_listeners_close(struct daemon_listeners *l);

#endif
