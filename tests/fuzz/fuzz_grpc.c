/* Fuzzes protocol detection, HTTP/2 and gRPC framing. The first byte is the size of each read. The
 * server echoes messages, except that an empty message ends the call. */
#include <stdlib.h>
#include <sys/queue.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "net/http/grpc.h"
#include "wire/grpc_message.h"
#include "wire/http2_preface.h"

enum { MESSAGE_BYTES_MAX = 3 << 20 };

struct call {
    LIST_ENTRY(call) link;
    struct grpc_stream *stream;
    bool is_receiving;
};
LIST_HEAD(calls, call);

static void free_call(void *ctx)
{
    struct call *call = ctx;
    LIST_REMOVE(call, link);
    free(call);
}

/* Returns false if the message has ended the call. */
static bool echo(struct call *call, struct bytes message)
{
    if (message.size == 0) {
        grpc_stream_finish(call->stream, GRPC_OK, grpc_stream_path(call->stream));
        free_call(call);
        return false;
    }
    ASSERT(message.size <= MESSAGE_BYTES_MAX);
    grpc_stream_write(call->stream, message);
    return true;
}

static void on_messages(void *ctx, const struct bytes *messages)
{
    struct call *call = ctx;
    call->is_receiving = false;
    if (messages == NULL) {
        echo(call, (struct bytes){0});
        return;
    }
    struct bytes rest = *messages;
    while (echo(call, grpc_message_take(&rest)) && rest.size > 0) {
    }
}

static void ignore(void *ctx)
{
    (void)ctx;
}

static struct grpc_message_limit on_headers(void *ctx, const struct grpc_stream *stream)
{
    (void)ctx;
    struct buffer headers = {0};
    grpc_stream_write_headers(stream, &headers);
    buffer_close(&headers);
    return (struct grpc_message_limit){.bytes_max = MESSAGE_BYTES_MAX};
}

static void on_call(void *ctx, struct grpc_stream *stream, struct bytes message)
{
    static const struct grpc_call_callbacks callbacks = {
        .on_messages = on_messages, .on_drain = ignore, .on_cancel = free_call};
    struct calls *calls = ctx;
    struct call *call = NEW(struct call);
    call->stream = stream;
    LIST_INSERT_HEAD(calls, call, link);
    grpc_stream_accept(stream, &callbacks, call);
    echo(call, message);
}

/* Returns false if the session has ended. */
static bool step(struct grpc_session *session, struct calls *calls, struct bytes in)
{
    if (grpc_session_receive(session, in) != NULL) {
        return false;
    }
    for (struct call *call = LIST_FIRST(calls), *next; call != NULL; call = next) {
        next = LIST_NEXT(call, link);
        if (!call->is_receiving) {
            call->is_receiving = true;
            grpc_stream_receive(call->stream);
        }
    }
    struct buffer out = {0};
    bool is_open = grpc_session_send(session, in.size, &out);
    buffer_close(&out);
    const struct grpc_usage usage = grpc_session_usage(session);
    ASSERT((usage.calls == 0) == LIST_EMPTY(calls));
    ASSERT(usage.received_bytes < INT32_MAX);
    ASSERT(usage.unsent_bytes < INT32_MAX);
    return is_open;
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    if (size == 0) {
        return 0;
    }
    const struct http2_preface preface = http2_preface_detect(bytes_of(data + 1, size - 1));
    ASSERT(preface.protocol != HTTP_PROTOCOL_UNKNOWN || size - 1 < HTTP2_PREFACE_BYTES_MAX);
    struct calls calls = LIST_HEAD_INITIALIZER(calls);
    const struct grpc_session_options options = {.header_bytes_max = 1024,
                                                 .run = preface.run,
                                                 .ctx = &calls,
                                                 .on_headers = on_headers,
                                                 .on_call = on_call,
                                                 .on_output = ignore};
    struct grpc_session *session = grpc_session_new(&options);
    size_t at = 1 + preface.offset, read_bytes = (size_t)data[0] + 1;
    while (at < size &&
           step(session, &calls,
                bytes_of(data + at, size - at < read_bytes ? size - at : read_bytes))) {
        at += read_bytes;
    }
    grpc_session_free(session);
    ASSERT(LIST_EMPTY(&calls));
    return 0;
}
