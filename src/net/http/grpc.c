#include "net/http/grpc.h"

#include <nghttp2/nghttp2.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>
#include <sys/queue.h>
#include <xxhash.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "wire/grpc_message.h"
#include "wire/run_header.h"
#include "wire/writer.h"

/* RFC 9218. Before version 1.49, nghttp2 sends this setting but still keeps a priority tree. */
enum { SETTINGS_NO_RFC7540_PRIORITIES = 9 };

enum {
    /* The windows of all streams total 20 MiB, which is well within a user's memory budget. */
    STREAM_WINDOW_BYTES = (20 << 20) / GRPC_STREAMS_MAX,
    /* Window size for a stream that has reserved part of LARGE_BYTES_MAX. */
    LARGE_WINDOW_BYTES = 64 << 10,
    LARGE_BYTES_MAX = 4 << 20, /* budget for messages that exceed a stream's window */
    CONNECTION_WINDOW_BYTES = 4 << 20,
    PRIORITY_FRAMES_MAX = 100,   /* per connection; gRPC clients send none */
    STREAM_OVERHEAD_BYTES = 512, /* estimated memory per stream, including nghttp2's state */
    HEADER_OVERHEAD_BYTES = 32,  /* RFC 9113 §6.5.2 */
    CONTINUATIONS_MAX = 8,       /* per header block */
    QUEUED_FRAMES_MAX = 4 * GRPC_STREAMS_MAX,
    STATUS_MESSAGE_BYTES_MAX = 2048,
    /* Beyond GRPC_LONG_LIVED_MAX, each method may still have a few long-lived calls, so that
     * watches cannot keep a client from renewing its leases. The last streams are for short
     * calls. */
    METHOD_LONG_LIVED_MIN = 16,
    SHORT_STREAMS_MIN = 128,
};

/* A byte queue that holds no memory while it is empty. */
struct fifo {
    struct buffer buffer;
    size_t start;
};

/* The streams of a session that have the same path. Exists while there are any. */
struct method {
    TAILQ_ENTRY(method) link;
    uint64_t path_hash;
    unsigned streams, long_lived;
    unsigned unanswered;             /* calls whose first output has not been serialized */
    TAILQ_HEAD(, grpc_stream) queue; /* streams whose calls have not started yet, oldest first */
};

struct grpc_stream {
    TAILQ_ENTRY(grpc_stream) link, queue_link;
    struct grpc_session *session;
    struct method *method; /* NULL until the headers are complete and valid */
    int32_t id;
    enum {
        STREAM_OPENING,  /* not yet accepted by the owner */
        STREAM_CALL,     /* accepted; callbacks and call are set */
        STREAM_FINISHED, /* ended; freed when nghttp2 closes the stream */
    } state;
    const struct grpc_call_callbacks *callbacks;
    void *call;
    bool is_queued;     /* the first message has arrived and the stream is in method->queue */
    bool is_unanswered; /* counts toward method->unanswered */
    bool is_long_lived;
    size_t counted_bytes; /* contribution to usage.received_bytes */

    char *path;
    bool is_post;
    struct buffer headers; /* NUL-terminated names and values */
    uint32_t headers_count;
    size_t header_bytes;

    struct fifo in;
    struct grpc_message_limit limit;
    size_t unconsumed_bytes;   /* input for which the window has not been reopened */
    size_t large_bytes;        /* share of the large message budget */
    size_t wanted_large_bytes; /* share that the stream is waiting for */
    bool wants_message; /* awaiting the first message, or a result for grpc_stream_receive() */
    bool input_ended;

    struct fifo out;
    bool responded;               /* the response headers have been submitted */
    char status[12];              /* decimal */
    struct buffer status_message; /* percent-encoded */
};

struct grpc_session {
    struct grpc_session_options options;
    struct slice run; /* copy of options.run */
    nghttp2_session *http2;
    TAILQ_HEAD(, grpc_stream) streams;
    TAILQ_HEAD(, method) methods;
    unsigned long_lived; /* calls; see grpc_stream_set_long_lived() */
    struct grpc_usage usage;
    size_t large_bytes;     /* part of LARGE_BYTES_MAX that the streams hold */
    unsigned continuations; /* CONTINUATION frames in the current header block */
    uint32_t priority_frames;
    const char *failure; /* reason why the connection must be closed, or NULL */
};

