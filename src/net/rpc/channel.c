#include "net/rpc/channel.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/queue.h>
#include <sys/socket.h>
#include <unistd.h>

#include <event2/event.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/lifecycle.h"
#include "net/socket.h"
#include "wire/rpc.h"

enum { READ_BYTES = 64 * 1024, MESSAGE_BYTES_MAX = 256 << 20 };

struct pending_call {
    TAILQ_ENTRY(pending_call) entry;
    struct rpc_channel *channel;
    uint32_t msgid;
    rpc_reply_fn *reply;
    void *ctx;
    struct loop_timer *timeout; /* NULL: none */
};

enum channel_state {
    CHANNEL_CONNECTING,
    CHANNEL_CONNECTED,
    CHANNEL_FAILING, /* The socket has failed, and on_broken() has yet to be called. */
    CHANNEL_BROKEN,  /* The failure has been reported. Every further call fails. */
    CHANNEL_CLOSED,  /* The owner has closed the channel, which is freed when no longer busy. */
};

struct rpc_channel {
    struct loop *loop;
    struct rpc_channel_callbacks callbacks;
    enum channel_state state;
    int fd;        /* -1 unless the channel is open */
    uint32_t busy; /* depth of running callbacks, which may close the channel */
    struct event *readable;
    struct event *writable;
    struct loop_timer *failure_timer; /* reports a failure from the loop, outside of API calls */
    struct rpc_scan scan;
    struct buffer in, out;
    uint32_t next_msgid;
    TAILQ_HEAD(, pending_call) calls;
};

static void set_state(struct rpc_channel *c, enum channel_state state)
{
    static const uint32_t successors[] = {
        [CHANNEL_CONNECTING] = TO(CHANNEL_CONNECTED) | TO(CHANNEL_FAILING) | TO(CHANNEL_CLOSED),
        [CHANNEL_CONNECTED] = TO(CHANNEL_FAILING) | TO(CHANNEL_CLOSED),
        [CHANNEL_FAILING] = TO(CHANNEL_BROKEN) | TO(CHANNEL_CLOSED),
        [CHANNEL_BROKEN] = TO(CHANNEL_CLOSED),
        [CHANNEL_CLOSED] = 0,
    };
    ASSERT(lifecycle_allows(successors, c->state, state));
    c->state = state;
}

static bool is_open(const struct rpc_channel *c)
{
    return c->state == CHANNEL_CONNECTING || c->state == CHANNEL_CONNECTED;
}

/* ---- closing --------------------------------------------------------------------------------- */

static void free_if_unused(struct rpc_channel *c)
{
    if (c->state != CHANNEL_CLOSED || c->busy > 0) {
        return;
    }
    ASSERT(TAILQ_EMPTY(&c->calls));
    loop_timer_free(c->failure_timer);
    buffer_close(&c->in);
    buffer_close(&c->out);
    free(c);
}

static void complete_call(struct pending_call *call, const struct rpc_reply *reply)
{
    TAILQ_REMOVE(&call->channel->calls, call, entry);
    loop_timer_free(call->timeout);
    call->reply(call->ctx, reply);
    free(call);
}

/* Closes the socket and fails the pending calls. The caller must have incremented c->busy. */
static void disconnect(struct rpc_channel *c)
{
    if (c->fd >= 0) {
        event_free(c->readable);
        event_free(c->writable);
        close(c->fd);
        c->fd = -1;
    }
    const struct rpc_reply gone = {.err = ERR_UNREACHABLE, .message = "connection lost"};
    /* Fail only the current calls, because callbacks may keep adding new ones. The failure timer
     * takes care of those. */
    uint32_t first_new_msgid = c->next_msgid;
    struct pending_call *call;
    /* NOLINTNEXTLINE(clang-analyzer-unix.Malloc): the previous head was unlinked */
    while ((call = TAILQ_FIRST(&c->calls)) != NULL && call->msgid != first_new_msgid) {
        complete_call(call, &gone);
    }
}

