/* Dispatches client RPC requests to node methods and daemon methods. */
#ifndef MK_DAEMON_CLIENTS_H
#define MK_DAEMON_CLIENTS_H

#include "daemon/access.h"
#include "daemon/reload.h"
#include "node/api/methods.h"

struct daemon_clients {
    struct daemon_access *access;
    struct daemon_reload *reload;
    bool is_local;    /* serves the Unix socket in the data directory */
    bool is_for_jobs; /* serves the job socket */
};

/* Descriptions of the daemon's own methods, without handlers. Terminated by a NULL name. */
extern const struct node_method daemon_methods[];

/* RPC server callbacks; ctx is a struct daemon_clients. */
void daemon_clients_on_request(void *ctx, struct rpc_call *call, struct bytes method,
                               struct bytes params);
void daemon_clients_on_drain(void *ctx);

#endif
