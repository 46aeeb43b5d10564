/* Detects connections to the wrong port from their first bytes, and reports the error in the
 * client's protocol. */
#ifndef MK_NET_WRONG_PORT_H
#define MK_NET_WRONG_PORT_H

#include "base/bytes.h"
#include "net/stream.h"

/* Returns a description of the detected protocol for the log, or fallback if the protocol is not
 * recognized. Only the first two bytes are examined. */
const char *wrong_port_guess(struct bytes first, const char *fallback);

/* Sends message to an HTTP or RPC client without blocking. TLS clients get a plaintext HTTP error,
 * and others get nothing. The caller closes the stream. */
void wrong_port_reply(struct stream *s, struct bytes first, const char *message);

/* RPC notification that carries the error: [2, method, [message]]. */
#define WRONG_PORT_METHOD "wrong_port"

#endif
