/* Restores an outbound link as soon as a network outage ends.
 *
 * TCP doubles the interval between its retransmissions, so a connection can stay silent for as long
 * again as the outage has lasted. While a peer's host acknowledges nothing, this module therefore
 * makes fresh connection attempts at short intervals. The first that succeeds takes over the link.
 *
 * The attempts run beside the link's own connection and redialing, so a failed attempt costs the
 * link nothing. They use the last working address, because DNS may be unreachable too. */
#include "net/peer/links_internal.h"

#include <errno.h>
#include <unistd.h>

#include "base/min.h"
#include "net/socket.h"

enum {
    TIMEOUTS_MIN = 2, /* A single retransmission timeout is routine on a lossy link. */
    /* The interval is a fraction of the outage so far, so that a dead host gets few packets. */
    OUTAGE_PER_INTERVAL = 50,
    INTERVAL_US_MIN = 40000,
    INTERVAL_US_MAX = 500000,
};

/* Returns true if the link is down, or if the peer's host has stopped acknowledging data. The
 * kernel of a paused or busy peer still does so, and its connection is therefore kept. */
static bool needs_new_connection(const struct link_out *o)
{
    if (o->state != LINK_UP) {
        return true;
    }
    return socket_measure_path(o->stream.fd).timeouts >= TIMEOUTS_MIN;
}

static uint64_t compute_interval_us(const struct link_out *o)
{
    uint64_t outage_us = links_now_us(o->links) - o->rescue.started_us;
    uint64_t interval_us = min_u64(outage_us / OUTAGE_PER_INTERVAL, INTERVAL_US_MAX);
    /* Each attempt cancels the previous one, which must have had the time to succeed. */
    uint64_t shortest_us = max_u64(INTERVAL_US_MIN, 2 * o->rescue.round_trip_us);
    return max_u64(interval_us, shortest_us);
}

/* Ends the current attempt and returns its socket, which the caller then owns. */
static int detach_attempt(struct link_rescue *r)
{
    int fd = event_get_fd(r->attempt);
    event_free(r->attempt);
    r->attempt = NULL;
    return fd;
}

static void cancel_attempt(struct link_rescue *r)
{
    if (r->attempt != NULL) {
        close(detach_attempt(r));
    }
}

static void on_attempt_done(evutil_socket_t fd, short what, void *ctx)
{
    (void)what;
    struct link_out *o = ctx;
    int errnum = socket_connect_result(fd);
    if (errnum == ECONNREFUSED) {
        link_rescue_stop(o); /* The network works. The peer will dial this node when it starts. */
    } else if (errnum == 0 && needs_new_connection(o)) {
        link_out_replace_take(o, detach_attempt(&o->rescue));
    } else {
        cancel_attempt(&o->rescue);
    }
}

static void on_timer(void *ctx)
{
    struct link_out *o = ctx;
    struct link_rescue *r = &o->rescue;
    cancel_attempt(r);
    loop_timer_set(r->timer, compute_interval_us(o));
    if (!needs_new_connection(o)) {
        return;
    }
    int fd = socket_connect(&r->address);
    if (fd >= 0) {
        r->attempt = links_event(o->links, fd, EV_WRITE, on_attempt_done, o);
        event_add(r->attempt, NULL);
    }
}

void link_rescue_init(struct link_out *o)
{
    o->rescue.timer = loop_timer_new(o->links->loop, on_timer, o);
}

void link_rescue_start(struct link_out *o)
{
    struct link_rescue *r = &o->rescue;
    if (r->is_active) {
        return;
    }
    r->address.size = sizeof r->address.storage;
    if (getpeername(o->stream.fd, (struct sockaddr *)&r->address.storage, &r->address.size) != 0) {
        return; /* The connection has just been reset. */
    }
    r->is_active = true;
    r->started_us = links_now_us(o->links);
    r->round_trip_us = socket_measure_path(o->stream.fd).round_trip_us;
    loop_timer_set(r->timer, 0);
}

void link_rescue_stop(struct link_out *o)
{
    o->rescue.is_active = false;
    cancel_attempt(&o->rescue);
    loop_timer_stop(o->rescue.timer);
}

void link_rescue_close(struct link_out *o)
{
    cancel_attempt(&o->rescue);
    loop_timer_free(o->rescue.timer);
}