static struct bytes fifo_bytes(const struct fifo *f)
{
    size_t size = f->buffer.size - f->start;
    return bytes_of(size > 0 ? f->buffer.data + f->start : NULL, size);
}

/* Removes bytes from the front. The rest is copied only once it is the smaller part of the
 * buffer. */
static void fifo_remove(struct fifo *f, size_t size)
{
    f->start += size;
    if (f->start == f->buffer.size) {
        buffer_close(&f->buffer);
        *f = (struct fifo){0};
    } else if (f->start > f->buffer.size / 2) {
        struct fifo rest = {0};
        buffer_add_bytes(&rest.buffer, fifo_bytes(f));
        buffer_close(&f->buffer);
        *f = rest;
    }
}

static void request_output(const struct grpc_session *s)
{
    s->options.on_output(s->options.ctx);
}

/* Brings the stream's contribution to usage.received_bytes up to date. */
static void count_received(struct grpc_stream *st)
{
    size_t bytes = fifo_bytes(&st->in).size;
    if (st->state != STREAM_CALL) {
        bytes += STREAM_OVERHEAD_BYTES + st->header_bytes;
    }
    st->session->usage.received_bytes -= st->counted_bytes;
    st->session->usage.received_bytes += bytes;
    st->counted_bytes = bytes;
}

/* ---- flow control ---------------------------------------------------------------------------- */

static void reopen_window(struct grpc_stream *st)
{
    nghttp2_session_consume_stream(st->session->http2, st->id, st->unconsumed_bytes);
    st->unconsumed_bytes = 0;
}

/* Gives a waiting stream its share of LARGE_BYTES_MAX. While no stream has a share, any size is
 * granted, so that a message that exceeds the whole budget can still arrive. */
static void try_grant_large(struct grpc_stream *st)
{
    struct grpc_session *s = st->session;
    bool has_room =
        s->large_bytes == 0 || s->large_bytes + st->wanted_large_bytes <= LARGE_BYTES_MAX;
    if (st->wanted_large_bytes == 0 || !has_room) {
        return;
    }
    st->large_bytes = st->wanted_large_bytes;
    st->wanted_large_bytes = 0;
    s->large_bytes += st->large_bytes;
    nghttp2_session_set_local_window_size(s->http2, NGHTTP2_FLAG_NONE, st->id, LARGE_WINDOW_BYTES);
    reopen_window(st);
}

/* Gives up the stream's share of LARGE_BYTES_MAX, or its wait for one, and lets others use the
 * room. */
static void release_large(struct grpc_stream *st)
{
    struct grpc_stream *other;
    st->wanted_large_bytes = 0;
    if (st->large_bytes > 0) {
        st->session->large_bytes -= st->large_bytes;
        st->large_bytes = 0;
        TAILQ_FOREACH (other, &st->session->streams, link) {
            try_grant_large(other);
        }
    }
}

/* Lets the client send the rest of a message of this size. */
static void admit_message(struct grpc_stream *st, size_t size)
{
    if (size <= STREAM_WINDOW_BYTES || st->large_bytes > 0) {
        reopen_window(st);
    } else {
        st->wanted_large_bytes = size;
        try_grant_large(st);
    }
}

/* ---- call queue ------------------------------------------------------------------------------ */

static void join_method(struct grpc_stream *st)
{
    const uint64_t hash = XXH3_64bits(st->path, strlen(st->path));
    struct method *m = TAILQ_FIRST(&st->session->methods);
    while (m != NULL && m->path_hash != hash) {
        m = TAILQ_NEXT(m, link);
    }
    if (m == NULL) {
        m = NEW(struct method);
        m->path_hash = hash;
        TAILQ_INIT(&m->queue);
        TAILQ_INSERT_TAIL(&st->session->methods, m, link);
    }
    m->streams++;
    st->method = m;
}

static void leave_method(struct grpc_stream *st)
{
    if (st->method == NULL) {
        return;
    }
    st->method->streams--;
    if (st->method->streams == 0) {
        TAILQ_REMOVE(&st->session->methods, st->method, link);
        free(st->method);
    }
}

