/* Looks up a name on a short-lived thread: a host name in DNS, or the path of a Unix socket in its
 * file system. For IP addresses, use address_resolve_numeric(). */
#ifndef MK_NET_RESOLVER_H
#define MK_NET_RESOLVER_H

#include "net/address.h"
#include "os/loop.h"

struct resolver;

/* Called once on the loop. On failure, address is NULL and errmsg is set. */
typedef void resolver_done(void *ctx, const struct address_list *address,
                           const struct errmsg *errmsg);

/* Looks up a host name. The resolver frees itself after its callback has returned. */
struct resolver *resolver_start(struct loop *l, const struct address *address, resolver_done *done,
                                void *ctx);

/* Called once on the loop, with a nonblocking socket, or with -1 and an errno value. */
typedef void resolver_connected(void *ctx, int fd_take, int errnum);

/* Connects to a Unix socket. connect(2) itself consults the file system, even through a descriptor
 * of the path, so it blocks on a hung mount whatever has been checked before. */
struct resolver *resolver_connect(struct loop *l, const struct address *path, bool is_datagram,
                                  resolver_connected *connected, void *ctx);

/* Cancels a lookup whose callback has not run yet. Accepts NULL. */
void resolver_cancel(struct resolver *r);

#endif
