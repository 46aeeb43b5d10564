/* Who asks, and may therefore do what (rights/rights.h):
 *
 *     who shows a token        the user whose it is
 *     root and the node's own  everything, through the Unix socket in the data directory, and on
 *     user, on this host       a node that asks nobody for tokens by any way
 *     who shows a member's     everything: root and the node's own user of another host, whose node
 *     key, by TLS              could ask the same on its links
 *     everybody else           what user_anybody may; where tokens are asked for, nothing */
#ifndef MK_DAEMON_ACCESS_H
#define MK_DAEMON_ACCESS_H

#include "base/log.h"
#include "base/log_limit.h"
#include "net/http_server.h"
#include "net/rpc_server.h"
#include "node/node.h"

struct daemon_access {
    struct node *node;
    const struct log *log;
    bool asks_tokens;
    bool has_open_metrics; /* /metrics needs none */
    struct log_limit complaints;
    struct authenticator authenticator;
    uint8_t member_key[TLS_HASH_BYTES]; /* that the call at hand shows */
};

/* out is valid for the call at hand. is_local: it came through the Unix socket. Errors: DENIED, it
 * has shown a token that is not known; those of node_find_user(). */
enum err daemon_access_rpc(struct daemon_access *a, struct rpc_call *call, bool is_local,
                           struct user *out, struct why *why);
/* Returns the authenticator for the client listeners, owned by a. NULL: no tokens are required. */
const struct authenticator *daemon_access_authenticator(struct daemon_access *a);
/* Empty: it is not there. */
struct bytes daemon_http_header(const struct http_call *call, const char *name);
/* Does a browser make this request for another web page? */
bool daemon_access_is_foreign(const struct http_call *call);
/* The same of a request over HTTP. Other web pages borrow nobody's rights: browsers would send
 * passwords along, and run as the user of this host. */
enum err daemon_access_http(struct daemon_access *a, struct http_call *call, struct user *out,
                            struct why *why);
/* Who has asked for an answer without an end. It goes on for as long as that user has the same
 * rights. */
struct daemon_guest {
    uint64_t changes; /* of users, up to here it was so */
    uint64_t hash;    /* of name and rights */
};
struct daemon_guest daemon_access_guest(const struct daemon_access *a, const struct user *user);
/* Asked before anything is sent. */
bool daemon_access_is_same(struct daemon_access *a, struct http_call *call,
                           struct daemon_guest *guest);
/* Somebody was refused for a token that is not known. Who tries many does not fill the log, and no
 * token is ever in it. */
void daemon_access_refused(struct daemon_access *a, const char *client);
/* Authenticates the call's connection. params is [token] or [public key, signature] (net/login.h).
 * Errors: INVALID, DENIED, those of node_find_user(). */
enum err daemon_access_log_in(struct daemon_access *a, struct rpc_call *call, struct bytes params,
                              struct user *out, struct why *why);

#endif