static void enqueue(struct grpc_stream *st)
{
    if (!st->is_queued) {
        TAILQ_INSERT_TAIL(&st->method->queue, st, queue_link);
        st->is_queued = true;
    }
}

static void dequeue(struct grpc_stream *st)
{
    if (st->is_queued) {
        TAILQ_REMOVE(&st->method->queue, st, queue_link);
        st->is_queued = false;
    }
}

/* Returns true if no other stream precedes this one and its method may start a call. */
static bool can_start_call(const struct grpc_stream *st)
{
    const struct grpc_stream *first = TAILQ_FIRST(&st->method->queue);
    return st->method->unanswered < GRPC_UNANSWERED_MAX && (first == NULL || first == st);
}

/* Stops counting a call toward GRPC_UNANSWERED_MAX. Idempotent. */
static void mark_answered(struct grpc_stream *st)
{
    if (!st->is_unanswered) {
        return;
    }
    if (!TAILQ_EMPTY(&st->method->queue)) {
        request_output(st->session); /* grpc_session_send() starts the next call. */
    }
    st->method->unanswered--;
    st->is_unanswered = false;
}

bool grpc_stream_set_long_lived(struct grpc_stream *st)
{
    struct grpc_session *s = st->session;
    ASSERT(!st->is_long_lived);
    const unsigned limit = st->method->long_lived < METHOD_LONG_LIVED_MIN
                               ? GRPC_STREAMS_MAX - SHORT_STREAMS_MIN
                               : GRPC_LONG_LIVED_MAX;
    if (s->long_lived >= limit) {
        return false;
    }
    st->is_long_lived = true;
    s->long_lived++;
    st->method->long_lived++;
    /* The call may be waiting for the effect of a later one, which must be able to start. */
    mark_answered(st);
    release_large(st);
    request_output(s);
    return true;
}

/* ---- responses ------------------------------------------------------------------------------- */

enum { RESPONSE_HEADERS = 2, TRAILERS_MAX = 2 };

static nghttp2_nv make_header(const char *name, const char *value)
{
    return (nghttp2_nv){.name = (uint8_t *)(uintptr_t)name,
                        .namelen = strlen(name),
                        .value = (uint8_t *)(uintptr_t)value,
                        .valuelen = strlen(value)};
}

/* Returns the number of fields written. */
static size_t make_trailers(struct grpc_stream *st, nghttp2_nv out[TRAILERS_MAX])
{
    out[0] = make_header("grpc-status", st->status);
    if (st->status_message.size == 0) {
        return 1;
    }
    out[1] = make_header("grpc-message", buffer_text(&st->status_message));
    return 2;
}

/* Supplies nghttp2 with the data of a response. When the queued output runs out, ends the response
 * with the trailers, suspends it until submit_response(), or asks the owner for more. */
static ssize_t read_output(nghttp2_session *http2, int32_t id, uint8_t *out, size_t size_max,
                           uint32_t *flags, nghttp2_data_source *source, void *ctx)
{
    struct grpc_session *s = ctx;
    struct grpc_stream *st = source->ptr;
    struct bytes queued = fifo_bytes(&st->out);
    size_t size = queued.size < size_max ? queued.size : size_max;
    if (size > 0) {
        memcpy(out, queued.data, size);
        fifo_remove(&st->out, size);
        s->usage.unsent_bytes -= size;
        s->usage.sent_bytes += size;
    }
    if (size < queued.size) {
        return (ssize_t)size;
    }
    mark_answered(st);
    if (st->state == STREAM_FINISHED) {
        nghttp2_nv trailers[TRAILERS_MAX];
        *flags |= NGHTTP2_DATA_FLAG_EOF | NGHTTP2_DATA_FLAG_NO_END_STREAM;
        nghttp2_submit_trailer(http2, id, trailers, make_trailers(st, trailers));
    } else if (size == 0) {
        return NGHTTP2_ERR_DEFERRED;
    } else {
        st->callbacks->on_drain(st->call);
    }
    return (ssize_t)size;
}

