#include "daemon/access.h"

#include <stdio.h>
#include <string.h>
#include <xxhash.h>

#include "auth/token.h"
#include "base/assert.h"
#include "os/process/runner_status.h"
#include "wire/http_origin.h"
#include "wire/reader.h"

_Static_assert((int)RPC_IDENTITY_BYTES == (int)TOKEN_HASH_BYTES,
               "a connection identity must have the size of a token hash");

/* ---- RPC ------------------------------------------------------------------------------------- */

static enum err check_signature(struct daemon_access *a, struct rpc_call *call, struct bytes params,
                                struct user *out, struct errmsg *errmsg)
{
    struct login_proof proof;
    if (!login_read_proof(params, &proof)) {
        return err_format(errmsg, ERR_INVALID, "cannot log in: malformed public key or signature");
    }
    enum err e = node_find_login_key(a->node, bytes_of(proof.key, sizeof proof.key), out, errmsg);
    if (e == ERR_OK && !rpc_call_verify_login(call, &proof)) {
        return err_format(errmsg, ERR_DENIED,
                          "cannot log in: the signature is not valid for this TLS session");
    }
    return e;
}

static enum err check_credentials(struct daemon_access *a, struct rpc_call *call,
                                  struct bytes params, struct user *out, struct errmsg *errmsg)
{
    uint8_t hash[TOKEN_HASH_BYTES];
    struct reader r = reader_of(params);
    if (read_array(&r) == 2) { /* [public key, signature] instead of [token] */
        return check_signature(a, call, params, out, errmsg);
    }
    struct bytes token = read_str_or_bin(&r, SIZE_MAX);
    if (reader_end(&r) != ERR_OK) {
        return err_format(errmsg, ERR_INVALID,
                          "login requires either a token, or a public key and a signature");
    }
    token_hash(token, hash);
    return node_find_user(a->node, hash, out, errmsg);
}

enum err daemon_access_log_in(struct daemon_access *a, struct rpc_call *call, struct bytes params,
                              struct user *out, struct errmsg *errmsg)
{
    enum err e = check_credentials(a, call, params, out, errmsg);
    if (e == ERR_OK) {
        rpc_call_set_identity(call, out->token.data);
    } else if (e == ERR_DENIED) {
        node_record_refused_credential(a->node, rpc_call_client(call), errmsg->text);
    }
    return e;
}

/* Returns the user of a request without credentials. */
static struct user default_user(const struct daemon_access *a, bool is_local, bool is_owner)
{
    if (a->requires_tokens && !is_local) {
        return user_unauthenticated;
    }
    return is_owner ? user_owner : user_anonymous;
}

enum err daemon_access_rpc(struct daemon_access *a, struct rpc_call *call, bool is_local,
                           struct user *out, struct errmsg *errmsg)
{
    const uint8_t *hash = rpc_call_identity(call);
    if (hash != NULL) {
        return node_find_user(a->node, hash, out, errmsg);
    }
    *out = default_user(a, is_local, rpc_call_is_from_owner(call));
    if (rpc_call_key(call, a->member_key) && node_has_member_key(a->node, a->member_key)) {
        *out = user_owner;
        /* The key takes the place of a token, so that the node can tell later whether the member
         * has been removed. */
        out->token = bytes_of(a->member_key, sizeof a->member_key);
    }
    return ERR_OK;
}

enum err daemon_access_job(struct daemon_access *a, struct rpc_call *call, struct user *out,
                           struct errmsg *errmsg)
{
    const uint8_t *hash = rpc_call_identity(call);
    if (hash != NULL) {
        return node_find_user(a->node, hash, out, errmsg);
    }
    uid_t uid;
    *out = user_unauthenticated;
    if (rpc_call_uid(call, &uid) && runner_status_has_uid(RUNNER_DIRECTORY, uid)) {
        /* The account gets a user name, because a user without one could revoke every lease. */
        snprintf(a->account_name, sizeof a->account_name, USER_ACCOUNT_PREFIX "%u", (unsigned)uid);
        bool is_valid = user_of_account(bytes_of_string(a->account_name), out);
        ASSERT(is_valid);
    }
    return ERR_OK;
}

