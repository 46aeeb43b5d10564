#include "daemon/join_request.h"

#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "auth/token.h"
#include "daemon/addresses.h"
#include "guardian/notify.h"
#include "net/rpc/login.h"
#include "net/stream.h"
#include "os/loop.h"
#include "wire/writer.h"

enum { REQUEST_TIMEOUT_US = 5000000, RETRY_DELAY_US = 1000000, LOG_INTERVAL_US = 10000000 };

enum err join_request_trust_keys(struct join_request *j, struct errmsg *errmsg)
{
    struct buffer hashes = {0};
    buffer_add_bytes(&hashes, token_keys(j->token));
    enum err e =
        hashes.size == 0 ? ERR_OK : tls_hashes_add(&j->trusted, buffer_text(&hashes), errmsg);
    buffer_close(&hashes);
    return e;
}

/* Writes the parameters of members_join: [credential, ID, peer address, key hash, name,
 * timeout_ms]. The credential is a proof for the TLS session (invitation.h), or the token itself if
 * session is NULL. */
static enum err write_params(const struct join_request *j, const struct tls_stream *session,
                             struct buffer *out, struct errmsg *errmsg)
{
    write_array(out, 6);
    if (session == NULL) {
        write_str(out, j->token);
    } else if (login_write_proof(session, token_secret(j->token), out, errmsg) != ERR_OK) {
        return ERR_IO;
    }
    write_u64(out, j->node_id);
    if (j->refresh) {
        write_nil(out);
    } else {
        write_text(out, j->config->address);
    }
    if (j->key != NULL) {
        write_bin(out, bytes_of(j->key, TLS_HASH_BYTES));
    } else {
        write_nil(out);
    }
    if (j->name.size > 0) {
        write_str(out, j->name);
    } else {
        write_nil(out);
    }
    write_u64(out, REQUEST_TIMEOUT_US / 1000);
    return ERR_OK;
}

static enum err request_join(const struct join_request *j, const struct address *address,
                             struct buffer *result, struct errmsg *errmsg)
{
    struct rpc_client *client;
    struct rpc_outcome outcome;
    struct buffer params = {0};
    enum err e = rpc_client_open(address, (struct rpc_client_keys){.trusted = &j->trusted},
                                 REQUEST_TIMEOUT_US, &client, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = write_params(j, rpc_client_stream(client)->tls, &params, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    /* Wait longer than the timeout in the request, so that the node's own answer can arrive. */
    e = rpc_client_call(client, "members_join", buffer_bytes(&params), 2 * REQUEST_TIMEOUT_US,
                        &outcome, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    buffer_add_bytes(result, outcome.result);
done:
    explicit_bzero(params.data, params.size);
    buffer_close(&params);
    rpc_client_close(client);
    return e;
}

/* Returns true if retrying cannot help. */
static bool is_permanent_error(enum err e)
{
    return e == ERR_DENIED || e == ERR_CONFLICT || e == ERR_NOT_FOUND || e == ERR_INVALID ||
           e == ERR_VERSION;
}

enum err join_request_try(const struct join_request *j, struct buffer *result,
                          struct errmsg *errmsg)
{
    struct bytes nodes = token_nodes(j->token);
    enum err e = ERR_UNREACHABLE;
    if (nodes.size == 0) {
        return err_format(errmsg, ERR_INVALID, "the token contains no node addresses");
    }
    while (nodes.size > 0) {
        const uint8_t *comma = memchr(nodes.data, ',', nodes.size);
        size_t size = comma != NULL ? (size_t)(comma - nodes.data) : nodes.size;
        char text[ADDRESS_TEXT_MAX];
        struct address address;
        snprintf(text, sizeof text, "%.*s", (int)size, (const char *)nodes.data);
        e = address_split(text, DEFAULT_CLIENT_PORT, &address, errmsg);
        if (e == ERR_OK) {
            e = request_join(j, &address, result, errmsg);
        }
        if (e == ERR_OK || is_permanent_error(e)) {
            return e;
        }
        nodes = comma != NULL ? bytes_of(comma + 1, nodes.size - size - 1) : (struct bytes){0};
    }
    return e;
}

enum err join_request_retry(const struct join_request *j, const struct log *log,
                            struct buffer *result, struct errmsg *errmsg)
{
    struct clock_port clock = loop_clock();
    uint64_t logged_us = 0; /* 0 until the first failure */
    for (;;) {
        enum err e = join_request_try(j, result, errmsg);
        if (e == ERR_OK || is_permanent_error(e)) {
            return e;
        }
        uint64_t now_us = clock_now_us(&clock);
        if (logged_us == 0) {
            notify_systemd("READY=1"); /* Do not block system boot while other nodes are down. */
        }
        if (logged_us == 0 || now_us - logged_us >= LOG_INTERVAL_US) {
            logged_us = now_us;
            log_warn(log, "cannot join the cluster yet; retrying",
                     log_text("reason", errmsg->text));
        }
        usleep(RETRY_DELAY_US);
    }
}
