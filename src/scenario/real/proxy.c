#include "scenario/real/proxy.h"

#include <stdlib.h>
#include <sys/queue.h>
#include <sys/socket.h>
#include <unistd.h>

#include <event2/event.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "net/listener.h"
#include "net/peer/frames.h"
#include "net/socket.h"

enum {
    FRAME_BYTES_MAX = 64 << 20, /* nodes enforce their own limits */
    LANE_BYTES_MAX = 16 << 20,  /* buffer limit before applying backpressure */
    MESSAGE_TYPES = 8,          /* number of bits in enum target_message */
};

/* A frame awaiting its delivery time. */
struct delayed_frame {
    TAILQ_ENTRY(delayed_frame) entry;
    uint64_t due_us;
    struct slice frame; /* empty: a ping */
};

/* One end of a connection through the proxy. */
struct endpoint {
    int fd; /* -1: none */
    struct event *readable, *writable;
};

/* One direction of a proxied connection. */
struct lane {
    struct relay *relay;
    struct endpoint *from, *to;
    struct frame_reader reader;
    uint64_t frames;                            /* frames received */
    TAILQ_HEAD(delayed, delayed_frame) delayed; /* sorted by due_us */
    uint64_t last_due_us[LINK_STREAMS];         /* preserves order within each stream */
    size_t delayed_bytes;
    struct frame_queue queue; /* frames whose delay has elapsed but that are not yet written */
    struct loop_timer *timer; /* fires when the first delayed frame is due */
    bool read_paused;         /* reading paused for backpressure */
    bool blocked;             /* waiting for the socket to become writable */
    bool closed;              /* the sender closed the connection */
};

/* An accepted connection paired with its outgoing connection to the target. */
struct relay {
    TAILQ_ENTRY(relay) entry;
    struct proxy *proxy;
    struct endpoint client, target;
    bool connected; /* the target is connected */
    struct lane forward, reverse;
};

struct proxy {
    struct loop *loop;
    struct clock_port clock;
    struct socket_address target;
    struct listener *listener;
    struct link_rules rules;
    bool cut_forward, cut_reverse;
    struct target_rpcs rpcs[MESSAGE_TYPES]; /* indexed by the position of the type's bit */
    TAILQ_HEAD(, relay) relays;
    uint32_t relays_count;
    uint8_t scratch[FRAME_SCRATCH_BYTES];
};

static bool is_cut(const struct lane *l)
{
    const struct relay *r = l->relay;
    return l == &r->forward ? r->proxy->cut_forward : r->proxy->cut_reverse;
}

/* ---- frames in ------------------------------------------------------------------------------ */

/* Adds a reference to the frame to the lane's delayed frames. release_due() sets the timer. */
static void schedule_frame(struct lane *l, struct slice frame, const struct link_delivery *delivery)
{
    uint64_t due_us = clock_now_us(&l->relay->proxy->clock) + delivery->delay_us;
    if (delivery->stream != LINK_UNORDERED) {
        uint64_t *last_us = &l->last_due_us[delivery->stream];
        due_us = due_us < *last_us ? *last_us : due_us;
        *last_us = due_us;
    }
    struct delayed_frame *f = NEW(struct delayed_frame);
    f->due_us = due_us;
    f->frame = slice_ref(frame);
    l->delayed_bytes += FRAME_HEAD_BYTES + frame.size;
    struct delayed_frame *before = TAILQ_LAST(&l->delayed, delayed);
    while (before != NULL && before->due_us > due_us) {
        before = TAILQ_PREV(before, delayed, entry);
    }
    if (before == NULL) {
        TAILQ_INSERT_HEAD(&l->delayed, f, entry);
    } else {
        TAILQ_INSERT_AFTER(&l->delayed, before, f, entry);
    }
}

static void count_message(struct proxy *p, enum target_message type, size_t bytes)
{
    for (int i = 0; i < MESSAGE_TYPES; i++) {
        if ((unsigned)type == 1u << i) {
            p->rpcs[i].count++;
            p->rpcs[i].bytes += bytes;
        }
    }
}

static bool on_frame(void *ctx, struct slice frame)
{
    struct lane *l = ctx;
    struct relay *r = l->relay;
    struct proxy *p = r->proxy;
    l->frames++;
    /* The first frame is a handshake or an exit proof, and an empty frame is a ping. */
    const bool is_message = l == &r->forward && l->frames > 1 && frame.size > 0;
    if (!is_message) {
        struct link_delivery plain = link_rules_baseline(&p->rules);
        schedule_frame(l, frame, &plain);
        return true;
    }
    enum target_message type = link_message_type(slice_bytes(frame));
    count_message(p, type, frame.size);
    struct link_delivery deliveries[LINK_COPIES_MAX];
    uint32_t copies = link_rules_decide(&p->rules, type, deliveries);
    for (uint32_t i = 0; i < copies; i++) {
        schedule_frame(l, frame, &deliveries[i]);
    }
    return true;
}

