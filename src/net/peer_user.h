/* Identifies the user at the other end of a local connection, using SO_PEERCRED for Unix sockets
 * and a reverse socket lookup for TCP. */
#ifndef MK_NET_PEER_USER_H
#define MK_NET_PEER_USER_H

#include <stdbool.h>
#include <sys/types.h>

/* Returns false if the peer is remote or has already closed its socket. */
bool peer_user(int fd, uid_t *out);
/* Returns true if the peer is running as root or as the same user as this process. */
bool peer_is_owner(int fd);

#endif
