/* Tells a client listener who its clients are, so that it can apply per-user limits
 * (auth/share.h) and the stricter limits for unauthenticated clients. It grants no access: the
 * request handlers check permissions. */
#ifndef MK_NET_AUTHENTICATOR_H
#define MK_NET_AUTHENTICATOR_H

#include <stdbool.h>
#include <stdint.h>

#include "auth/share.h"

struct client_certificate;
struct rpc_call;

/* Credentials presented by an HTTP or gRPC client. Either field may be NULL. */
struct http_credentials {
    const char *authorization; /* value of the header */
    const struct client_certificate *certificate;
};

/* Time allowed for an unauthenticated client to log in (RPC) or send a request (HTTP). */
enum { AUTHENTICATION_TIMEOUT_US = 5000000 };

struct authenticator {
    void *ctx;
    /* Returns the user of the call's connection. Must not answer or retain the call. */
    share_id (*identify_rpc)(void *ctx, struct rpc_call *call);
    /* Returns the user that the credentials identify. */
    share_id (*identify_http)(void *ctx, struct http_credentials credentials);
    /* Returns false if the node is too far behind to tell whether the credentials are valid. */
    bool (*can_verify_http)(void *ctx, struct http_credentials credentials);
    /* Records invalid credentials. Called for the requests that may be rejected before a handler
     * sees them: gRPC calls, and HTTP requests that are too large for an unauthenticated client. */
    void (*audit_http)(void *ctx, struct http_credentials credentials, const char *client);
    /* Returns a number that changes whenever earlier results may have become invalid. */
    uint64_t (*version)(void *ctx);
};

#endif
