/* Tells a client that the RPC server has no room for its connection. A bare close would look like a
 * crash of the node, after which a client could not know whether its request has run. */
#ifndef MK_NET_RPC_REFUSAL_H
#define MK_NET_RPC_REFUSAL_H

/* RPC notification that replaces all responses: [2, method, [message]]. */
#define RPC_REFUSAL_METHOD "connection_refused"

/* Sends the refusal without blocking, and closes the socket. A TLS client gets only an alert (see
 * tls_stream_is_refused()), because a handshake would cost what the limit is meant to save. */
void rpc_refusal_send_take(int fd, bool is_tls, const char *message);

#endif