/* Disconnects, and tells the owner unless that was done before. May free the channel. */
static void fail_channel(struct rpc_channel *c)
{
    if (is_open(c)) {
        set_state(c, CHANNEL_FAILING);
    }
    c->busy++;
    disconnect(c);
    if (c->state == CHANNEL_FAILING) { /* The callback of a call may have closed the channel. */
        set_state(c, CHANNEL_BROKEN);
        if (c->callbacks.on_broken != NULL) {
            c->callbacks.on_broken(c->callbacks.ctx);
        }
    }
    c->busy--;
    free_if_unused(c);
}

void rpc_channel_close(struct rpc_channel *c)
{
    if (c == NULL) {
        return;
    }
    set_state(c, CHANNEL_CLOSED);
    c->busy++;
    disconnect(c);
    c->busy--;
    free_if_unused(c);
}

/* ---- input ----------------------------------------------------------------------------------- */

static const char *copy_text(struct bytes text, char *out, size_t capacity)
{
    snprintf(out, capacity, "%.*s", (int)text.size, text.size > 0 ? (const char *)text.data : "");
    return out;
}

static struct pending_call *find_call(const struct rpc_channel *c, uint32_t msgid)
{
    struct pending_call *call;
    TAILQ_FOREACH (call, &c->calls, entry) {
        if (call->msgid == msgid) {
            return call;
        }
    }
    return NULL;
}

static void handle_response(struct rpc_channel *c, const struct rpc_message *m)
{
    struct pending_call *call = find_call(c, m->msgid);
    if (call == NULL) {
        return; /* The call has timed out. */
    }
    struct rpc_reply reply = {.result = m->result};
    struct rpc_error error;
    char message[512], leader[ADDRESS_TEXT_MAX];
    if (!rpc_is_nil(m->error)) {
        reply = (struct rpc_reply){.err = ERR_INVALID, .message = "malformed error response"};
        if (rpc_error_decode(m->error, &error) == ERR_OK) {
            reply.err = rpc_error_code(&error);
            reply.message = copy_text(error.message, message, sizeof message);
            reply.result = error.data;
            reply.leader =
                error.leader.size > 0 ? copy_text(error.leader, leader, sizeof leader) : NULL;
        }
    }
    complete_call(call, &reply);
}

static void handle_message(struct rpc_channel *c, const struct rpc_message *m)
{
    if (m->type == RPC_RESPONSE) {
        handle_response(c, m);
    } else if (m->type == RPC_NOTIFY && c->callbacks.on_notify != NULL) {
        c->callbacks.on_notify(c->callbacks.ctx, m->method, m->params);
    }
}

/* Dispatches all complete buffered messages. Errors: INVALID, TOO_LARGE. */
static enum err dispatch_input(struct rpc_channel *c)
{
    size_t used = 0;
    enum err e = ERR_OK;
    while (used < c->in.size && is_open(c)) {
        struct bytes rest = bytes_of(c->in.data + used, c->in.size - used);
        size_t size = 0;
        struct rpc_message m;
        e = rpc_scan(&c->scan, rest, MESSAGE_BYTES_MAX, READER_DEPTH_MAX, &size);
        if (e != ERR_OK) {
            break;
        }
        e = rpc_decode(bytes_of(rest.data, size), &m);
        if (e != ERR_OK) {
            break;
        }
        used += size;
        handle_message(c, &m);
    }
    buffer_consume(&c->in, used);
    return e == ERR_TRUNCATED ? ERR_OK : e;
}

static void on_readable(evutil_socket_t fd, short what, void *ctx)
{
    (void)what;
    struct rpc_channel *c = ctx;
    ssize_t got = recv(fd, buffer_reserve(&c->in, READ_BYTES), READ_BYTES, 0);
    if (got < 0 && (errno == EAGAIN || errno == EINTR)) {
        return;
    }
    if (got <= 0) {
        fail_channel(c);
        return;
    }
    c->in.size += (size_t)got;
    c->busy++;
    enum err e = dispatch_input(c);
    c->busy--;
    if (e != ERR_OK && is_open(c)) {
        fail_channel(c);
    } else {
        free_if_unused(c);
    }
}

