/* Client authentication. Permissions are granted as follows:
 *
 * - A token grants the permissions of its user.
 * - On the HTTP port, so does a client certificate (net/tls/client_certificate.h), unless the request has a token.
 * - Root and the node's user have full access through the Unix socket, or through any local
 *   connection if tokens are not required.
 * - A TLS client with a member's key has full access, as that member does on its peer links.
 * - An account that has a runner may acquire locks through the job socket.
 * - Other clients have anonymous permissions, or none if tokens are required. */
#ifndef MK_DAEMON_ACCESS_H
#define MK_DAEMON_ACCESS_H

#include "net/http/server.h"
#include "net/rpc/server.h"
#include "node/node.h"

/* The users that the functions below return can point into the last three fields, and are therefore
 * valid only until the next call. */
struct daemon_access {
    struct node *node;
    bool requires_tokens;
    bool has_open_metrics; /* /metrics requires no token */
    struct authenticator authenticator, job_authenticator;
    char account_name[USER_ACCOUNT_NAME_BYTES]; /* user of the current call on the job socket */
    uint8_t member_key[TLS_HASH_BYTES];         /* key presented by the current call */
    char http_address[ADDRESS_TEXT_MAX];        /* client of the current HTTP request */
};

/* Authenticates an RPC call. is_local indicates that the call arrived on the Unix socket. out is
 * valid only during the call. Errors: DENIED for an unknown token, or any error from
 * node_find_user(). */
enum err daemon_access_rpc(struct daemon_access *a, struct rpc_call *call, bool is_local,
                           struct user *out, struct errmsg *errmsg);
/* Like daemon_access_rpc(), for a call on the job socket, to which every local account can connect. */
enum err daemon_access_job(struct daemon_access *a, struct rpc_call *call, struct user *out,
                           struct errmsg *errmsg);
/* Returns the authenticator for the job socket, which is owned by a. */
const struct authenticator *daemon_access_job_authenticator(struct daemon_access *a);
/* Returns the authenticator for the client listeners, or NULL if tokens are not required. The
 * result is owned by a. */
const struct authenticator *daemon_access_authenticator(struct daemon_access *a);
/* Returns a request header, or empty bytes if absent. */
struct bytes daemon_http_header(const struct http_call *call, const char *name);
/* Returns true for a cross-origin browser request. */
bool daemon_access_is_cross_origin(const struct http_call *call);
/* Authenticates an HTTP request. Cross-origin requests are anonymous, because browsers attach saved
 * passwords and certificates, and run as a local user. Even after a failure, *out is set, to the
 * user of a request without credentials. */
enum err daemon_access_http(struct daemon_access *a, struct http_call *call, struct user *out,
                            struct errmsg *errmsg);
/* Returns true if a certificate determines the user. Even a malformed Authorization header takes
 * precedence, so that a request never runs as a different user than intended. */
bool daemon_access_uses_certificate(struct http_credentials credentials);
/* Authorization of a streaming response, valid until the user's permissions change. */
struct daemon_stream_auth {
    uint64_t changes; /* node_users_generation() at the last check */
    uint64_t hash;    /* hash of the user's identity and permissions */
};
/* Captures the authorization of a stream that begins now. */
struct daemon_stream_auth daemon_access_stream_auth(const struct daemon_access *a,
                                                    const struct user *user);
/* Returns true if the stream's user and permissions are unchanged. Call before each write. */
bool daemon_access_revalidate(struct daemon_access *a, struct http_call *call,
                              struct daemon_stream_auth *auth);
/* Adds the credentials to the audit trail if they are present and invalid. */
void daemon_access_audit_http(struct daemon_access *a, struct http_credentials credentials,
                              const char *client);
/* Authenticates the call's connection. params is [token] or [public key, signature]
 * (net/rpc/login.h). Errors: INVALID, DENIED, or any error from node_find_user(). */
enum err daemon_access_log_in(struct daemon_access *a, struct rpc_call *call, struct bytes params,
                              struct user *out, struct errmsg *errmsg);

#endif
