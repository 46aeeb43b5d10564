/* Each stream polls for a bounded batch of changes with its user's current permissions, and polls
 * again once the batch is sent, so a slow reader delays only itself. A poll that times out reports
 * the stream's progress. */
#include "daemon/changes.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/queue.h>

#include "base/alloc.h"
#include "base/min.h"
#include "daemon/http_internal.h"
#include "lua/json.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

enum {
    KEEPALIVE_MS = 15000,    /* prevents proxy idle timeouts */
    PREFIX_BYTES_MAX = 1024, /* maximum key length */
};

#define CONTENT_TYPE "text/event-stream"
#define NO_START     UINT64_MAX /* the client did not request a start index */

struct stream {
    LIST_ENTRY(stream) link;
    /* NULL after daemon_changes_close(), which leaves a pending stream to be freed by the callback
     * that receives the reply. */
    struct daemon_changes *owner;
    struct http_call *call;
    char *prefix;
    raft_index next_index; /* first index not yet sent */
    bool begun;            /* the response headers have been sent */
    bool pending;          /* a reply from the node or the converter is outstanding */
    bool disconnected;     /* the client has disconnected; on_reply() ends the stream */
};

struct daemon_changes {
    struct node *node;
    struct daemon_access *access;
    LIST_HEAD(, stream) streams;
};

static void free_stream(struct stream *s)
{
    free(s->prefix);
    free(s);
}

static void on_reply(void *ctx, const struct node_reply *reply);

static bool is_disconnected(void *ctx)
{
    return ((struct stream *)ctx)->disconnected;
}

static bool can_receive(void *ctx)
{
    return daemon_http_can_receive(((struct stream *)ctx)->call);
}

/* Calls a method with the current permissions of the stream's user. */
static void call_node(struct stream *s, const char *method, struct bytes params,
                      node_reply_fn reply)
{
    struct user user;
    /* After a failure, the user has no credentials, and the node rejects what that user may not
     * do. */
    (void)daemon_access_http(s->owner->access, s->call, &user, NULL);
    const struct node_caller caller = {.reply = reply,
                                       .ctx = s,
                                       .can_receive = can_receive,
                                       .is_disconnected = is_disconnected,
                                       .user = &user,
                                       .account = http_account(s->call)};
    s->pending = true;
    node_call_from(s->owner->node, bytes_of_string(method), params, &caller);
}

/* Polls with the parameters [prefix, from_index, timeout_ms]. */
static void poll_changes(struct stream *s)
{
    struct buffer params = {0};
    write_array(&params, 3);
    write_text(&params, s->prefix);
    write_u64(&params, s->next_index);
    write_u64(&params, s->begun ? KEEPALIVE_MS : 0); /* The response headers must not wait. */
    call_node(s, "changes", buffer_bytes(&params), on_reply);
    buffer_close(&params);
}

/* Must not be called from an HTTP server callback. */
static void end_stream(struct stream *s)
{
    LIST_REMOVE(s, link);
    http_stream_end(s->call);
    free_stream(s);
}

/* This callback of the HTTP server cannot end the stream, so it provokes a reply from the node, for
 * which on_reply() does so. */
static void on_disconnect(void *ctx, struct http_call *call)
{
    (void)call;
    struct stream *s = ctx;
    s->disconnected = true;
    if (s->pending) {
        node_review_reads(s->owner->node);
    } else {
        poll_changes(s);
    }
}

static void on_sent(void *ctx)
{
    struct stream *s = ctx;
    if (!s->pending) {
        poll_changes(s);
    }
}

/* Appends a data field. The JSON must be on one line, since a newline ends the field. */
static void add_data(struct buffer *out, struct bytes value)
{
    buffer_add_format(out, "data: ");
    json_from_msgpack(value, &(struct json_style){.lenient = true}, out, NULL);
    buffer_add_format(out, "\n\n");
}

/* Appends a change with the additional field "last". */
static void add_change(struct buffer *out, struct bytes change, bool is_last)
{
    struct reader r = reader_of(change);
    struct buffer fields = {0};
    write_map(&fields, read_map(&r) + 1);
    write_raw(&fields, bytes_of(r.at, reader_left(&r)));
    write_bool_field(&fields, "last", is_last);
    add_data(out, buffer_bytes(&fields));
    buffer_close(&fields);
}

/* Appends one event for each change. A log entry can make several changes, which share its index.
 * Only the last of them gets the ID, so that a partly received entry is replayed in full. */
