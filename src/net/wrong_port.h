/* Detects connections to the wrong port from their first bytes, and reports the error in the
 * client's protocol. */
#ifndef MK_NET_WRONG_PORT_H
#define MK_NET_WRONG_PORT_H

#include "base/bytes.h"
#include "net/stream.h"

/* Returns a log reason for the detected protocol, or fallback if it is unknown. Four bytes
 * suffice. */
const char *wrong_port_guess(struct bytes first, const char *fallback);

/* Sends message to an HTTP or RPC client without blocking. TLS clients get a plaintext HTTP error,
 * and others get nothing. The caller closes the stream. */
void wrong_port_reply(struct stream *s, struct bytes first, const char *message);

/* RPC notification that carries the error: [2, method, [message]]. */
#define WRONG_PORT_METHOD "wrong_port"

#endif
