/* Messages with descriptors on SOCK_SEQPACKET sockets. No function blocks. */
#ifndef MK_OS_PROCESS_PACKET_H
#define MK_OS_PROCESS_PACKET_H

#include <sys/types.h>

#include "base/bytes.h"

enum { PACKET_FDS_MAX = 4 };

struct packet_fds {
    size_t count;
    int items[PACKET_FDS_MAX];
};

/* Sends a message. fds may be NULL. Returns false with errno set. */
bool packet_send(int socket_fd, struct bytes data, const struct packet_fds *fds);
/* Receives a message and its descriptors, which are close-on-exec. Returns the size, 0 at EOF, or
 * -1 with errno set. EMSGSIZE means that a message was discarded because its data or descriptors
 * did not fit. */
ssize_t packet_receive(int socket_fd, void *out, size_t capacity, struct packet_fds *out_fds);
void packet_fds_close(struct packet_fds *fds);

#endif