/* ---- HTTP ------------------------------------------------------------------------------------ */

struct bytes daemon_http_header(const struct http_call *call, const char *name)
{
    const char *value = http_header(call, name);
    return value != NULL ? bytes_of_string(value) : (struct bytes){0};
}

bool daemon_access_is_cross_origin(const struct http_call *call)
{
    const struct http_origin_headers page = {.fetch_site =
                                                 daemon_http_header(call, "Sec-Fetch-Site"),
                                             .origin = daemon_http_header(call, "Origin"),
                                             .host = daemon_http_header(call, "Host")};
    return http_is_cross_origin(&page);
}

/* Finds the user that a client certificate names, and records a certificate that is due for
 * renewal. Errors: DENIED, BUSY, or any error from node_find_user(). */
static enum err find_certified_user(struct daemon_access *a, const struct client_certificate *c,
                                    struct user *out, struct errmsg *errmsg)
{
    if (c->problem != NULL) {
        return err_format(errmsg, ERR_DENIED, "invalid client certificate: %s", c->problem);
    }
    enum err e = c->is_from_token
                     ? node_find_login_key(a->node, bytes_of(c->issuer_key, sizeof c->issuer_key),
                                           out, errmsg)
                     : node_find_user_by_name(a->node, bytes_of_string(c->name), out, errmsg);
    /* The holder of a token can issue a certificate for any name, but only its own is accepted. */
    const bool names_other_user = e == ERR_OK && !bytes_is(out->name, c->name);
    if (e == ERR_DENIED || names_other_user) {
        return err_format(errmsg, ERR_DENIED,
                          c->is_from_token ? "invalid client certificate: it was not issued with a "
                                             "current token of the user %s"
                                           : "invalid client certificate: there is no user %s",
                          c->name);
    }
    if (e == ERR_BUSY) {
        return err_format(
            errmsg, e,
            "cannot verify the certificate yet: the node has no leader or is catching up");
    }
    struct clock_port clock = loop_clock();
    if (e == ERR_OK && clock_wall_ms(&clock) >= c->renew_ms) {
        node_record_expiring_certificate(a->node, out->name, c->expires_ms);
    }
    return e;
}

static bool has_authorization(struct http_credentials credentials)
{
    return credentials.authorization != NULL && credentials.authorization[0] != 0;
}

bool daemon_access_uses_certificate(struct http_credentials credentials)
{
    return credentials.certificate != NULL && !has_authorization(credentials);
}

/* Sets *out only if the credentials identify a user. Absent credentials and a malformed
 * Authorization header are not errors. */
static enum err find_http_user(struct daemon_access *a, struct http_credentials credentials,
                               struct user *out, struct errmsg *errmsg)
{
    struct buffer token = {0};
    struct user user = *out;
    enum err e = ERR_OK;
    if (credentials.authorization != NULL &&
        token_from_authorization(credentials.authorization, &token)) {
        uint8_t hash[TOKEN_HASH_BYTES];
        token_hash(buffer_bytes(&token), hash);
        e = node_find_user(a->node, hash, &user, errmsg);
    } else if (daemon_access_uses_certificate(credentials)) {
        e = find_certified_user(a, credentials.certificate, &user, errmsg);
    }
    buffer_close(&token);
    if (e == ERR_OK) {
        *out = user;
    }
    /* If tokens are not required, unknown credentials are ignored, because they may be intended for
     * the route of a script. */
    return a->requires_tokens ? e : ERR_OK;
}

enum err daemon_access_http(struct daemon_access *a, struct http_call *call, struct user *out,
                            struct errmsg *errmsg)
{
    bool is_cross_origin = daemon_access_is_cross_origin(call);
    bool is_owner = !a->requires_tokens && !is_cross_origin && http_is_from_owner(call);
    *out = default_user(a, false, is_owner);
    enum err e = ERR_OK;
    if (!is_cross_origin) {
        e = find_http_user(a, http_credentials(call), out, errmsg);
    }
    out->address = bytes_of_string(http_remote(call, a->http_address));
    return e;
}

