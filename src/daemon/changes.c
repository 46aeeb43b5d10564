/* Each stream asks the node for its own changes, with the rights of its user at that moment, and asks
 * again when the answer was sent: a slow reader holds up only itself, and an answer is bounded. While
 * there are none it costs next to nothing: one question for whatever changes is under way for all
 * (follow()), and those ask whom its answer concerns. */
#include "daemon/changes.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/queue.h>
#include <xxhash.h>

#include "base/alloc.h"
#include "daemon/http_internal.h"
#include "lua/json.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

enum {
    WAIT_MS = 60000,
    LOOK_EVERY_US = 15000000, /* proxies end what is silent for longer */
    RETRY_US = 100000,
    PREFIX_BYTES_MAX = 1024, /* no key is longer */
    BUCKETS = 1024,
};

struct stream {
    LIST_ENTRY(stream) link, neighbour;
    struct daemon_changes *owner; /* NULL: closed; the node's answer frees it */
    struct http_call *call;
    char *prefix;
    size_t prefix_bytes;
    raft_index from; /* what was before is sent */
    bool begun;
    bool asked; /* a reply from the node or the converter is outstanding */
    bool sending;
    bool gone; /* its reader has left */
};

struct daemon_changes {
    struct node *node;
    struct daemon_access *access;
    struct loop_timer *timer;
    LIST_HEAD(, stream) streams;
    LIST_HEAD(, stream) buckets[BUCKETS];   /* the same, by the hash of their prefix */
    uint32_t lengths[PREFIX_BYTES_MAX + 1]; /* how many prefixes are so long */
    raft_index next; /* streams that neither ask nor send lack nothing that was before */
    bool asked;      /* the node, for what comes then */
    bool closed;     /* its answer frees this */
};

static void link_stream(struct daemon_changes *d, struct stream *s)
{
    uint64_t hash = XXH3_64bits(s->prefix, s->prefix_bytes);
    LIST_INSERT_HEAD(&d->streams, s, link);
    LIST_INSERT_HEAD(&d->buckets[hash % BUCKETS], s, neighbour);
    d->lengths[s->prefix_bytes]++;
}

static void unlink_stream(struct stream *s)
{
    LIST_REMOVE(s, link);
    LIST_REMOVE(s, neighbour);
    s->owner->lengths[s->prefix_bytes]--;
}

static void free_stream(struct stream *s)
{
    free(s->prefix);
    free(s);
}

/* ---- asking for one stream ------------------------------------------------------------------ */

static void on_answer(void *ctx, const struct node_reply *reply);

static bool is_gone(void *ctx)
{
    return ((struct stream *)ctx)->gone;
}

static bool takes_answer(void *ctx)
{
    return daemon_http_takes_answer(((struct stream *)ctx)->call);
}

static void write_params(const char *prefix, raft_index from, uint32_t wait_ms, struct buffer *out)
{
    write_array(out, 3);
    write_text(out, prefix);
    write_u64(out, from);
    write_u64(out, wait_ms);
}

static void ask(struct stream *s)
{
    struct user user;
    struct buffer params = {0};
    (void)daemon_access_http(s->owner->access, s->call, &user, NULL); /* then it is a stranger */
    const struct node_caller caller = {
        .reply = on_answer, .ctx = s, .takes = takes_answer, .is_gone = is_gone, .user = &user};
    s->asked = true;
    write_params(s->prefix, s->from, 0, &params);
    node_call_from(s->owner->node, bytes_of_string("changes"), buffer_bytes(&params), &caller);
    buffer_close(&params);
}

/* Not from inside a call of the server. */
static void end(struct stream *s)
{
    unlink_stream(s);
    http_stream_end(s->call);
    free_stream(s);
}

/* The answer to its next question ends it. */
static void on_disconnect(void *ctx, struct http_call *call)
{
    (void)call;
    struct stream *s = ctx;
    s->gone = true;
    if (!s->asked) {
        ask(s);
    }
}

static void on_sent(void *ctx)
{
    struct stream *s = ctx;
    s->sending = false;
    if (!s->asked && s->from < s->owner->next) {
        ask(s);
    }
}

