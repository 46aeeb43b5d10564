/* Helpers for non-blocking sockets. */
#ifndef MK_NET_SOCKET_H
#define MK_NET_SOCKET_H

#include <stdbool.h>
#include <stdint.h>

#include "net/address.h"

/* Unsent data that the kernel accepts for a client. Without this limit, it buffers megabytes for
 * each client that does not read, outside the node's memory budget. */
enum { SOCKET_CLIENT_UNSENT_BYTES = 32 << 10 };

void socket_set_no_delay(int fd);
/* Sets the timeout for unacknowledged data (TCP_USER_TIMEOUT). */
void socket_set_user_timeout(int fd, uint32_t timeout_ms);
/* Enables TCP keepalive to detect a dead host within timeout_s, which must be at least 8. */
void socket_set_keepalive(int fd, int timeout_s);
/* Makes the socket writable only when fewer than this many bytes are unsent (TCP_NOTSENT_LOWAT). */
void socket_set_notsent_lowat(int fd, uint32_t size_bytes);
/* Selects whether closing the socket, even by exiting, resets the connection and discards its data
 * (SO_LINGER). */
void socket_set_reset_on_close(int fd, bool resets);
/* Resets a connection now and discards its data. The descriptor remains open. */
void socket_reset(int fd);
/* Starts connecting. Returns the socket, or -1 with errno set. */
int socket_connect(const struct socket_address *to);
/* Like socket_connect(), but for a datagram socket. */
int socket_connect_datagram(const struct socket_address *to);
/* Starts connecting to the next untried address, skipping addresses that fail immediately. Returns
 * -1 when the list is exhausted; errno then describes the last failed attempt, if there was one. */
int socket_connect_next(struct address_list *list);
/* Returns the connect result (0 or an errno) once the socket is writable. */
int socket_connect_result(int fd);

struct socket_path {
    uint32_t round_trip_us; /* smoothed */
    uint32_t timeouts;      /* retransmission timeouts since data was last acknowledged */
};
/* Returns the kernel's measurements of a TCP connection (TCP_INFO), or zeros if there are none. */
struct socket_path socket_measure_path(int fd);

/* Returns true if the peer has closed or half-closed the connection, even if data is unread. */
bool socket_peer_closed(int fd);

#endif
