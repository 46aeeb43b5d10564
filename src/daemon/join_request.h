/* Calls members_join on the nodes that a join token lists. All functions block. */
#ifndef MK_DAEMON_JOIN_REQUEST_H
#define MK_DAEMON_JOIN_REQUEST_H

#include <stdbool.h>

#include "base/err.h"
#include "base/log.h"
#include "config/config.h"
#include "net/rpc/client.h"

struct join_request {
    const struct config *config;
    struct tls_hashes trusted; /* the members' keys that the token lists */
    struct bytes token;
    struct bytes name; /* empty: the cluster assigns one */
    uint64_t node_id;
    const uint8_t *key; /* hash of this node's key; NULL without TLS */
    bool refresh;       /* Only fetch the members. The request says so by omitting the address. */
};

/* Adds the keys that the token lists to j->trusted, which the caller must close. */
enum err join_request_trust_keys(struct join_request *j, struct errmsg *errmsg);

/* Tries each node once, and appends the first successful reply to result. Stops early at a
 * permanent error: DENIED, CONFLICT, NOT_FOUND, INVALID or VERSION. */
enum err join_request_try(const struct join_request *j, struct buffer *result,
                          struct errmsg *errmsg);

/* Repeats join_request_try() until it succeeds or returns a permanent error. After the first
 * failure, tells systemd that the service is ready. */
enum err join_request_retry(const struct join_request *j, const struct log *log,
                            struct buffer *result, struct errmsg *errmsg);

#endif