/* JSON on one line: a line's end would end the data. */
static void add_data(struct buffer *out, struct bytes value)
{
    buffer_add_format(out, "data: ");
    json_from_msgpack(value, &(struct json_style){.lenient = true}, out, NULL);
    buffer_add_format(out, "\n\n");
}

/* The id stands at the last change of its entry: who has seen only some comes back for all. */
static void add_changes(struct buffer *out, struct bytes changes)
{
    struct reader r = reader_of(changes);
    uint32_t count = changes.size > 0 ? read_array(&r) : 0;
    struct bytes next = count > 0 ? read_raw(&r) : (struct bytes){0};
    for (uint32_t i = 0; i < count; i++) {
        struct bytes change = next;
        uint64_t index = view_u64(change, "index");
        next = i + 1 < count ? read_raw(&r) : (struct bytes){0};
        if (view_u64(next, "index") != index) {
            buffer_add_format(out, "id: %" PRIu64 "\n", index);
        }
        add_data(out, change);
    }
}

static enum err encode_events(struct bytes answer, struct buffer *out, struct why *why)
{
    (void)why;
    raft_index compacted = view_u64(answer, "compacted");
    if (compacted > 0) {
        buffer_add_format(out, "event: compacted\nid: %" PRIu64 "\n", compacted - 1);
        add_data(out, answer);
    } else {
        add_changes(out, view_get(answer, "changes"));
    }
    return ERR_OK;
}

static void send_events(void *ctx, const struct node_reply *encoded)
{
    struct stream *s = ctx;
    if (s->owner == NULL) {
        free_stream(s);
        return;
    }
    char position[32];
    snprintf(position, sizeof position, "id: %" PRIu64 "\n\n", s->from - 1);
    struct bytes events = encoded->result.size > 0 ? encoded->result : bytes_of_string(position);
    s->asked = false;
    s->sending = true;
    if (encoded->err != ERR_OK || !http_stream_write(s->call, events)) {
        end(s);
    }
}

static void send_answer(struct stream *s, struct bytes answer)
{
    const struct daemon_http *h = http_context(s->call);
    raft_index next = view_u64(answer, "next");
    next = next > 0 ? next : view_u64(answer, "compacted");
    s->from = next > s->from ? next : s->from;
    s->asked = true;
    const struct conversion conversion = {.user = http_user(s->call),
                                          .input = answer,
                                          .convert = encode_events,
                                          .done = send_events,
                                          .ctx = s};
    converter_run(h->converter, &conversion);
}

static void begin(struct stream *s)
{
    s->begun = true;
    http_set_header(s->call, "Cache-Control", "no-store");
    http_stream(s->call, 200, "text/event-stream", on_disconnect, s);
    http_stream_follow(s->call, on_sent);
}

static void refuse(struct stream *s, const struct node_reply *reply)
{
    unlink_stream(s);
    daemon_http_answer(s->call, reply);
    free_stream(s);
}

static void on_answer(void *ctx, const struct node_reply *reply)
{
    static const struct node_reply full = {.err = ERR_BUSY,
                                           .message = "too many answers of this node have no end"};
    struct stream *s = ctx;
    s->asked = false;
    /* It may have seen more elsewhere than is applied here. */
    bool is_early = reply->err == ERR_TIMEOUT || reply->err == ERR_NOT_LEADER;
    bool is_refused = reply->err != ERR_OK && !is_early;
    if (s->owner == NULL) {
        free_stream(s);
    } else if (s->begun && (s->gone || is_refused)) {
        end(s);
    } else if (is_refused || (!s->begun && !http_may_stream(s->call))) {
        refuse(s, is_refused ? reply : &full);
    } else {
        if (!s->begun) {
            begin(s);
        }
        send_answer(s, reply->result);
    }
}

/* ---- asking for all ------------------------------------------------------------------------- */

static void on_news(void *ctx, const struct node_reply *reply);

static void follow(struct daemon_changes *d)
{
    struct buffer params = {0};
    if (d->asked || LIST_EMPTY(&d->streams)) {
        return;
    }
    d->asked = true;
    write_params("", d->next, WAIT_MS, &params);
    node_call(d->node, bytes_of_string("changes"), buffer_bytes(&params), on_news, d);
    buffer_close(&params);
}

