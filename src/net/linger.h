/* Lingering close. Closing a socket with unread data sends a reset, which can discard the error
 * response, so remaining input is briefly drained first (RFC 9112, §9.6). */
#ifndef MK_NET_LINGER_H
#define MK_NET_LINGER_H

#include "os/loop.h"

struct lingering;

struct lingering *lingering_new(struct loop *loop);
/* Closes all sockets immediately. Accepts NULL. */
void lingering_free(struct lingering *all);
/* Takes ownership of a non-blocking fd whose write side is, or is about to be, shut down. */
void lingering_add(struct lingering *all, int fd);

#endif