/* Starts or resumes the response. A response without data has a single header block. */
static void submit_response(struct grpc_stream *st, const char *http_status)
{
    nghttp2_session *http2 = st->session->http2;
    nghttp2_nv headers[RESPONSE_HEADERS + TRAILERS_MAX] = {
        make_header(":status", http_status), make_header("content-type", "application/grpc")};
    const nghttp2_data_provider data = {.source.ptr = st, .read_callback = read_output};
    if (st->responded) {
        nghttp2_session_resume_data(http2, st->id);
    } else if (st->state == STREAM_FINISHED) {
        size_t count = RESPONSE_HEADERS + make_trailers(st, headers + RESPONSE_HEADERS);
        nghttp2_submit_response(http2, st->id, headers, count, NULL);
    } else {
        nghttp2_submit_response(http2, st->id, headers, RESPONSE_HEADERS, &data);
    }
    st->responded = true;
    request_output(st->session);
}

void grpc_stream_write(struct grpc_stream *st, struct bytes data)
{
    ASSERT(st->state == STREAM_CALL);
    buffer_add_bytes(&st->out.buffer, data);
    st->session->usage.unsent_bytes += data.size;
    submit_response(st, "200");
}

/* Moves a stream in any state to STREAM_FINISHED, and releases its claims on the limits. Sends
 * nothing and does not notify the owner. */
static void mark_finished(struct grpc_stream *st)
{
    if (st->state == STREAM_CALL) {
        st->session->usage.calls--;
        st->session->usage.ended_calls++;
    }
    if (st->is_long_lived) {
        st->is_long_lived = false;
        st->session->long_lived--;
        st->method->long_lived--;
    }
    st->state = STREAM_FINISHED;
    st->wants_message = false;
    dequeue(st);
    release_large(st);
    count_received(st);
}

static void set_status(struct grpc_stream *st, unsigned status, const char *message)
{
    snprintf(st->status, sizeof st->status, "%u", status);
    for (; *message != 0 && st->status_message.size < STATUS_MESSAGE_BYTES_MAX; message++) {
        uint8_t c = (uint8_t)*message;
        if (c >= ' ' && c <= '~' && c != '%') {
            buffer_add_u8(&st->status_message, c);
        } else {
            buffer_add_format(&st->status_message, "%%%02X", c);
        }
    }
    if (*message != 0) {
        buffer_add_format(&st->status_message, "...");
    }
}

void grpc_stream_finish(struct grpc_stream *st, unsigned status, const char *message)
{
    ASSERT(st->state != STREAM_FINISHED);
    mark_finished(st);
    set_status(st, status, message);
    submit_response(st, "200");
}

/* Ends a stream on behalf of this module, and tells the owner if it has accepted the call. */
static void fail_stream(struct grpc_stream *st, enum grpc_status status, const char *message)
{
    bool is_call = st->state == STREAM_CALL;
    grpc_stream_finish(st, status, message);
    if (is_call) {
        st->callbacks->on_cancel(st->call);
    }
}

enum grpc_status grpc_status_from_http(int status)
{
    switch (status) {
    case 200:
        return GRPC_OK;
    case 401:
        return GRPC_UNAUTHENTICATED;
    case 403:
        return GRPC_PERMISSION_DENIED;
    case 404:
        return GRPC_UNIMPLEMENTED;
    case 503:
    case 504: /* DEADLINE_EXCEEDED would refer to the client's deadline, and is not retried. */
        return GRPC_UNAVAILABLE;
    default:
        return GRPC_INTERNAL;
    }
}

/* ---- messages -------------------------------------------------------------------------------- */

/* Starts the call with its first message, unless it must wait for its turn. */
static void start_or_queue_call(struct grpc_stream *st, struct bytes in)
{
    const struct grpc_session_options *o = &st->session->options;
    if (!can_start_call(st)) {
        enqueue(st);
        return;
    }
    dequeue(st);
    const struct bytes message = grpc_message_take(&in);
    st->wants_message = false;
    st->is_unanswered = true;
    st->method->unanswered++;
    o->on_call(o->ctx, st, message);
    fifo_remove(&st->in, GRPC_PREFIX_BYTES + message.size);
}

/* The first byte of a message's prefix is its compression flag. */
static bool is_compressed(struct bytes in)
{
    return in.size > 0 && in.data[0] != 0;
}