static void wake(struct stream *s)
{
    if (!s->asked && !s->sending) {
        s->from = s->from > s->owner->next ? s->from : s->owner->next;
        ask(s);
    }
}

static void wake_all(struct daemon_changes *d)
{
    struct stream *s;
    LIST_FOREACH (s, &d->streams, link) {
        wake(s);
    }
}

/* Those whose prefix the key begins with. */
static void wake_for(struct daemon_changes *d, struct bytes key)
{
    for (size_t size = 0; size <= key.size && size <= PREFIX_BYTES_MAX; size++) {
        struct stream *s;
        if (d->lengths[size] == 0) {
            continue;
        }
        LIST_FOREACH (s, &d->buckets[XXH3_64bits(key.data, size) % BUCKETS], neighbour) {
            if (s->prefix_bytes == size && memcmp(key.data, s->prefix, size) == 0) {
                wake(s);
            }
        }
    }
}

static void take_news(struct daemon_changes *d, struct bytes news)
{
    raft_index compacted = view_u64(news, "compacted");
    struct bytes changes = view_get(news, "changes");
    struct reader r = reader_of(changes);
    uint32_t count = changes.size > 0 ? read_array(&r) : 0;
    for (uint32_t i = 0; i < count; i++) {
        struct reader key = reader_of(view_get(read_raw(&r), "key"));
        wake_for(d, read_str_or_bin(&key, SIZE_MAX));
    }
    if (compacted > 0) {
        wake_all(d);
    }
    d->next = compacted > 0 ? compacted : view_u64(news, "next");
}

static void on_news(void *ctx, const struct node_reply *reply)
{
    struct daemon_changes *d = ctx;
    d->asked = false;
    if (d->closed) {
        free(d);
    } else if (reply->err != ERR_OK) { /* it ends, or has too much to do */
        loop_timer_set(d->timer, RETRY_US);
    } else {
        take_news(d, reply->result);
        follow(d);
    }
}

/* Whoever waits is told how far it is, or that it may not any more. */
static void on_timer(void *ctx)
{
    struct daemon_changes *d = ctx;
    wake_all(d);
    follow(d);
    if (!LIST_EMPTY(&d->streams)) {
        loop_timer_set(d->timer, LOOK_EVERY_US);
    }
}

/* ---- life ----------------------------------------------------------------------------------- */

void daemon_changes_stream(struct daemon_changes *d, struct http_call *call,
                           const struct http_request *request)
{
    char prefix[HTTP_VALUE_BYTES_MAX] = "";
    const char *last = http_header(call, "Last-Event-ID");
    raft_index now = node_last_applied(d->node) + 1, from = now;
    if (!daemon_http_number(call, request, "from", &from)) {
        return;
    }
    http_query(request, "prefix", prefix, sizeof prefix);
    if (strlen(prefix) > PREFIX_BYTES_MAX) {
        http_fail(call, 400, ERR_INVALID, "prefix is longer than a key can be");
        return;
    }
    from = last != NULL ? strtoull(last, NULL, 10) + 1 : from;
    struct stream *s = NEW(struct stream);
    *s = (struct stream){.owner = d,
                         .call = call,
                         .prefix = alloc_string(prefix),
                         .prefix_bytes = strlen(prefix),
                         .from = from > 0 ? from : 1};
    if (LIST_EMPTY(&d->streams)) {
        loop_timer_set(d->timer, LOOK_EVERY_US);
        d->next = d->asked ? d->next : now;
    }
    link_stream(d, s);
    ask(s);
    follow(d);
}

struct daemon_changes *daemon_changes_new(struct loop *loop, struct node *node,
                                          struct daemon_access *access)
{
    struct daemon_changes *d = NEW(struct daemon_changes);
    d->node = node;
    d->access = access;
    d->timer = loop_timer_new(loop, on_timer, d);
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
            http_fail(s->call, 503, ERR_SHUTDOWN, NULL);
        }
        s->owner = NULL;
        if (!s->asked) {
            free_stream(s);
        }
    }
    loop_timer_free(d->timer);
    d->closed = true;
    if (!d->asked) {
        free(d);
    }
}
