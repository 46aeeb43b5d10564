#include "net/http/grpc_socket.h"

#include <stdlib.h>
#include <sys/queue.h>
#include <sys/socket.h>

#include <event2/buffer.h>
#include <event2/event.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "net/socket.h"

enum {
    /* Maximum input processed per step. With header compression, this amount can contain a few
     * hundred requests. */
    STEP_BYTES = 4 << 10,
    STEPS_US = 2000, /* per round, for all sockets */
    INPUT_BYTES_MAX = 16 << 10,
    OUTPUT_BYTES_MAX = 96 << 10,
    KEEPALIVE_S = 120,
    WRITE_TIMEOUT_S = 60,
};

struct grpc_socket {
    struct grpc_socket_options options;
    struct grpc_session *session;
    bool is_scheduled;
    TAILQ_ENTRY(grpc_socket) link;
};

struct grpc_steps {
    struct loop *loop;
    TAILQ_HEAD(socket_list, grpc_socket) scheduled;
};

void grpc_socket_schedule(struct grpc_socket *s)
{
    if (s->options.applicant != NULL && applicant_has_entered(s->options.applicant)) {
        applicant_request_step(s->options.applicant);
    } else if (!s->is_scheduled) {
        s->is_scheduled = true;
        TAILQ_INSERT_TAIL(&s->options.steps->scheduled, s, link);
        loop_schedule(s->options.steps->loop, LOOP_INTAKE);
    }
}

static void unschedule(struct grpc_socket *s)
{
    if (s->is_scheduled) {
        s->is_scheduled = false;
        TAILQ_REMOVE(&s->options.steps->scheduled, s, link);
    }
}

/* Returns NULL, or the reason why the connection must be closed. */
static const char *process_input(struct grpc_socket *s)
{
    uint8_t data[STEP_BYTES];
    struct evbuffer *in = bufferevent_get_input(s->options.bev);
    int size = evbuffer_remove(in, data, sizeof data);
    if (evbuffer_get_length(in) > 0) {
        grpc_socket_schedule(s);
    }
    return size > 0 ? grpc_session_receive(s->session, bytes_of(data, (size_t)size)) : NULL;
}

static size_t queued_bytes(const struct grpc_socket *s)
{
    return evbuffer_get_length(bufferevent_get_output(s->options.bev));
}

/* Writes directly if possible, which saves an event loop iteration and two epoll updates. */
static void write_frames(struct grpc_socket *s, struct bytes frames)
{
    size_t sent = 0;
    if (!s->options.encrypted) {
        ssize_t result =
            send(bufferevent_getfd(s->options.bev), frames.data, frames.size, MSG_NOSIGNAL);
        sent = result > 0 ? (size_t)result : 0; /* The bufferevent reports errors. */
    }
    if (sent < frames.size) {
        bufferevent_write(s->options.bev, frames.data + sent, frames.size - sent);
    } else if (sent >= OUTPUT_BYTES_MAX) {
        /* The session may have more output, and no write callback follows a direct write. */
        grpc_socket_schedule(s);
    }
}

/* Returns false if the session has terminated and all of its output is written. */
static bool process_output(struct grpc_socket *s)
{
    struct buffer frames = {0};
    if (queued_bytes(s) > 0) {
        return true; /* on_ready() schedules a step when those bytes have been written. */
    }
    bool is_open = grpc_session_send(s->session, OUTPUT_BYTES_MAX, &frames);
    if (frames.size > 0) {
        write_frames(s, buffer_bytes(&frames));
    }
    buffer_close(&frames);
    return is_open || queued_bytes(s) > 0;
}

void grpc_socket_step(struct grpc_socket *s)
{
    const struct grpc_socket_options *o = &s->options;
    const char *failure = process_input(s);
    bool is_open = failure == NULL && process_output(s);
    struct grpc_usage usage = grpc_session_usage(s->session);
    usage.unsent_bytes += queued_bytes(s);
    if (!is_open || !o->on_usage(o->session.ctx, &usage)) {
        o->on_end(o->session.ctx, failure);
    }
}

