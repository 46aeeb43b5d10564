/* Asynchronous MessagePack-RPC client with pipelining and notifications. A channel is one
 * connection and does not reconnect. */
#ifndef MK_NET_RPC_CHANNEL_H
#define MK_NET_RPC_CHANNEL_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "net/address.h"
#include "os/loop.h"

struct rpc_channel;

/* Valid only during the callback. */
struct rpc_reply {
    enum err err;
    const char *message; /* error message; NULL on success */
    const char *leader;  /* leader address, or NULL */
    struct bytes result; /* an encoded value; on error, its details or empty */
};
typedef void rpc_reply_fn(void *ctx, const struct rpc_reply *reply);

struct rpc_channel_callbacks {
    void *ctx;
    /* Both may be NULL, and may close the channel. */
    void (*on_connected)(void *ctx);
    void (*on_notify)(void *ctx, struct bytes method, struct bytes params);
    /* Called on connection failure, after all pending calls have been completed. */
    void (*on_broken)(void *ctx);
};

/* Connects to an IP address or socket path. Failures are reported through on_broken. */
struct rpc_channel *rpc_channel_open(struct loop *loop, const struct address *to,
                                     const struct rpc_channel_callbacks *callbacks);
/* Fails all pending calls with UNREACHABLE before returning. Accepts NULL. */
void rpc_channel_close(struct rpc_channel *c);

/* Sends a request. The callback runs exactly once, never synchronously. params is an encoded array,
 * or empty for []. A timeout_us of 0 means no timeout. Errors: the server's error (INVALID if
 * unknown); UNREACHABLE, whether or not the request was sent; TIMEOUT. */
void rpc_channel_call(struct rpc_channel *c, const char *method, struct bytes params,
                      uint64_t timeout_us, rpc_reply_fn *reply, void *ctx);

#endif
