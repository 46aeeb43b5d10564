/* Asynchronous DNS resolution on a short-lived thread. For IP addresses, use
 * address_resolve_numeric(). */
#ifndef MK_NET_RESOLVER_H
#define MK_NET_RESOLVER_H

#include "net/address.h"
#include "os/loop.h"

struct resolver;

/* Called once on the loop. On failure, address is NULL and errmsg is set. */
typedef void resolver_done(void *ctx, const struct address_list *address,
                           const struct errmsg *errmsg);

struct resolver *resolver_start(struct loop *l, const struct address *address, resolver_done *done,
                                void *ctx);
/* Cancels a lookup whose callback has not run yet. Accepts NULL. */
void resolver_cancel(struct resolver *r);

#endif