/* Returns true if the input starts with a complete, uncompressed message of an allowed size. */
static bool starts_with_message(const struct grpc_stream *st, struct bytes in)
{
    const size_t size = grpc_message_size(in);
    return in.size >= GRPC_PREFIX_BYTES + size && !is_compressed(in) && size <= st->limit.bytes_max;
}

/* Delivers all leading messages that are complete and valid. Delivered separately, each would cost
 * a round trip to the thread that handles the call. */
static void deliver_messages(struct grpc_stream *st, struct bytes in)
{
    struct bytes rest = in;
    while (starts_with_message(st, rest)) {
        grpc_message_take(&rest);
    }
    const struct bytes messages = bytes_of(in.data, in.size - rest.size);
    st->wants_message = false;
    st->callbacks->on_messages(st->call, &messages);
    fifo_remove(&st->in, messages.size);
}

static void end_input(struct grpc_stream *st)
{
    st->wants_message = false;
    if (fifo_bytes(&st->in).size > 0) {
        fail_stream(st, GRPC_INTERNAL, "cannot read the request: the message is incomplete");
    } else if (st->state == STREAM_OPENING) {
        /* The client sent no request, so no response is needed. */
        grpc_stream_finish(st, GRPC_OK, "");
    } else {
        st->callbacks->on_messages(st->call, NULL);
    }
}

static void fail_oversized_message(struct grpc_stream *st, size_t size)
{
    if (st->limit.is_provisional) {
        fail_stream(st, GRPC_UNAVAILABLE, "cannot verify the token yet; try another node");
        return;
    }
    char message[128];
    snprintf(message, sizeof message,
             "request is too large: the message has %zu bytes, and this client's limit is %zu",
             size, st->limit.bytes_max);
    fail_stream(st, GRPC_RESOURCE_EXHAUSTED, message);
}

/* If a message is wanted, delivers it, fails the stream because of it, reports the end of the
 * input, or lets the client send the rest. */
static void process_input(struct grpc_stream *st)
{
    if (!st->wants_message) {
        return;
    }
    struct bytes in = fifo_bytes(&st->in);
    const size_t size = grpc_message_size(in);
    const bool is_complete = in.size >= GRPC_PREFIX_BYTES + size;
    if (is_compressed(in)) {
        fail_stream(st, GRPC_UNIMPLEMENTED,
                    "cannot read the request: compression is not supported");
    } else if (size > st->limit.bytes_max) {
        fail_oversized_message(st, size);
    } else if (is_complete && st->state == STREAM_OPENING) {
        start_or_queue_call(st, in);
    } else if (is_complete) {
        deliver_messages(st, in);
    } else if (st->input_ended) {
        end_input(st);
    } else {
        admit_message(st, size);
    }
    count_received(st);
}

void grpc_stream_accept(struct grpc_stream *st, const struct grpc_call_callbacks *callbacks,
                        void *call)
{
    ASSERT(st->state == STREAM_OPENING);
    st->state = STREAM_CALL;
    st->callbacks = callbacks;
    st->call = call;
    st->session->usage.calls++;
}

void grpc_stream_receive(struct grpc_stream *st)
{
    ASSERT(st->state == STREAM_CALL);
    release_large(st);
    st->wants_message = true;
    process_input(st);
    request_output(st->session);
}

/* ---- headers --------------------------------------------------------------------------------- */

static void add_header(struct grpc_stream *st, const char *name, struct bytes value)
{
    buffer_add(&st->headers, name, strlen(name) + 1);
    buffer_add_bytes(&st->headers, value);
    buffer_add_u8(&st->headers, 0);
    st->headers_count++;
}

/* Returns the name or value that follows this one in grpc_stream.headers. */
static const char *next_text(const char *text)
{
    return text + strlen(text) + 1;
}

const char *grpc_stream_header(const struct grpc_stream *st, const char *name)
{
    const char *at = (const char *)st->headers.data;
    for (uint32_t i = 0; i < st->headers_count; i++, at = next_text(next_text(at))) {
        if (strcasecmp(at, name) == 0) {
            return next_text(at);
        }
    }
    return NULL;
}

void grpc_stream_write_headers(const struct grpc_stream *st, struct buffer *out)
{
    const char *at = (const char *)st->headers.data;
    write_array(out, 2 * st->headers_count);
    for (uint32_t i = 0; i < 2 * st->headers_count; i++, at = next_text(at)) {
        write_text(out, at);
    }
}

