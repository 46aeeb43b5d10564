#include "net/rpc/client.h"

#include <errno.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "net/rpc/refusal.h"
#include "net/socket.h"
#include "net/stream.h"
#include "net/wrong_port.h"
#include "os/loop.h"
#include "wire/reader.h"

enum { READ_BYTES = 64 * 1024, MESSAGE_BYTES_MAX = 256 << 20, NOTICE_BYTES_MAX = 200 };
#define NO_DEADLINE UINT64_MAX
#define REFUSAL_REMEDY                                                                        \
    "The node is running. Look for a client that leaks connections. Its client port and its " \
    "local socket have separate limits"

struct rpc_client {
    struct stream stream;
    struct tls *tls; /* NULL: no TLS */
    int cancel_fd;   /* -1: none */
    char address[ADDRESS_TEXT_MAX];
    struct clock_port clock;
    uint32_t next_msgid;
    struct buffer out;
    struct buffer in;
    size_t in_used; /* input bytes already returned as messages */
    struct rpc_scan scan;
    bool is_rpc;     /* the server has sent at least the start of a message */
    bool wrong_port; /* not a client port, so no request was executed */
};

/* ---- waiting --------------------------------------------------------------------------------- */

/* Returns NO_DEADLINE if the sum would overflow. */
static uint64_t deadline_after(const struct rpc_client *c, uint64_t timeout_us)
{
    uint64_t now_us = clock_now_us(&c->clock);
    return timeout_us > UINT64_MAX - now_us ? NO_DEADLINE : now_us + timeout_us;
}

static uint64_t time_left_us(uint64_t now_us, uint64_t deadline_us)
{
    return deadline_us > now_us ? deadline_us - now_us : 0;
}

/* Waits for poll events on the socket, which take precedence over a cancellation. Errors: TIMEOUT,
 * CANCELED, IO. */
static enum err wait_for(struct rpc_client *c, short events, uint64_t deadline_us,
                         struct errmsg *errmsg)
{
    for (;;) {
        uint64_t left_us = time_left_us(clock_now_us(&c->clock), deadline_us);
        struct timespec left = {.tv_sec = (time_t)(left_us / 1000000),
                                .tv_nsec = (long)(left_us % 1000000) * 1000};
        bool forever = deadline_us == NO_DEADLINE;
        struct pollfd p[] = {{.fd = c->stream.fd, .events = events},
                             {.fd = c->cancel_fd, .events = POLLIN}};
        int ready = ppoll(p, 2, forever ? NULL : &left, NULL);
        if (ready > 0) {
            return p[0].revents != 0 ? ERR_OK : err_format(errmsg, ERR_CANCELED, "canceled");
        }
        if (ready == 0) {
            return err_format(errmsg, ERR_TIMEOUT, "timed out waiting for %s", c->address);
        }
        if (errno != EINTR) {
            return err_format(errmsg, ERR_IO, "poll: %s", strerror(errno));
        }
    }
}

/* ---- connecting ------------------------------------------------------------------------------ */

