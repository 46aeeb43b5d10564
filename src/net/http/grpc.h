/* The server side of a gRPC connection: HTTP/2 (nghttp2), message framing and status trailers. This
 * module performs no I/O and does not interpret messages.
 *
 * A stream becomes a call when its first message is complete and fewer than GRPC_UNANSWERED_MAX
 * calls of its method are waiting for their first output to be sent. The owner must end every call
 * with grpc_stream_finish() unless on_cancel is invoked for it. The stream is invalid after either.
 *
 * Input is bounded by flow control: a stream buffers at most one message and one window. Messages
 * that exceed a window also wait for a budget that all streams of the connection share. */
#ifndef MK_NET_HTTP_GRPC_H
#define MK_NET_HTTP_GRPC_H

#include "base/bytes.h"

struct grpc_session;
struct grpc_stream;

/* Limits per connection. A client waits silently when all streams are in use, so long-lived calls
 * get only some of them. GRPC_UNANSWERED_MAX slows down a client that does not read its responses.
 * It applies to each method, so that a backlog of writes does not delay a lease renewal. */
enum { GRPC_STREAMS_MAX = 1280, GRPC_LONG_LIVED_MAX = 1024, GRPC_UNANSWERED_MAX = 128 };

enum grpc_status {
    GRPC_OK = 0,
    GRPC_PERMISSION_DENIED = 7,
    GRPC_RESOURCE_EXHAUSTED = 8,
    GRPC_UNIMPLEMENTED = 12,
    GRPC_INTERNAL = 13,
    GRPC_UNAVAILABLE = 14,
    GRPC_UNAUTHENTICATED = 16,
};

/* Events of one call. The argument is the pointer that was passed to grpc_stream_accept(). */
struct grpc_call_callbacks {
    /* Answers grpc_stream_receive() with all complete messages, at least one, and their
     * prefixes (wire/grpc_message.h). messages is NULL at the end of the input. */
    void (*on_messages)(void *call, const struct bytes *messages);
    /* Reports that all queued output has been serialized. */
    void (*on_drain)(void *call);
    /* Reports that the stream was reset, received invalid input or lost its connection. */
    void (*on_cancel)(void *call);
};

struct grpc_message_limit {
    size_t bytes_max;
    /* True if the client's token cannot be verified yet, so the limit may be too low. A larger
     * message then fails with a status that clients retry. */
    bool is_provisional;
};

struct grpc_session_options {
    size_t header_bytes_max; /* per stream */
    struct bytes run;        /* value of RUN_HEADER for all calls; copied; may be empty */
    void *ctx;
    /* Called when a stream's headers are complete. Returns the stream's message size limit. */
    struct grpc_message_limit (*on_headers)(void *ctx, const struct grpc_stream *stream);
    /* Starts a call, which the callee must accept or finish. message is valid until the callback
     * returns. */
    void (*on_call)(void *ctx, struct grpc_stream *stream, struct bytes message);
    /* Reports that grpc_session_send() may have new output. The callback must not call that
     * function directly. */
    void (*on_output)(void *ctx);
};

struct grpc_usage {
    uint32_t calls;        /* accepted and not yet ended */
    uint64_t ended_calls;  /* cumulative */
    size_t received_bytes; /* memory used by buffered messages and by streams that have no call */
    size_t unsent_bytes;   /* queued response data */
    uint64_t sent_bytes;   /* response data; cumulative */
};

struct grpc_session *grpc_session_new(const struct grpc_session_options *options);
/* Cancels all calls. */
void grpc_session_free(struct grpc_session *s);
/* Processes input. Returns NULL, or the reason why the connection must be closed. */
const char *grpc_session_receive(struct grpc_session *s, struct bytes in);
/* Starts queued calls. Then appends frames until out has at least size_max bytes or nothing more
 * can be sent. Returns false if the session has terminated. */
bool grpc_session_send(struct grpc_session *s, size_t size_max, struct buffer *out);
struct grpc_usage grpc_session_usage(const struct grpc_session *s);

const char *grpc_stream_path(const struct grpc_stream *stream);
/* Returns a header by case-insensitive name, or NULL. To match HTTP/1.1, ":authority" is named
 * "host", and the metadata field "token" is named "authorization". */
const char *grpc_stream_header(const struct grpc_stream *stream, const char *name);
/* Writes the headers as a MessagePack array [name, value, ...]. */
void grpc_stream_write_headers(const struct grpc_stream *stream, struct buffer *out);

/* callbacks must outlive the call. */
void grpc_stream_accept(struct grpc_stream *stream, const struct grpc_call_callbacks *callbacks,
                        void *call);
/* Marks a call as long-lived, after which it counts neither as unanswered nor toward the budget for
 * large messages. Returns false if the connection has too many such calls. */
bool grpc_stream_set_long_lived(struct grpc_stream *stream);
/* Requests the next messages. on_messages or on_cancel may run before this function returns. Do not
 * call it from a callback. */
void grpc_stream_receive(struct grpc_stream *stream);
/* Starts the response if necessary, and queues part of a sequence of length-prefixed messages. */
void grpc_stream_write(struct grpc_stream *stream, struct bytes data);
/* Ends the call. The status, which is any gRPC status code, follows the queued output. */
void grpc_stream_finish(struct grpc_stream *stream, unsigned status, const char *message);

/* Returns the status that corresponds to an HTTP status code. */
enum grpc_status grpc_status_from_http(int status);

#endif