void daemon_access_audit_http(struct daemon_access *a, struct http_credentials credentials,
                              const char *client)
{
    const bool has_credentials = has_authorization(credentials) || credentials.certificate != NULL;
    if (!a->requires_tokens || !has_credentials) {
        return;
    }
    struct user user = user_unauthenticated;
    struct errmsg errmsg = {""};
    enum err e = find_http_user(a, credentials, &user, &errmsg);
    if (e == ERR_DENIED) {
        node_record_refused_credential(a->node, client, errmsg.text);
    } else if (e == ERR_OK && user.name.size == 0) {
        node_record_refused_credential(a->node, client, "malformed token");
    }
}

/* ---- authenticators for the servers ---------------------------------------------------------- */

static share_id identify_job(void *ctx, struct rpc_call *call)
{
    struct user user;
    return daemon_access_job(ctx, call, &user, NULL) == ERR_OK ? share_id_of(&user)
                                                               : SHARE_UNAUTHENTICATED;
}

static void audit_http(void *ctx, struct http_credentials credentials, const char *client)
{
    daemon_access_audit_http(ctx, credentials, client);
}

static share_id identify_rpc(void *ctx, struct rpc_call *call)
{
    struct user user;
    return daemon_access_rpc(ctx, call, false, &user, NULL) == ERR_OK ? share_id_of(&user)
                                                                      : SHARE_UNAUTHENTICATED;
}

static share_id identify_http(void *ctx, struct http_credentials credentials)
{
    struct user user = user_unauthenticated;
    (void)find_http_user(ctx, credentials, &user, NULL);
    return share_id_of(&user);
}

static bool can_verify_http(void *ctx, struct http_credentials credentials)
{
    struct user user = user_unauthenticated;
    return find_http_user(ctx, credentials, &user, NULL) != ERR_BUSY;
}

static uint64_t users_version(void *ctx)
{
    const struct daemon_access *a = ctx;
    return node_users_generation(a->node);
}

const struct authenticator *daemon_access_job_authenticator(struct daemon_access *a)
{
    a->job_authenticator =
        (struct authenticator){.ctx = a, .identify_rpc = identify_job, .version = users_version};
    return &a->job_authenticator;
}

const struct authenticator *daemon_access_authenticator(struct daemon_access *a)
{
    a->authenticator = (struct authenticator){.ctx = a,
                                              .identify_rpc = identify_rpc,
                                              .identify_http = identify_http,
                                              .can_verify_http = can_verify_http,
                                              .audit_http = audit_http,
                                              .version = users_version};
    return a->requires_tokens ? &a->authenticator : NULL;
}

/* ---- streaming responses --------------------------------------------------------------------- */

struct daemon_stream_auth daemon_access_stream_auth(const struct daemon_access *a,
                                                    const struct user *user)
{
    /* Each hash seeds the next. added_ms tells apart successive users with the same name. */
    uint64_t hash = XXH3_64bits_withSeed(user->name.data, user->name.size, user->added_ms);
    hash =
        XXH3_64bits_withSeed(user->permissions.data, user->permissions.size, hash + user->is_owner);
    return (struct daemon_stream_auth){.changes = node_users_generation(a->node), .hash = hash};
}

bool daemon_access_revalidate(struct daemon_access *a, struct http_call *call,
                              struct daemon_stream_auth *auth)
{
    if (auth->changes == node_users_generation(a->node)) {
        return true;
    }
    struct user user;
    (void)daemon_access_http(a, call, &user, NULL); /* An unknown token yields an anonymous user. */
    struct daemon_stream_auth now = daemon_access_stream_auth(a, &user);
    auth->changes = now.changes;
    return now.hash == auth->hash;
}