/* ---- connecting and writing ------------------------------------------------------------------ */

static void mark_connected(struct rpc_channel *c)
{
    set_state(c, CHANNEL_CONNECTED);
    event_add(c->readable, NULL);
    c->busy++;
    if (c->callbacks.on_connected != NULL) {
        c->callbacks.on_connected(c->callbacks.ctx);
    }
    c->busy--;
    free_if_unused(c);
}

static void on_writable(evutil_socket_t fd, short what, void *ctx)
{
    (void)what;
    struct rpc_channel *c = ctx;
    if (c->state == CHANNEL_CONNECTING) {
        if (socket_connect_result(fd) != 0) {
            fail_channel(c);
            return;
        }
        if (c->out.size > 0) {
            event_add(c->writable, NULL);
        }
        mark_connected(c); /* Must come last, because it may free the channel. */
        return;
    }
    ssize_t sent = send(fd, c->out.data, c->out.size, MSG_NOSIGNAL);
    if (sent < 0 && errno != EAGAIN && errno != EINTR) {
        fail_channel(c);
        return;
    }
    buffer_consume(&c->out, sent > 0 ? (size_t)sent : 0);
    if (c->out.size > 0) {
        event_add(c->writable, NULL);
    }
}

static void on_failure_timer(void *ctx)
{
    fail_channel(ctx);
}

static struct event *new_event(struct rpc_channel *c, short what, event_callback_fn cb)
{
    struct event *event = event_new(loop_base(c->loop), c->fd, what, cb, c);
    ASSERT(event != NULL);
    return event;
}

struct rpc_channel *rpc_channel_open(struct loop *loop, const struct address *to,
                                     const struct rpc_channel_callbacks *callbacks)
{
    struct rpc_channel *c = NEW(struct rpc_channel);
    c->loop = loop;
    c->callbacks = *callbacks;
    TAILQ_INIT(&c->calls);
    c->failure_timer = loop_timer_new(loop, on_failure_timer, c);
    struct socket_address where;
    c->fd = address_resolve_numeric(to, &where) == ERR_OK ? socket_connect(&where) : -1;
    if (c->fd < 0) {
        set_state(c, CHANNEL_FAILING);
        loop_timer_set(c->failure_timer, 0);
    } else {
        c->readable = new_event(c, EV_READ | EV_PERSIST, on_readable);
        c->writable = new_event(c, EV_WRITE, on_writable);
        event_add(c->writable, NULL);
    }
    return c;
}

/* ---- calls ---------------------------------------------------------------------------------- */

static void on_timeout(void *ctx)
{
    struct pending_call *call = ctx;
    struct rpc_channel *c = call->channel;
    const struct rpc_reply late = {.err = ERR_TIMEOUT, .message = "request timed out"};
    c->busy++;
    complete_call(call, &late);
    c->busy--;
    free_if_unused(c);
}

void rpc_channel_call(struct rpc_channel *c, const char *method, struct bytes params,
                      uint64_t timeout_us, rpc_reply_fn *reply, void *ctx)
{
    ASSERT(c->state != CHANNEL_CLOSED);
    struct pending_call *call = NEW(struct pending_call);
    call->channel = c;
    call->msgid = c->next_msgid++;
    call->reply = reply;
    call->ctx = ctx;
    if (timeout_us > 0) {
        call->timeout = loop_timer_new(c->loop, on_timeout, call);
        loop_timer_set(call->timeout, timeout_us);
    }
    TAILQ_INSERT_TAIL(&c->calls, call, entry);
    if (!is_open(c)) {
        loop_timer_set(c->failure_timer, 0);
        return;
    }
    rpc_write_request(&c->out, call->msgid, bytes_of_string(method), params);
    if (c->state == CHANNEL_CONNECTED) {
        event_add(c->writable, NULL);
    }
}
