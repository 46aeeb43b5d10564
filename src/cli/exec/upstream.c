#include "cli/exec/upstream.h"

#include <errno.h>
#include <poll.h>
#include <string.h>

#include "cli/client/retry.h"
#include "net/socket.h"

enum {
    CONNECT_US = 1000000,
    TCP_TIMEOUT_S = 8, /* TCP timeout for an unreachable host */
};

void upstream_close(struct upstream *upstream)
{
    stream_close(&upstream->stream);
    upstream->stream = (struct stream){.fd = -1};
}

/* Drops the connection, and starts one to the target's next address. Returns false if none is
 * left. */
static bool connect_next(struct upstream *upstream)
{
    upstream_close(upstream);
    upstream->stream.fd = socket_connect_next(&upstream->addresses);
    upstream->state = UPSTREAM_CONNECTING;
    upstream->deadline_us = retry_now_us() + CONNECT_US;
    return upstream->stream.fd >= 0;
}

bool upstream_dial(struct upstream *upstream, const struct target *to)
{
    struct address address;
    if (address_split(to->address, 0, &address, NULL) != ERR_OK ||
        address_resolve(&address, &upstream->addresses, NULL) != ERR_OK) {
        upstream->addresses = (struct address_list){0};
    }
    upstream->to = *to;
    return connect_next(upstream);
}

static bool has_expected_key(const struct upstream *upstream)
{
    uint8_t hash[TLS_HASH_BYTES];
    char text[TLS_HASH_TEXT_MAX];
    return tls_stream_key(upstream->stream.tls, hash) &&
           strcmp(tls_hash_text(hash, text), upstream->to.key) == 0;
}

/* Handles a poll event on a connection that is not open yet. Errors: BUSY while the TLS handshake
 * is in progress, DENIED if the node has the wrong key, or the failure of the connection. */
static enum err run_handshake(struct tls *tls, struct upstream *upstream)
{
    if (upstream->state == UPSTREAM_CONNECTING) {
        if (socket_connect_result(upstream->stream.fd) != 0) {
            return ERR_UNREACHABLE;
        }
        socket_set_no_delay(upstream->stream.fd);
        socket_set_keepalive(upstream->stream.fd, TCP_TIMEOUT_S);
        socket_set_user_timeout(upstream->stream.fd, TCP_TIMEOUT_S * 1000);
        if (upstream->to.key[0] == 0) {
            return ERR_OK;
        }
        upstream->stream.tls = tls_stream_new(tls, upstream->stream.fd, TLS_ROLE_CLIENT);
        upstream->state = UPSTREAM_HANDSHAKE;
    }
    enum err e = tls_stream_handshake(upstream->stream.tls, NULL);
    if (e == ERR_OK && !has_expected_key(upstream)) {
        return ERR_DENIED;
    }
    return e;
}

enum err upstream_continue_connect(struct tls *tls, struct upstream *upstream, bool has_events)
{
    enum err e = has_events ? run_handshake(tls, upstream) : ERR_BUSY;
    if (e == ERR_OK) {
        upstream->state = UPSTREAM_OPEN;
        return ERR_OK;
    }
    if (e == ERR_BUSY) {
        if (retry_now_us() < upstream->deadline_us) {
            return ERR_BUSY;
        }
        e = ERR_TIMEOUT;
    }
    return connect_next(upstream) ? ERR_BUSY : e;
}

short upstream_events(const struct upstream *upstream)
{
    if (upstream->state == UPSTREAM_CONNECTING) {
        return POLLOUT;
    }
    return stream_wants_write(&upstream->stream) ? POLLIN | POLLOUT : POLLIN;
}

bool is_eof_or_error(ssize_t got)
{
    return got == 0 || (got < 0 && errno != EAGAIN && errno != EINTR);
}