/* ---- connection teardown --------------------------------------------------------------------- */

static void close_endpoint(struct endpoint *e)
{
    if (e->fd >= 0) {
        event_free(e->readable);
        event_free(e->writable);
        close(e->fd);
    }
    *e = (struct endpoint){.fd = -1};
}

static void close_lane(struct lane *l)
{
    struct delayed_frame *f;
    while ((f = TAILQ_FIRST(&l->delayed)) != NULL) {
        TAILQ_REMOVE(&l->delayed, f, entry);
        slice_close(&f->frame);
        free(f);
    }
    frame_reader_close(&l->reader);
    frame_queue_close(&l->queue);
    loop_timer_free(l->timer);
}

static void close_relay(struct relay *r)
{
    close_endpoint(&r->client);
    close_endpoint(&r->target);
    close_lane(&r->forward);
    close_lane(&r->reverse);
    TAILQ_REMOVE(&r->proxy->relays, r, entry);
    r->proxy->relays_count--;
    free(r);
}

/* ---- frames out ----------------------------------------------------------------------------- */

/* Moves the frames that are due to the write queue, and sets the timer for the next one. */
static void release_due(struct lane *l)
{
    uint64_t now_us = clock_now_us(&l->relay->proxy->clock);
    struct delayed_frame *f;
    while ((f = TAILQ_FIRST(&l->delayed)) != NULL && f->due_us <= now_us) {
        TAILQ_REMOVE(&l->delayed, f, entry);
        l->delayed_bytes -= FRAME_HEAD_BYTES + f->frame.size;
        frame_queue_push(&l->queue, f->frame);
        slice_close(&f->frame);
        free(f);
    }
    if (f != NULL) {
        loop_timer_set(l->timer, f->due_us - now_us);
    }
}

static size_t held_bytes(const struct lane *l)
{
    return l->delayed_bytes + l->queue.bytes;
}

static void update_backpressure(struct lane *l)
{
    if (l->closed || l->from->fd < 0) {
        return;
    }
    if (!l->read_paused && held_bytes(l) > LANE_BYTES_MAX) {
        l->read_paused = true;
        event_del(l->from->readable);
    } else if (l->read_paused && held_bytes(l) < LANE_BYTES_MAX / 2) {
        l->read_paused = false;
        event_add(l->from->readable, NULL);
    }
}

/* Writes queued frames until the socket is full. Returns false if the receiver has disconnected. */
static bool write_queue(struct lane *l)
{
    if (l->blocked) {
        return true;
    }
    enum err e = frame_queue_write(&l->queue, l->to->fd);
    if (e == ERR_BUSY) {
        l->blocked = true;
        event_add(l->to->writable, NULL);
        return true;
    }
    return e == ERR_OK;
}

/* Forwards the frames that are due. The receiver of l is the sender of the opposite lane. */
static void flush_lane(struct lane *l, struct lane *opposite)
{
    if (l->relay->connected && !is_cut(l) && !opposite->closed) {
        release_due(l);
        if (!write_queue(l)) {
            opposite->closed = true;
        }
    }
    update_backpressure(l);
}

/* Returns true if the sender has closed and all its data has been forwarded. */
static bool is_drained(const struct lane *l)
{
    return l->closed && !is_cut(l) && TAILQ_EMPTY(&l->delayed) && l->queue.count == 0;
}

/* Flushes both lanes and closes a finished connection. May free r, so call it last. */
static void flush_or_close(struct relay *r)
{
    flush_lane(&r->forward, &r->reverse);
    flush_lane(&r->reverse, &r->forward);
    const bool has_client_given_up = r->forward.closed && r->target.fd < 0;
    const bool have_both_closed = r->forward.closed && r->reverse.closed;
    if (has_client_given_up || have_both_closed || is_drained(&r->forward) ||
        is_drained(&r->reverse)) {
        close_relay(r);
    }
}

static void on_due(void *ctx)
{
    struct lane *l = ctx;
    flush_or_close(l->relay);
}

static void on_readable(evutil_socket_t fd, short what, void *ctx)
{
    (void)what;
    struct lane *l = ctx;
    enum err e =
        frame_reader_read(&l->reader, fd, l->relay->proxy->scratch, FRAME_BYTES_MAX, on_frame, l);
    if (e != ERR_OK) {
        l->closed = true;
        event_del(l->from->readable);
    }
    flush_or_close(l->relay);
}

static void on_writable(evutil_socket_t fd, short what, void *ctx)
{
    (void)what;
    struct lane *l = ctx;
    struct relay *r = l->relay;
    l->blocked = false;
    /* The target's socket first becomes writable when its connection attempt completes. */
    if (l == &r->forward && !r->connected) {
        if (socket_connect_result(fd) != 0) {
            close_relay(r);
            return;
        }
        r->connected = true;
        event_add(r->target.readable, NULL);
    }
    flush_or_close(r);
}

