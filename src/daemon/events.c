#include "daemon/events.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/queue.h>

#include "base/alloc.h"
#include "lua/json.h"
#include "wire/writer.h"

enum {
    STREAMS_MAX = 64,
    RECENT_MAX = 64,          /* events */
    TICK_US = 1000000,        /* interval for closing the streams of removed users */
    TICKS_PER_KEEPALIVE = 15, /* prevents proxy idle timeouts */
};

static const char keepalive[] = ": keepalive\n\n";

struct stream {
    LIST_ENTRY(stream) entry;
    struct daemon_events *events;
    struct http_call *call;
    struct daemon_stream_auth auth;
    struct share_claim slot;
    bool disconnected; /* client disconnected */
};

struct daemon_events {
    struct daemon_access *access;
    struct loop_timer *timer;
    LIST_HEAD(, stream) streams;
    unsigned streams_count;
    struct share_pool slots;          /* streams per user */
    unsigned ticks;                   /* timer ticks since the last keepalive */
    uint64_t first_id, next_id;       /* IDs increase across restarts */
    struct buffer recent[RECENT_MAX]; /* ring of recent encoded events, indexed by ID */
};

/* ---- streams -------------------------------------------------------------------------------- */

static void end_stream(struct stream *s)
{
    LIST_REMOVE(s, entry);
    s->events->streams_count--;
    share_release(&s->slot);
    http_stream_end(s->call);
    free(s);
}

/* Defers closing to the timer, because a stream cannot be closed from a server callback. */
static void on_disconnect(void *ctx, struct http_call *call)
{
    (void)call;
    struct stream *s = ctx;
    s->disconnected = true;
    loop_timer_set(s->events->timer, 0);
}

static void send_all(struct daemon_events *e, struct bytes chunk)
{
    struct stream *s;
    LIST_FOREACH (s, &e->streams, entry) {
        s->disconnected = s->disconnected ||
                          !daemon_access_revalidate(e->access, s->call, &s->auth) ||
                          !http_stream_write(s->call, chunk);
    }
}

static void close_stale_streams(struct daemon_events *e)
{
    struct stream *s, *next;
    for (s = LIST_FIRST(&e->streams); s != NULL; s = next) {
        next = LIST_NEXT(s, entry);
        if (s->disconnected || !daemon_access_revalidate(e->access, s->call, &s->auth)) {
            end_stream(s);
        }
    }
}

/* Appends a data field. The JSON must be on one line, since a newline ends the field. */
static void add_data(struct buffer *out, struct bytes value)
{
    buffer_add_format(out, "data: ");
    json_from_msgpack(value, &(struct json_style){.lenient = true}, out, NULL);
    buffer_add_format(out, "\n\n");
}

/* ---- events --------------------------------------------------------------------------------- */

void daemon_events_publish(struct daemon_events *e, const char *name, raft_term term,
                           struct bytes fields)
{
    struct buffer value = {0};
    uint64_t id = e->next_id++;
    struct buffer *text = &e->recent[id % RECENT_MAX];
    struct clock_port clock = loop_clock();
    write_map(&value, 4);
    write_text(&value, "event");
    write_text(&value, name);
    write_text(&value, "time_ms");
    write_i64(&value, clock_wall_ms(&clock));
    write_text(&value, "term");
    write_u64(&value, term);
    write_text(&value, "fields");
    if (fields.size > 0) {
        write_raw(&value, fields);
    } else {
        write_map(&value, 0);
    }
    buffer_clear(text);
    buffer_add_format(text, "event: %s\nid: %" PRIu64 "\n", name, id);
    add_data(text, buffer_bytes(&value));
    buffer_close(&value);
    send_all(e, buffer_bytes(text));
}

/* Replays buffered events starting at id. */
static void replay_recent(struct daemon_events *e, struct http_call *call, uint64_t id)
{
    uint64_t oldest = e->next_id - e->first_id > RECENT_MAX ? e->next_id - RECENT_MAX : e->first_id;
    for (id = id > oldest ? id : oldest; id < e->next_id; id++) {
        http_stream_write(call, buffer_bytes(&e->recent[id % RECENT_MAX]));
    }
}

static void on_timer(void *ctx)
{
    struct daemon_events *e = ctx;
    if (++e->ticks >= TICKS_PER_KEEPALIVE) {
        e->ticks = 0;
        send_all(e, bytes_of_string(keepalive));
    }
    close_stale_streams(e);
    if (e->streams_count > 0) { /* The timer is restarted when the next client subscribes. */
        loop_timer_set(e->timer, TICK_US);
    }
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

void daemon_events_stream(struct daemon_events *e, struct http_call *call, const struct user *user)
{
    if (e->streams_count >= STREAMS_MAX) {
        http_fail(call, 503, ERR_BUSY, "too many event streams; the limit is 64");
        return;
    }
    struct share_claim slot = {0};
    if (!share_acquire(&e->slots, http_user(call), 1, &slot)) {
        http_fail(call, 503, ERR_BUSY, SHARE_EXCEEDED("event streams"));
        return;
    }
    const char *last = http_header(call, "Last-Event-ID");
    uint64_t from = last != NULL ? strtoull(last, NULL, 10) + 1 : 0;
    struct stream *s = NEW(struct stream);
    s->events = e;
    s->call = call;
    s->slot = slot;
    s->auth = daemon_access_stream_auth(e->access, user);
    LIST_INSERT_HEAD(&e->streams, s, entry);
    e->streams_count++;
    http_set_header(call, "Cache-Control", "no-store");
    http_stream(call, 200, "text/event-stream", on_disconnect, s);
    s->disconnected = !http_stream_write(call, bytes_of_string(keepalive)); /* fails for HEAD */
    replay_recent(e, call, from);
    loop_timer_set(e->timer, 0);
}

struct daemon_events *daemon_events_new(struct loop *loop, struct daemon_access *access)
{
    struct daemon_events *e = NEW(struct daemon_events);
    e->access = access;
    e->slots.capacity = STREAMS_MAX;
    struct clock_port clock = loop_clock();
    e->first_id = e->next_id = (uint64_t)clock_wall_ms(&clock);
    LIST_INIT(&e->streams);
    e->timer = loop_timer_new(loop, on_timer, e);
    return e;
}

void daemon_events_close(struct daemon_events *e)
{
    if (e == NULL) {
        return;
    }
    struct stream *next;
    for (struct stream *s = LIST_FIRST(&e->streams); s != NULL; s = next) {
        next = LIST_NEXT(s, entry);
        end_stream(s);
    }
    for (unsigned i = 0; i < RECENT_MAX; i++) {
        buffer_close(&e->recent[i]);
    }
    loop_timer_free(e->timer);
    free(e);
}