const char *grpc_stream_path(const struct grpc_stream *st)
{
    return st->path;
}

static bool is_grpc_request(const struct grpc_stream *st)
{
    static const char grpc_type[] = "application/grpc";
    const char *type = grpc_stream_header(st, "content-type");
    return st->is_post && st->path != NULL && st->path[0] == '/' && type != NULL &&
           strncmp(type, grpc_type, sizeof grpc_type - 1) == 0;
}

static void end_headers(struct grpc_stream *st)
{
    const struct grpc_session *s = st->session;
    if (!is_grpc_request(st)) {
        mark_finished(st);
        set_status(st, GRPC_INTERNAL, "this node serves only gRPC over HTTP/2; use HTTP/1.1");
        submit_response(st, "415");
        return;
    }
    if (s->run.size > 0) {
        add_header(st, RUN_HEADER, slice_bytes(s->run));
    }
    join_method(st);
    st->limit = s->options.on_headers(s->options.ctx, st);
    st->wants_message = true;
}

/* ---- nghttp2 callbacks ----------------------------------------------------------------------- */

static int fail_session(struct grpc_session *s, const char *reason)
{
    s->failure = reason;
    return NGHTTP2_ERR_CALLBACK_FAILURE;
}

static int on_begin_frame(nghttp2_session *http2, const nghttp2_frame_hd *frame, void *ctx)
{
    struct grpc_session *s = ctx;
    s->continuations = frame->type == NGHTTP2_CONTINUATION ? s->continuations + 1 : 0;
    if (s->continuations > CONTINUATIONS_MAX) {
        return fail_session(s, "too many CONTINUATION frames");
    }
    /* Before version 1.49, nghttp2 rearranges a tree of all streams for each of these frames. */
    if (frame->type == NGHTTP2_PRIORITY) {
        s->priority_frames++;
        if (s->priority_frames > PRIORITY_FRAMES_MAX) {
            return fail_session(s, "too many PRIORITY frames");
        }
    }
    if (nghttp2_session_get_outbound_queue_size(http2) > QUEUED_FRAMES_MAX) {
        return fail_session(s, "the client is not reading its responses");
    }
    return 0;
}

static int on_begin_headers(nghttp2_session *http2, const nghttp2_frame *frame, void *ctx)
{
    struct grpc_session *s = ctx;
    if (frame->headers.cat != NGHTTP2_HCAT_REQUEST) {
        return NGHTTP2_ERR_TEMPORAL_CALLBACK_FAILURE; /* gRPC requests have no trailers. */
    }
    struct grpc_stream *st = NEW(struct grpc_stream);
    st->session = s;
    st->id = frame->hd.stream_id;
    TAILQ_INSERT_TAIL(&s->streams, st, link);
    nghttp2_session_set_stream_user_data(http2, st->id, st);
    return 0;
}

/* The name and the value are NUL-terminated. */
static int on_header(nghttp2_session *http2, const nghttp2_frame *frame, const uint8_t *name_data,
                     size_t name_size, const uint8_t *value_data, size_t value_size, uint8_t flags,
                     void *ctx)
{
    (void)flags;
    struct grpc_session *s = ctx;
    struct grpc_stream *st = nghttp2_session_get_stream_user_data(http2, frame->hd.stream_id);
    const char *name = (const char *)name_data;
    const struct bytes value = bytes_of(value_data, value_size);
    if (st == NULL) {
        return 0;
    }
    st->header_bytes += name_size + value_size + HEADER_OVERHEAD_BYTES;
    if (st->header_bytes > s->options.header_bytes_max) {
        return fail_session(s, "request headers are too large");
    }
    if (!nghttp2_check_header_name(name_data, name_size) ||
        !nghttp2_check_header_value(value_data, value_size)) {
        return fail_session(s, "a request header contains an invalid character");
    }
    /* Two fields are renamed to their HTTP/1.1 equivalents; see grpc_stream_header(). */
    if (name[0] != ':') {
        add_header(st, strcmp(name, "token") == 0 ? "authorization" : name, value);
    } else if (strcmp(name, ":authority") == 0) {
        add_header(st, "host", value);
    } else if (strcmp(name, ":method") == 0) {
        st->is_post = bytes_is(value, "POST");
    } else if (strcmp(name, ":path") == 0) {
        if (st->path != NULL) {
            return fail_session(s, "a request has more than one path");
        }
        st->path = alloc_string((const char *)value_data);
    }
    count_received(st);
    return 0;
}