static void add_changes(struct buffer *out, struct bytes changes)
{
    struct reader r = reader_of(changes);
    uint32_t count = changes.size > 0 ? read_array(&r) : 0;
    struct bytes next = count > 0 ? read_raw(&r) : (struct bytes){0};
    for (uint32_t i = 0; i < count; i++) {
        struct bytes change = next;
        uint64_t index = view_u64(change, "index");
        next = i + 1 < count ? read_raw(&r) : (struct bytes){0};
        bool is_last = view_u64(next, "index") != index;
        if (is_last) {
            buffer_add_format(out, "id: %" PRIu64 "\n", index);
        }
        add_change(out, change, is_last);
    }
}

static enum err encode_events(struct bytes reply, struct buffer *out, struct errmsg *errmsg)
{
    (void)errmsg;
    raft_index compacted = view_u64(reply, "compacted");
    if (compacted > 0) {
        /* A client resumes after the ID, so the ID precedes the first available index. */
        buffer_add_format(out, "event: compacted\nid: %" PRIu64 "\n", compacted - 1);
        add_data(out, reply);
    } else {
        add_changes(out, view_get(reply, "changes"));
    }
    return ERR_OK;
}

/* Writes the output of encode_events(). Without events, writes only an ID, which reports progress
 * and keeps the connection alive. on_sent() then polls again. */
static void send_events(void *ctx, const struct node_reply *encoded)
{
    struct stream *s = ctx;
    if (s->owner == NULL) {
        free_stream(s);
        return;
    }
    char position[32];
    snprintf(position, sizeof position, "id: %" PRIu64 "\n\n", s->next_index - 1);
    struct bytes events = encoded->result.size > 0 ? encoded->result : bytes_of_string(position);
    s->pending = false;
    if (encoded->err != ERR_OK || !http_stream_write(s->call, events)) {
        end_stream(s);
    }
}

/* Advances the stream past a result of the method "changes", which is empty after a timeout, and
 * starts its conversion to events. */
static void convert_reply(struct stream *s, struct bytes reply)
{
    const struct daemon_http *h = http_context(s->call);
    raft_index next = view_u64(reply, "next");
    if (next == 0) {
        next = view_u64(reply, "compacted");
    }
    s->next_index = max_u64(s->next_index, next);
    s->pending = true;
    const struct conversion conversion = {.account = http_account(s->call),
                                          .input = reply,
                                          .convert = encode_events,
                                          .done = send_events,
                                          .ctx = s};
    converter_run(h->converter, &conversion);
}

static void begin_stream(struct stream *s)
{
    s->begun = true;
    http_set_header(s->call, "Cache-Control", "no-store");
    http_stream(s->call, 200, CONTENT_TYPE, on_disconnect, s);
    http_stream_on_drain(s->call, on_sent);
}

static void add_error(struct buffer *out, const struct node_reply *reply)
{
    struct buffer error = {0};
    write_map(&error, 2);
    write_text_field(&error, "code", err_name(reply->err));
    write_text_field(&error, "message",
                     reply->message != NULL ? reply->message : err_message(reply->err));
    buffer_add_format(out, "event: error\n");
    add_data(out, buffer_bytes(&error));
    buffer_close(&error);
}

/* Sends an error as the response of a stream that has not begun. An EventSource reconnects after
 * the end of a stream, but gives up after any status other than 200. It therefore gets an error of
 * the server as a stream with one event. */
static void send_rejection(struct http_call *call, const struct node_reply *reply)
{
    const char *accept = http_header(call, "Accept");
    const char *id = http_header(call, "Last-Event-ID");
    const bool is_event_source =
        id != NULL || (accept != NULL && strcasestr(accept, CONTENT_TYPE) != NULL);
    if (!is_event_source || daemon_http_status_for(reply->err) < 500) {
        daemon_http_reply(call, reply);
        return;
    }
    struct buffer event = {0};
    if (id != NULL) { /* An event without an ID may make the client forget its position. */
        buffer_add_format(&event, "id: %s\n", id);
    }
    add_error(&event, reply);
    http_set_header(call, "Cache-Control", "no-store");
    http_reply(call, 200, CONTENT_TYPE, buffer_bytes(&event));
    buffer_close(&event);
}

/* Rejects a stream that has not begun, and frees it. */
static void reject_stream(struct stream *s, const struct node_reply *reply)
{
    LIST_REMOVE(s, link);
    send_rejection(s->call, reply);
    free_stream(s);
}

/* Reports an error in a final event, or as the response if the stream has not begun. Frees the
 * stream. */
static void fail_stream(struct stream *s, const struct node_reply *reply)
{
    if (!s->begun) {
        reject_stream(s, reply);
        return;
    }
    struct buffer event = {0};
    add_error(&event, reply);
    s->pending = true; /* Prevents the write callbacks from starting another request. */
    (void)http_stream_write(s->call, buffer_bytes(&event));
    buffer_close(&event);
    end_stream(s);
}