/* ---- connections ---------------------------------------------------------------------------- */

/* Registers a socket that is read by lane `in` and written by lane `out`. */
static void open_endpoint(struct endpoint *e, int fd, struct lane *in, struct lane *out)
{
    struct event_base *base = loop_base(in->relay->proxy->loop);
    e->fd = fd;
    e->readable = event_new(base, fd, EV_READ | EV_PERSIST, on_readable, in);
    e->writable = event_new(base, fd, EV_WRITE, on_writable, out);
    ASSERT(e->readable != NULL && e->writable != NULL);
}

static void init_lane(struct relay *r, struct lane *l, struct endpoint *from, struct endpoint *to)
{
    l->relay = r;
    l->from = from;
    l->to = to;
    TAILQ_INIT(&l->delayed);
    l->timer = loop_timer_new(r->proxy->loop, on_due, l);
}

/* Starts to connect to the target, unless that has been done already. While the link is cut, it is
 * left to proxy_cut(). On failure, frees r and returns false. */
static bool connect_or_close(struct relay *r)
{
    const struct proxy *p = r->proxy;
    if (r->target.fd >= 0 || p->cut_forward || p->cut_reverse) {
        return true;
    }
    int fd = socket_connect(&p->target);
    if (fd < 0) {
        close_relay(r);
        return false;
    }
    open_endpoint(&r->target, fd, &r->reverse, &r->forward);
    event_add(r->target.writable, NULL);
    return true;
}

static void on_accept(void *ctx, int fd, const struct socket_address *from)
{
    (void)from;
    struct proxy *p = ctx;
    struct relay *r = NEW(struct relay);
    r->proxy = p;
    r->target.fd = -1;
    init_lane(r, &r->forward, &r->client, &r->target);
    init_lane(r, &r->reverse, &r->target, &r->client);
    open_endpoint(&r->client, fd, &r->forward, &r->reverse);
    event_add(r->client.readable, NULL);
    TAILQ_INSERT_TAIL(&p->relays, r, entry);
    p->relays_count++;
    connect_or_close(r);
}

/* ---- the proxy ------------------------------------------------------------------------------ */

enum err proxy_open(struct loop *loop, const struct address *target,
                    const struct link_quality *quality, uint64_t seed, const struct log *log,
                    struct proxy **out, struct errmsg *errmsg)
{
    struct proxy *p = NEW(struct proxy);
    p->loop = loop;
    p->clock = loop_clock();
    TAILQ_INIT(&p->relays);
    link_rules_init(&p->rules, quality, seed);
    const struct address here = {.host = "127.0.0.1"};
    enum err e = address_resolve_numeric(target, &p->target);
    if (e == ERR_OK) {
        e = listener_open(loop, &here, on_accept, p, log, &p->listener, errmsg);
    }
    if (e != ERR_OK) {
        free(p);
        return e;
    }
    *out = p;
    return ERR_OK;
}

void proxy_reset(struct proxy *p)
{
    struct relay *next;
    for (struct relay *r = TAILQ_FIRST(&p->relays); r != NULL; r = next) {
        next = TAILQ_NEXT(r, entry);
        close_relay(r);
    }
}

void proxy_close(struct proxy *p)
{
    if (p == NULL) {
        return;
    }
    proxy_reset(p);
    listener_close(p->listener);
    free(p);
}

const struct address *proxy_address(const struct proxy *p)
{
    return listener_address(p->listener);
}

void proxy_cut(struct proxy *p, bool forward, bool reverse)
{
    p->cut_forward = forward;
    p->cut_reverse = reverse;
    struct relay *next;
    for (struct relay *r = TAILQ_FIRST(&p->relays); r != NULL; r = next) {
        next = TAILQ_NEXT(r, entry);
        if (connect_or_close(r)) {
            flush_or_close(r);
        }
    }
}

void proxy_drop(struct proxy *p, const struct target_drop *rule)
{
    link_rules_drop(&p->rules, rule);
}

void proxy_delay(struct proxy *p, const struct target_delay *rule)
{
    link_rules_delay(&p->rules, rule);
}

void proxy_heal(struct proxy *p)
{
    link_rules_heal(&p->rules);
}

struct target_rpcs proxy_rpcs(const struct proxy *p, unsigned types)
{
    struct target_rpcs sum = {0};
    for (int i = 0; i < MESSAGE_TYPES; i++) {
        if ((types & 1u << i) != 0) {
            sum.count += p->rpcs[i].count;
            sum.bytes += p->rpcs[i].bytes;
        }
    }
    return sum;
}

uint32_t proxy_connections(const struct proxy *p)
{
    return p->relays_count;
}