static int on_data(nghttp2_session *http2, uint8_t flags, int32_t id, const uint8_t *data,
                   size_t size, void *ctx)
{
    (void)flags, (void)ctx;
    struct grpc_stream *st = nghttp2_session_get_stream_user_data(http2, id);
    nghttp2_session_consume_connection(http2, size); /* One stream must not block the others. */
    if (st != NULL && st->state != STREAM_FINISHED) {
        buffer_add(&st->in.buffer, data, size);
        st->unconsumed_bytes += size;
        count_received(st);
    }
    return 0;
}

/* The windows shrink when the client acknowledges our settings. nghttp2 1.43 does not then send the
 * updates that have become due, so a request that began earlier would stall. */
static void send_due_updates(struct grpc_session *s)
{
    const struct grpc_stream *st;
    TAILQ_FOREACH (st, &s->streams, link) {
        nghttp2_session_consume_stream(s->http2, st->id, 0);
    }
}

static int on_frame(nghttp2_session *http2, const nghttp2_frame *frame, void *ctx)
{
    if (frame->hd.type == NGHTTP2_SETTINGS && (frame->hd.flags & NGHTTP2_FLAG_ACK) != 0) {
        send_due_updates(ctx);
    }
    struct grpc_stream *st = nghttp2_session_get_stream_user_data(http2, frame->hd.stream_id);
    if (st == NULL || (frame->hd.type != NGHTTP2_HEADERS && frame->hd.type != NGHTTP2_DATA)) {
        return 0;
    }
    st->input_ended = (frame->hd.flags & NGHTTP2_FLAG_END_STREAM) != 0;
    if (frame->hd.type == NGHTTP2_HEADERS && frame->headers.cat == NGHTTP2_HCAT_REQUEST) {
        end_headers(st);
    }
    process_input(st);
    return 0;
}

/* Closes a stream whose response ends before its request (RFC 9113 §8.1). */
static int on_frame_sent(nghttp2_session *http2, const nghttp2_frame *frame, void *ctx)
{
    (void)ctx;
    if (frame->hd.type == NGHTTP2_HEADERS && (frame->hd.flags & NGHTTP2_FLAG_END_STREAM) != 0 &&
        nghttp2_session_get_stream_remote_close(http2, frame->hd.stream_id) == 0) {
        nghttp2_submit_rst_stream(http2, NGHTTP2_FLAG_NONE, frame->hd.stream_id, NGHTTP2_NO_ERROR);
    }
    return 0;
}

static void free_stream(struct grpc_stream *st)
{
    struct grpc_session *s = st->session;
    bool is_call = st->state == STREAM_CALL;
    TAILQ_REMOVE(&s->streams, st, link);
    mark_finished(st);
    mark_answered(st);
    if (is_call) {
        st->callbacks->on_cancel(st->call);
    }
    leave_method(st);
    s->usage.received_bytes -= st->counted_bytes;
    s->usage.unsent_bytes -= fifo_bytes(&st->out).size;
    free(st->path);
    buffer_close(&st->headers);
    buffer_close(&st->in.buffer);
    buffer_close(&st->out.buffer);
    buffer_close(&st->status_message);
    free(st);
}

static int on_stream_closed(nghttp2_session *http2, int32_t id, uint32_t error, void *ctx)
{
    (void)error, (void)ctx;
    struct grpc_stream *st = nghttp2_session_get_stream_user_data(http2, id);
    if (st != NULL) {
        nghttp2_session_set_stream_user_data(http2, id, NULL);
        free_stream(st);
    }
    return 0;
}

/* ---- sessions -------------------------------------------------------------------------------- */