static void move_to_back(struct socket_list *queue, share_id user)
{
    struct socket_list moved = TAILQ_HEAD_INITIALIZER(moved);
    for (struct grpc_socket *s = TAILQ_FIRST(queue), *next; s != NULL; s = next) {
        next = TAILQ_NEXT(s, link);
        if (*s->options.user == user) {
            TAILQ_REMOVE(queue, s, link);
            TAILQ_INSERT_TAIL(&moved, s, link);
        }
    }
    TAILQ_CONCAT(queue, &moved, link);
}

/* Runs the scheduled steps for up to STEPS_US. If the time runs out, all sockets of the user who
 * had the last step move to the back, so that a user with many sockets cannot delay the others. */
static void run_steps(void *ctx)
{
    struct grpc_steps *steps = ctx;
    if (TAILQ_EMPTY(&steps->scheduled)) {
        return;
    }
    const struct clock_port clock = loop_clock();
    const uint64_t end_us = clock_now_us(&clock) + STEPS_US;
    struct grpc_socket *s;
    while ((s = TAILQ_FIRST(&steps->scheduled)) != NULL) {
        share_id user = *s->options.user; /* The step may free the socket. */
        unschedule(s);
        grpc_socket_step(s);
        if (clock_now_us(&clock) >= end_us) {
            move_to_back(&steps->scheduled, user);
            loop_skip_wait(steps->loop);
            return;
        }
    }
}

struct grpc_steps *grpc_steps_new(struct loop *loop)
{
    struct grpc_steps *steps = NEW(struct grpc_steps);
    steps->loop = loop;
    TAILQ_INIT(&steps->scheduled);
    loop_at_round_end(loop, LOOP_INTAKE, run_steps, steps);
    return steps;
}

void grpc_steps_free(struct grpc_steps *steps)
{
    ASSERT(TAILQ_EMPTY(&steps->scheduled));
    loop_at_round_end_remove(steps->loop, LOOP_INTAKE, run_steps, steps);
    free(steps);
}

static void on_ready(struct bufferevent *bev, void *ctx)
{
    (void)bev;
    struct grpc_socket *s = ctx;
    loop_limit_client_events(s->options.steps->loop);
    grpc_socket_schedule(s);
}

static void on_event(struct bufferevent *bev, short what, void *ctx)
{
    (void)bev;
    const struct grpc_socket *s = ctx;
    if ((what & (BEV_EVENT_EOF | BEV_EVENT_ERROR | BEV_EVENT_TIMEOUT)) != 0) {
        s->options.on_end(s->options.session.ctx, NULL);
    }
}

struct grpc_socket *grpc_socket_new(const struct grpc_socket_options *options)
{
    struct bufferevent *bev = options->bev;
    struct grpc_socket *s = NEW(struct grpc_socket);
    s->options = *options;
    s->session = grpc_session_new(&options->session);
    socket_set_keepalive(bufferevent_getfd(bev), KEEPALIVE_S);
    bufferevent_setcb(bev, on_ready, on_ready, on_event, s);
    bufferevent_set_timeouts(bev, NULL, &(struct timeval){.tv_sec = WRITE_TIMEOUT_S});
    bufferevent_setwatermark(bev, EV_READ, 0, INPUT_BYTES_MAX);
    bufferevent_set_max_single_write(bev, OUTPUT_BYTES_MAX);
    bufferevent_enable(bev, EV_WRITE);
    grpc_socket_schedule(s);
    return s;
}

void grpc_socket_free(struct grpc_socket *s)
{
    if (s != NULL) {
        bufferevent_setcb(s->options.bev, NULL, NULL, NULL, NULL);
        grpc_session_free(s->session);
        unschedule(s);
        free(s);
    }
}