static enum err run_tls_handshake(struct rpc_client *c, struct rpc_client_keys keys,
                                  uint64_t deadline_us, struct errmsg *errmsg)
{
    struct errmsg reason = {""};
    uint8_t hash[TLS_HASH_BYTES];
    enum err e = tls_new(keys.own, &c->tls, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    c->stream.tls = tls_stream_new(c->tls, c->stream.fd, TLS_ROLE_CLIENT);
    while ((e = tls_stream_handshake(c->stream.tls, &reason)) == ERR_BUSY) {
        e = wait_for(c, stream_wants_write(&c->stream) ? POLLIN | POLLOUT : POLLIN, deadline_us,
                     errmsg);
        if (e != ERR_OK) {
            return e;
        }
    }
    if (tls_stream_is_refused(c->stream.tls)) {
        return err_format(
            errmsg, ERR_BUSY,
            "%s: too many connections: all that limits.clients allows are in use. " REFUSAL_REMEDY,
            c->address);
    }
    if (e != ERR_OK) {
        return err_format(errmsg, e, "%s: %s", c->address, reason.text);
    }
    if (!tls_stream_key(c->stream.tls, hash) || !tls_hashes_contain(keys.trusted, hash)) {
        return err_format(
            errmsg, ERR_UNREACHABLE,
            "%s presented an untrusted key: the node is in another cluster or was replaced "
            "(moonkeeper users refresh), or the connection is being intercepted",
            c->address);
    }
    return ERR_OK;
}

/* Replaces the socket with a connection to the next address in the list. */
static enum err connect_next(struct rpc_client *c, struct address_list *list, uint64_t deadline_us,
                             struct errmsg *errmsg)
{
    stream_close(&c->stream);
    c->stream.fd = socket_connect_next(list);
    int errnum = errno;
    if (c->stream.fd >= 0) {
        /* Divide the remaining time so that an unresponsive address cannot use all of it. */
        uint64_t now_us = clock_now_us(&c->clock);
        uint64_t left_us = time_left_us(now_us, deadline_us);
        uint64_t attempts = address_list_remaining(list) + 1; /* including this one */
        enum err e = wait_for(c, POLLOUT, now_us + left_us / attempts, errmsg);
        if (e != ERR_OK) {
            return e;
        }
        errnum = socket_connect_result(c->stream.fd);
    }
    if (errnum != 0) {
        return err_format(errmsg, ERR_UNREACHABLE, "cannot reach %s: %s", c->address,
                          strerror(errnum));
    }
    return ERR_OK;
}

/* Tries each address of the host until one accepts the connection. */
static enum err connect_to_host(struct rpc_client *c, const struct address *host,
                                uint64_t deadline_us, struct errmsg *errmsg)
{
    struct address_list list;
    enum err e = address_resolve(host, &list, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    do {
        e = connect_next(c, &list, deadline_us, errmsg);
    } while (e != ERR_OK && address_list_remaining(&list) > 0);
    return e;
}

enum err rpc_client_open(const struct address *address, struct rpc_client_keys keys,
                         uint64_t timeout_us, struct rpc_client **out, struct errmsg *errmsg)
{
    return rpc_client_open_cancelable(address, keys, timeout_us, -1, out, errmsg);
}

enum err rpc_client_open_cancelable(const struct address *address, struct rpc_client_keys keys,
                                    uint64_t timeout_us, int cancel_fd, struct rpc_client **out,
                                    struct errmsg *errmsg)
{
    struct rpc_client *c = NEW(struct rpc_client);
    c->clock = loop_clock();
    c->stream.fd = -1;
    c->cancel_fd = cancel_fd;
    address_text(address, c->address);
    uint64_t deadline_us = deadline_after(c, timeout_us);
    enum err e = connect_to_host(c, address, deadline_us, errmsg);
    if (e != ERR_OK) {
        goto fail;
    }
    if (keys.trusted != NULL && keys.trusted->all.size > 0) {
        e = run_tls_handshake(c, keys, deadline_us, errmsg);
        if (e != ERR_OK) {
            goto fail;
        }
    }
    *out = c;
    return ERR_OK;
fail:
    rpc_client_close(c);
    return e;
}

void rpc_client_set_cancel_fd(struct rpc_client *c, int fd)
{
    c->cancel_fd = fd;
}

struct stream *rpc_client_stream(struct rpc_client *c)
{
    return &c->stream;
}

bool rpc_client_certificate(const struct rpc_client *c, struct buffer *pem)
{
    return c->stream.tls != NULL && tls_stream_ca_certificate(c->stream.tls, pem);
}

void rpc_client_close(struct rpc_client *c)
{
    if (c == NULL) {
        return;
    }
    stream_close(&c->stream);
    tls_free(c->tls);
    buffer_close(&c->out);
    buffer_close(&c->in);
    free(c);
}

/* ---- messages -------------------------------------------------------------------------------- */

uint32_t rpc_client_queue(struct rpc_client *c, const char *method, struct bytes params)
{
    uint32_t msgid = c->next_msgid++;
    rpc_write_request(&c->out, msgid, bytes_of_string(method), params);
    return msgid;
}

static enum err receive_bytes(struct rpc_client *c, uint64_t deadline_us, struct errmsg *errmsg)
{
    for (;;) {
        uint8_t *place = buffer_reserve(&c->in, READ_BYTES);
        ssize_t n = stream_read_some(&c->stream, place, READ_BYTES);
        if (n > 0) {
            c->in.size += (size_t)n;
            return ERR_OK;
        }
        if (n == 0) {
            return err_format(errmsg, ERR_UNREACHABLE, "%s closed the connection", c->address);
        }
        if (errno == EAGAIN) {
            enum err e = wait_for(c, POLLIN, deadline_us, errmsg);
            if (e != ERR_OK) {
                return e;
            }
        } else if (errno != EINTR) {
            return err_format(errmsg, ERR_UNREACHABLE, "lost connection to %s: %s", c->address,
                              strerror(errno));
        }
    }
}

/* Sets c->wrong_port, and returns the error for a response that is not MessagePack-RPC. */
static enum err report_wrong_protocol(struct rpc_client *c, struct bytes reply,
                                      struct errmsg *errmsg)
{
    static const char http[] = "HTTP/";
    c->wrong_port = true;
    bool is_http = reply.size >= sizeof http - 1 && memcmp(reply.data, http, sizeof http - 1) == 0;
    return err_format(errmsg, ERR_UNREACHABLE,
                      is_http ? "%s is an HTTP port, not a client port"
                              : "%s is not a client port: the response is not MessagePack-RPC",
                      c->address);
}

/* Returns the error for a notification that replaces all responses, or ERR_OK for any other
 * message. Such notices are defined in net/wrong_port.h and net/rpc/refusal.h. */
static enum err check_notice(struct rpc_client *c, const struct rpc_message *m,
                             struct errmsg *errmsg)
{
    const bool is_refusal = m->type == RPC_NOTIFY && bytes_is(m->method, RPC_REFUSAL_METHOD);
    const bool is_wrong_port = m->type == RPC_NOTIFY && bytes_is(m->method, WRONG_PORT_METHOD);
    if (!is_refusal && !is_wrong_port) {
        return ERR_OK;
    }
    struct reader r = reader_of(m->params);
    read_array_of(&r, 1);
    const struct bytes message = read_str(&r, NOTICE_BYTES_MAX);
    const int size = r.err == ERR_OK ? (int)message.size : 0;
    if (is_refusal) {
        return err_format(errmsg, ERR_BUSY, "%s: %.*s. " REFUSAL_REMEDY, c->address, size,
                          (const char *)message.data);
    }
    c->wrong_port = true;
    return err_format(errmsg, ERR_UNREACHABLE, "%s rejected the request: %.*s", c->address, size,
                      (const char *)message.data);
}

/* Returns the input that has not been returned as a message yet. */
static struct bytes unused_input(const struct rpc_client *c)
{
    if (c->in_used == 0) { /* Avoids arithmetic on the NULL of an empty buffer. */
        return buffer_bytes(&c->in);
    }
    return bytes_of(c->in.data + c->in_used, c->in.size - c->in_used);
}

/* Consumes the next message of the buffered input. Errors: TRUNCATED if more input is needed, and
 * the others of rpc_scan() and rpc_decode(). */
static enum err parse_message(struct rpc_client *c, struct rpc_message *out)
{
    const struct bytes input = unused_input(c);
    size_t size = 0;
    enum err e = rpc_scan(&c->scan, input, MESSAGE_BYTES_MAX, READER_DEPTH_MAX, &size);
    if (e == ERR_OK || c->scan.position > 0) {
        c->is_rpc = true;
    }
    if (e != ERR_OK) {
        return e;
    }
    c->in_used += size;
    return rpc_decode(bytes_of(input.data, size), out);
}

/* Returns the error for input that parse_message() has rejected with e. */
static enum err report_malformed_input(struct rpc_client *c, enum err e, struct errmsg *errmsg)
{
    if (!c->is_rpc) {
        return report_wrong_protocol(c, unused_input(c), errmsg);
    }
    return err_format(errmsg, ERR_UNREACHABLE, "cannot read the response from %s: %s", c->address,
                      err_message(e));
}

static enum err receive_until(struct rpc_client *c, uint64_t deadline_us, struct rpc_message *out,
                              struct errmsg *errmsg)
{
    for (;;) {
        enum err e = parse_message(c, out);
        if (e == ERR_OK) {
            return check_notice(c, out, errmsg);
        }
        if (e != ERR_TRUNCATED) {
            return report_malformed_input(c, e, errmsg);
        }
        buffer_consume(&c->in, c->in_used); /* This invalidates previously returned views. */
        c->in_used = 0;
        e = receive_bytes(c, deadline_us, errmsg);
        if (e != ERR_OK) {
            return e;
        }
    }
}

enum err rpc_client_receive(struct rpc_client *c, uint64_t timeout_us, struct rpc_message *out,
                            struct errmsg *errmsg)
{
    return receive_until(c, deadline_after(c, timeout_us), out, errmsg);
}

/* A node that refuses a connection closes it at once, so a write can fail before its notice is read. */
static enum err report_failed_write(struct rpc_client *c, int error, struct errmsg *errmsg)
{
    struct rpc_message notice;
    if (!c->is_rpc && receive_until(c, 0, &notice, errmsg) == ERR_BUSY) {
        return ERR_BUSY;
    }
    return err_format(errmsg, ERR_UNREACHABLE, "lost connection to %s: %s", c->address,
                      strerror(error));
}

static enum err flush_until(struct rpc_client *c, uint64_t deadline_us, struct errmsg *errmsg)
{
    size_t sent = 0;
    enum err e = ERR_OK;
    while (sent < c->out.size && e == ERR_OK) {
        ssize_t n = stream_write_some(&c->stream, c->out.data + sent, c->out.size - sent);
        if (n >= 0) {
            sent += (size_t)n;
        } else if (errno == EAGAIN) {
            e = wait_for(c, POLLOUT, deadline_us, errmsg);
        } else if (errno != EINTR) {
            e = report_failed_write(c, errno, errmsg);
        }
    }
    buffer_consume(&c->out, sent);
    return e;
}

enum err rpc_client_flush(struct rpc_client *c, uint64_t timeout_us, struct errmsg *errmsg)
{
    return flush_until(c, deadline_after(c, timeout_us), errmsg);
}

/* ---- calls ----------------------------------------------------------------------------------- */

static enum err decode_response(const struct rpc_message *m, struct rpc_outcome *out,
                                struct errmsg *errmsg)
{
    if (rpc_is_nil(m->error)) {
        out->result = m->result;
        return ERR_OK;
    }
    if (rpc_error_decode(m->error, &out->error) != ERR_OK) {
        return err_format(errmsg, ERR_INVALID, "malformed error response from server");
    }
    return err_format(errmsg, rpc_error_code(&out->error), "%.*s", (int)out->error.message.size,
                      (const char *)out->error.message.data);
}

enum err rpc_client_call(struct rpc_client *c, const char *method, struct bytes params,
                         uint64_t timeout_us, struct rpc_outcome *out, struct errmsg *errmsg)
{
    *out = (struct rpc_outcome){0};
    uint64_t deadline_us = deadline_after(c, timeout_us);
    uint32_t msgid = rpc_client_queue(c, method, params);
    size_t queued = c->out.size;
    enum err e = flush_until(c, deadline_us, errmsg);
    if (e != ERR_OK) {
        bool has_sent_some = c->out.size < queued;
        return has_sent_some && e == ERR_UNREACHABLE ? ERR_OUTCOME_UNKNOWN : e;
    }
    /* Skip notifications, and the responses to earlier requests. */
    struct rpc_message m = {0};
    do {
        e = receive_until(c, deadline_us, &m, errmsg);
        if (e != ERR_OK) {
            return e == ERR_UNREACHABLE && !c->wrong_port ? ERR_OUTCOME_UNKNOWN : e;
        }
    } while (m.type != RPC_RESPONSE || m.msgid != msgid);
    return decode_response(&m, out, errmsg);
}
