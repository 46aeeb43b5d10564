/* Accepts a bounded number of connections per event, and pauses if descriptors run out. */
#ifndef MK_NET_LISTENER_H
#define MK_NET_LISTENER_H

#include "base/log.h"
#include "net/address.h"
#include "os/loop.h"

struct listener;

/* Takes ownership of fd, which is non-blocking, close-on-exec and has TCP_NODELAY set. */
typedef void listener_accept(void *ctx, int fd, const struct socket_address *from);

/* Errors: same as address_listen(). */
enum err listener_open(struct loop *l, const struct address *address, listener_accept *accept,
                       void *ctx, const struct log *log, struct listener **out,
                       struct errmsg *errmsg);
/* Accepts NULL. */
void listener_close(struct listener *l);
const struct address *listener_address(const struct listener *l);

#endif
