/* Tells a client listener who its clients are, so that it can apply per-user limits
 * (auth/share.h) and the stricter limits for unauthenticated clients. It grants no access: the
 * request handlers check permissions. */
#ifndef MK_NET_AUTHENTICATOR_H
#define MK_NET_AUTHENTICATOR_H

#include <stdbool.h>
#include <stdint.h>

#include "auth/share.h"

struct rpc_call;

/* Time allowed for an unauthenticated client to log in (RPC) or send a request (HTTP). */
enum { AUTHENTICATION_TIMEOUT_US = 5000000 };

struct authenticator {
    void *ctx;
    /* Returns the user of the call's connection. Must not answer or retain the call. */
    share_id (*identify_rpc)(void *ctx, struct rpc_call *call);
    /* Returns the user for the value of an Authorization header, which may be empty. */
    share_id (*identify_http)(void *ctx, const char *authorization);
    /* Returns false if the node is too far behind to tell whether the Authorization header is
     * valid. */
    bool (*can_verify_http)(void *ctx, const char *authorization);
    /* Returns a number that changes whenever earlier results may have become invalid. */
    uint64_t (*version)(void *ctx);
};

#endif