static nghttp2_session *new_http2(struct grpc_session *s)
{
    nghttp2_session *http2;
    nghttp2_session_callbacks *callbacks;
    nghttp2_option *option;
    ASSERT(nghttp2_session_callbacks_new(&callbacks) == 0); /* Allocation failure is fatal. */
    ASSERT(nghttp2_option_new(&option) == 0);
    nghttp2_session_callbacks_set_on_begin_frame_callback(callbacks, on_begin_frame);
    nghttp2_session_callbacks_set_on_begin_headers_callback(callbacks, on_begin_headers);
    nghttp2_session_callbacks_set_on_header_callback(callbacks, on_header);
    nghttp2_session_callbacks_set_on_data_chunk_recv_callback(callbacks, on_data);
    nghttp2_session_callbacks_set_on_frame_recv_callback(callbacks, on_frame);
    nghttp2_session_callbacks_set_on_frame_send_callback(callbacks, on_frame_sent);
    nghttp2_session_callbacks_set_on_stream_close_callback(callbacks, on_stream_closed);
    nghttp2_option_set_no_auto_window_update(option, 1);
    nghttp2_option_set_no_closed_streams(option, 1);
    /* Some gRPC clients send an :authority that nghttp2 would reject, such as a list of endpoints.
     * on_header() and end_headers() validate requests instead. */
    nghttp2_option_set_no_http_messaging(option, 1);
    ASSERT(nghttp2_session_server_new2(&http2, callbacks, s, option) == 0);
    nghttp2_option_del(option);
    nghttp2_session_callbacks_del(callbacks);
    return http2;
}

struct grpc_session *grpc_session_new(const struct grpc_session_options *options)
{
    const nghttp2_settings_entry settings[] = {
        {NGHTTP2_SETTINGS_MAX_CONCURRENT_STREAMS, GRPC_STREAMS_MAX},
        {NGHTTP2_SETTINGS_INITIAL_WINDOW_SIZE, STREAM_WINDOW_BYTES},
        {NGHTTP2_SETTINGS_MAX_HEADER_LIST_SIZE, (uint32_t)options->header_bytes_max},
        {SETTINGS_NO_RFC7540_PRIORITIES, 1}, /* Priority trees cost time and memory. */
    };
    struct grpc_session *s = NEW(struct grpc_session);
    s->options = *options;
    s->run = slice_copy(options->run);
    TAILQ_INIT(&s->streams);
    TAILQ_INIT(&s->methods);
    s->http2 = new_http2(s);
    nghttp2_submit_settings(s->http2, NGHTTP2_FLAG_NONE, settings,
                            sizeof settings / sizeof settings[0]);
    /* Stream 0 stands for the connection. */
    nghttp2_session_set_local_window_size(s->http2, NGHTTP2_FLAG_NONE, 0, CONNECTION_WINDOW_BYTES);
    return s;
}

void grpc_session_free(struct grpc_session *s)
{
    for (struct grpc_stream *st = TAILQ_FIRST(&s->streams), *next; st != NULL; st = next) {
        next = TAILQ_NEXT(st, link);
        free_stream(st);
    }
    nghttp2_session_del(s->http2);
    slice_close(&s->run);
    free(s);
}

const char *grpc_session_receive(struct grpc_session *s, struct bytes in)
{
    ssize_t result = nghttp2_session_mem_recv(s->http2, in.data, in.size);
    if (result < 0 && s->failure == NULL) {
        s->failure = nghttp2_strerror((int)result);
    }
    return s->failure;
}

static void start_queued_calls(struct grpc_session *s)
{
    const struct method *m;
    TAILQ_FOREACH (m, &s->methods, link) {
        while (!TAILQ_EMPTY(&m->queue) && can_start_call(TAILQ_FIRST(&m->queue))) {
            process_input(TAILQ_FIRST(&m->queue)); /* This starts the call and dequeues it. */
        }
    }
}

bool grpc_session_send(struct grpc_session *s, size_t size_max, struct buffer *out)
{
    if (s->failure != NULL) {
        return false;
    }
    start_queued_calls(s);
    while (out->size < size_max) {
        const uint8_t *data;
        ssize_t size = nghttp2_session_mem_send(s->http2, &data);
        if (size < 0) {
            return false;
        }
        if (size == 0) {
            break;
        }
        buffer_add(out, data, (size_t)size);
    }
    return nghttp2_session_want_read(s->http2) || nghttp2_session_want_write(s->http2);
}

struct grpc_usage grpc_session_usage(const struct grpc_session *s)
{
    return s->usage;
}
