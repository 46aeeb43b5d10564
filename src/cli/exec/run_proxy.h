/* Loopback HTTP proxy for `moonkeeper run`. A dedicated thread forwards requests to a healthy node
 * and adds a header with the run ID. A gRPC connection is closed when its node fails, and the client's
 * next connection goes to another node.
 *
 * The proxy adds no credentials, because any local user can connect to it. */
#ifndef MK_CLI_EXEC_RUN_PROXY_H
#define MK_CLI_EXEC_RUN_PROXY_H

#include "base/bytes.h"
#include "base/err.h"
#include "net/address.h"

struct run_proxy;

/* Starts listening on *address, filling in the port if it is 0. run is the run ID. Sets *out even
 * after a failure, and the caller must pass it to run_proxy_stop(). Errors: same as
 * address_listen(). */
enum err run_proxy_start(struct address *address, const char *run, struct run_proxy **out,
                         struct errmsg *errmsg);
/* Replaces the upstream list, initially empty, with the result of the "members" method. Returns
 * false if no member has an HTTP address. */
bool run_proxy_set_members(struct run_proxy *proxy, struct bytes members);
/* Closes all connections and frees the proxy. Accepts NULL. */
void run_proxy_stop(struct run_proxy *proxy);

#endif