static void on_reply(void *ctx, const struct node_reply *reply)
{
    static const struct node_reply full = {.err = ERR_BUSY,
                                           .message = "too many streaming responses"};
    struct stream *s = ctx;
    s->pending = false;
    if (s->owner == NULL) {
        free_stream(s);
        return;
    }
    /* A client that comes from another node may be ahead of this node's applied index. The poll
     * then fails with one of these errors, and is treated as one without changes. */
    const bool is_early = reply->err == ERR_TIMEOUT || reply->err == ERR_NOT_LEADER;
    const bool is_rejected = reply->err != ERR_OK && !is_early;
    if (s->begun && (s->disconnected || is_rejected)) {
        end_stream(s);
        return;
    }
    if (is_rejected) {
        reject_stream(s, reply);
        return;
    }
    const char *stale_reason = node_stale_reason(s->owner->node);
    if (stale_reason != NULL) { /* On this node, the client would miss changes. */
        fail_stream(s, &(struct node_reply){.err = ERR_NOT_LEADER, .message = stale_reason});
        return;
    }
    if (!s->begun) {
        if (!http_can_stream(s->call)) {
            reject_stream(s, &full);
            return;
        }
        begin_stream(s);
    }
    convert_reply(s, reply->result);
}

static void on_barrier(void *ctx, const struct node_reply *reply)
{
    struct stream *s = ctx;
    if (s->owner == NULL) {
        free_stream(s);
    } else if (reply->err != ERR_OK) {
        reject_stream(s, reply);
    } else {
        s->next_index = view_as_u64(reply->result) + 1;
        poll_changes(s);
    }
}

/* Starts a stream after the last committed entry, so that it omits changes from log replay. */
static void poll_after_replay(struct stream *s)
{
    struct buffer params = {0};
    write_array(&params, 0);
    call_node(s, "barrier", buffer_bytes(&params), on_barrier);
    buffer_close(&params);
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

/* Replaces *from, which holds the parameter from_index, if the client resumes a stream. A browser
 * reconnects with its original parameters, so the ID takes precedence. A client that has seen no
 * event has an empty ID. On failure, sends an error response and returns false. */
static bool parse_last_event_id(struct http_call *call, raft_index *from)
{
    const char *id = http_header(call, "Last-Event-ID");
    if (id == NULL || *id == 0) {
        return true;
    }
    raft_index last_seen;
    if (!daemon_http_parse_number(call, "Last-Event-ID", id, &last_seen)) {
        return false;
    }
    *from = last_seen + 1;
    return true;
}

void daemon_changes_stream(struct daemon_changes *d, struct http_call *call,
                           const struct http_request *request)
{
    char prefix[HTTP_VALUE_BYTES_MAX] = "";
    raft_index from = NO_START;
    if (!daemon_http_number(call, request, "from_index", &from)) {
        return;
    }
    http_query(request, "prefix", prefix, sizeof prefix);
    if (strlen(prefix) > PREFIX_BYTES_MAX) {
        http_fail(call, 400, ERR_INVALID, "prefix exceeds the maximum key length");
        return;
    }
    if (!parse_last_event_id(call, &from)) {
        return;
    }
    bool awaits_replay = from == NO_START && !node_has_caught_up(d->node);
    if (from == NO_START) {
        from = node_last_applied(d->node) + 1;
    }
    struct stream *s = NEW(struct stream);
    *s = (struct stream){
        .owner = d, .call = call, .prefix = alloc_string(prefix), .next_index = max_u64(from, 1)};
    LIST_INSERT_HEAD(&d->streams, s, link);
    if (awaits_replay) {
        poll_after_replay(s);
    } else {
        poll_changes(s);
    }
}

struct daemon_changes *daemon_changes_new(struct node *node, struct daemon_access *access)
{
    struct daemon_changes *d = NEW(struct daemon_changes);
    d->node = node;
    d->access = access;
    return d;
}

void daemon_changes_close(struct daemon_changes *d)
{
    if (d == NULL) {
        return;
    }
    struct stream *next;
    for (struct stream *s = LIST_FIRST(&d->streams); s != NULL; s = next) {
        next = LIST_NEXT(s, link);
        if (s->begun) {
            http_stream_end(s->call);
        } else {
            send_rejection(s->call, &(struct node_reply){.err = ERR_SHUTDOWN});
        }
        s->owner = NULL;
        if (!s->pending) {
            free_stream(s);
        }
    }
    free(d);
}
