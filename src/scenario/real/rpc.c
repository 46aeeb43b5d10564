/* RPC calls to real nodes over their client and control sockets, and event collection. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "scenario/real/internal.h"
#include "wire/reader.h"
#include "wire/writer.h"

#define CONTROL_TIMEOUT_US UINT64_C(1000000)

enum { EVENT_FIELDS_BYTES_MAX = 1 << 20 };

/* ---- calls ---------------------------------------------------------------------------------- */

static void on_reply(void *ctx, const struct rpc_reply *response)
{
    struct real_call *call = ctx;
    struct target_real *t = call->target;
    LIST_REMOVE(call, link);
    t->stage->wake_driver = true;
    const struct node_reply reply = {
        .err = response->err != ERR_OK && t->closing ? ERR_SHUTDOWN : response->err,
        .message = response->message,
        .leader = response->leader,
        .result = response->result,
    };
    call->reply(call->ctx, &reply);
    free(call);
}

static void send_call(struct target_real *t, struct rpc_channel *channel, const char *method,
                      struct bytes params, uint64_t timeout_us, node_reply_fn reply, void *ctx)
{
    if (channel == NULL) {
        reply(ctx, &(struct node_reply){.err = ERR_UNREACHABLE, .message = "node is not running"});
        return;
    }
    struct real_call *call = NEW(struct real_call);
    *call = (struct real_call){.target = t, .reply = reply, .ctx = ctx};
    LIST_INSERT_HEAD(&t->calls, call, link);
    rpc_channel_call(channel, method, params, timeout_us, on_reply, call);
}

void target_real_call(struct target *target, uint32_t node, const char *method, struct bytes params,
                      node_reply_fn reply, void *ctx)
{
    struct target_real *t = target_real_of(target);
    send_call(t, t->hosts[node - 1].calls, method, params, 0, reply, ctx);
}

void target_real_control(struct target *target, uint32_t node, const char *method,
                         struct bytes params, node_reply_fn reply, void *ctx)
{
    struct target_real *t = target_real_of(target);
    struct host *h = &t->hosts[node - 1];
    /* Evaluated code may block for any length of time. */
    const uint64_t timeout_us =
        strcmp(method, "eval") == 0 ? 0 : t->stage->timeout_scale * CONTROL_TIMEOUT_US;
    send_call(t, h->state == HOST_UP ? h->control : NULL, method, params, timeout_us, reply, ctx);
}

/* ---- events --------------------------------------------------------------------------------- */

void target_real_record_event(struct target_real *t, uint32_t node, struct bytes params)
{
    struct reader r = reader_of(params);
    struct real_event event = {.node = node};
    read_array_of(&r, 4);
    uint64_t time_us = read_u64(&r);
    read_text(&r, event.name, sizeof event.name);
    event.term = read_u64(&r);
    struct bytes fields = read_raw(&r);
    if (reader_end(&r) != ERR_OK || fields.size > EVENT_FIELDS_BYTES_MAX) {
        target_real_fail(t, "n%u sent a malformed event", node);
        return;
    }
    event.time_us = time_us > t->stage->started_us ? time_us - t->stage->started_us : 0;
    event.fields = slice_copy(fields);
    node_marks_add_event(t->options->marks,
                         (struct node_mark_at){.time_us = event.time_us, .node = node}, event.name,
                         event.term, fields);
    ARRAY_MAKE_ROOM(t->events, t->events_count, t->events_capacity, 256);
    /* The events of different nodes can arrive out of order. */
    size_t at = t->events_count++;
    for (; at > 0 && t->events[at - 1].time_us > event.time_us; at--) {
        t->events[at] = t->events[at - 1];
    }
    t->events[at] = event;
}

static bool matches_filter(const struct real_event *e, const struct target_events_filter *filter)
{
    return (filter->name == NULL || strcmp(filter->name, e->name) == 0) &&
           (filter->node == 0 || filter->node == e->node) && e->time_us >= filter->since_us;
}

/* Writes the event as one map with four common fields, followed by its own. */
static void write_event(struct buffer *out, const struct real_event *e)
{
    struct reader r = reader_of(slice_bytes(e->fields));
    uint32_t fields = read_map(&r);
    write_map(out, fields + 4);
    write_text(out, "time_ms");
    write_u64(out, e->time_us / 1000);
    write_text(out, "node");
    write_u64(out, e->node);
    write_text(out, "name");
    write_text(out, e->name);
    write_text(out, "term");
    write_u64(out, e->term);
    for (uint32_t i = 0; i < fields * 2; i++) {
        write_raw(out, read_raw(&r));
    }
}

/* A query that waits for the events that the nodes have sent but that have not arrived yet. */
struct events_query {
    struct target_real *target;
    struct target_events_filter filter;
    char name[32];    /* storage for filter.name */
    uint32_t pending; /* outstanding calls of on_events_fence() */
    node_reply_fn reply;
    void *ctx;
};

static void reply_events(struct events_query *q)
{
    const struct target_real *t = q->target;
    struct buffer out = {0};
    uint32_t count = 0;
    for (size_t i = 0; i < t->events_count; i++) {
        count += matches_filter(&t->events[i], &q->filter);
    }
    write_array(&out, count);
    for (size_t i = 0; i < t->events_count; i++) {
        if (matches_filter(&t->events[i], &q->filter)) {
            write_event(&out, &t->events[i]);
        }
    }
    q->reply(q->ctx, &(struct node_reply){.result = buffer_bytes(&out)});
    buffer_close(&out);
    free(q);
}

/* A node sends its events and its replies over the same control connection, so any reply shows that
 * all its earlier events have arrived. */
static void on_events_fence(void *ctx, const struct node_reply *reply)
{
    (void)reply;
    struct events_query *q = ctx;
    if (--q->pending == 0) {
        reply_events(q);
    }
}

void target_real_events(struct target *target, const struct target_events_filter *filter,
                        node_reply_fn reply, void *ctx)
{
    struct target_real *t = target_real_of(target);
    struct events_query *q = NEW(struct events_query);
    *q = (struct events_query){
        .target = t, .filter = *filter, .pending = 1, .reply = reply, .ctx = ctx};
    if (filter->name != NULL) {
        snprintf(q->name, sizeof q->name, "%s", filter->name);
        q->filter.name = q->name;
    }
    /* The initial count of 1 keeps q alive until the final call below. */
    /* NOLINTBEGIN(clang-analyzer-unix.Malloc) */
    for (uint32_t node = 1; node <= t->nodes; node++) {
        const struct host *h = &t->hosts[node - 1];
        if ((filter->node == 0 || filter->node == node) && h->state == HOST_UP && !h->paused) {
            q->pending++;
            target_real_control(target, node, "state", (struct bytes){0}, on_events_fence, q);
        }
    }
    on_events_fence(q, NULL);
    /* NOLINTEND(clang-analyzer-unix.Malloc) */
}
