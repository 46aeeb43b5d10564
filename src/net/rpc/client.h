/* Blocking MessagePack-RPC client for the CLI and tests. Do not use it on the event loop. */
#ifndef MK_NET_RPC_CLIENT_H
#define MK_NET_RPC_CLIENT_H

#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "net/address.h"
#include "net/tls/key.h"
#include "wire/rpc.h"

struct rpc_client;
struct stream;

struct rpc_client_keys {
    const struct tls_hashes *trusted; /* accepted server keys; NULL or empty: no TLS */
    const struct tls_key *own;        /* client key, or NULL */
};
/* Connects to a node. Errors: UNREACHABLE (also for an untrusted key), TIMEOUT, BUSY (the node has
 * too many connections; without TLS, the first call reports that instead). */
enum err rpc_client_open(const struct address *address, struct rpc_client_keys keys,
                         uint64_t timeout_us, struct rpc_client **out, struct errmsg *errmsg);
/* Like rpc_client_open(), but applies rpc_client_set_cancel_fd() before connecting. */
enum err rpc_client_open_cancelable(const struct address *address, struct rpc_client_keys keys,
                                    uint64_t timeout_us, int cancel_fd, struct rpc_client **out,
                                    struct errmsg *errmsg);
/* Makes blocking calls return CANCELED when fd is readable; -1 disables this. A canceled request
 * may still execute, and the client must then be closed. */
void rpc_client_set_cancel_fd(struct rpc_client *c, int fd);
/* Returns the underlying stream for direct I/O. The client keeps ownership. */
struct stream *rpc_client_stream(struct rpc_client *c);
/* Appends the server's CA certificate in PEM format. Returns false if there is none. */
bool rpc_client_certificate(const struct rpc_client *c, struct buffer *pem);
/* Closes the connection and frees the client. Accepts NULL. */
void rpc_client_close(struct rpc_client *c);

/* A response. The views are valid until the next call on this client. */
struct rpc_outcome {
    struct bytes result;    /* an encoded value */
    struct rpc_error error; /* set if the server returned an error */
};

/* Sends a request and waits for the response. params is an encoded array, or empty for []. Errors:
 * the server's error (INVALID if unknown; see out->error); UNREACHABLE if nothing was sent or the
 * port is wrong; OUTCOME_UNKNOWN if the connection failed after sending or the response is
 * unreadable; TIMEOUT, which also leaves the outcome unknown. */
enum err rpc_client_call(struct rpc_client *c, const char *method, struct bytes params,
                         uint64_t timeout_us, struct rpc_outcome *out, struct errmsg *errmsg);

/* Pipelining: queue requests, flush them, then receive notifications and responses in any order.
 * rpc_client_queue() returns the msgid that the response will carry. */
uint32_t rpc_client_queue(struct rpc_client *c, const char *method, struct bytes params);
enum err rpc_client_flush(struct rpc_client *c, uint64_t timeout_us, struct errmsg *errmsg);
/* The views are valid until the next call on this client. Errors: TIMEOUT, CANCELED, IO,
 * UNREACHABLE (also for malformed input), BUSY (see rpc_client_open()). */
enum err rpc_client_receive(struct rpc_client *c, uint64_t timeout_us, struct rpc_message *out,
                            struct errmsg *errmsg);

#endif
