/* Stream framing with a four-byte big-endian length prefix. An empty frame is a ping or pong.
 *
 * A large frame can be sent in fragments, between which other, unfragmented frames may appear. The
 * prefix of a fragment has its highest bit set and holds the number of bytes remaining in the
 * frame. Every fragment but the last carries FRAME_FRAGMENT_BYTES. */
#ifndef MK_NET_PEER_FRAMES_H
#define MK_NET_PEER_FRAMES_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "net/stream.h"

enum { FRAME_HEAD_BYTES = 4, FRAME_SCRATCH_BYTES = 64 * 1024 };
enum { FRAME_FRAGMENT_BYTES = 8192 - FRAME_HEAD_BYTES };

/* ---- receiving ---- */

struct partial_frame {
    struct blob *blob; /* NULL if no frame is in progress */
    size_t filled;
};

/* Zero-initialize before use. Holds no memory between frames. */
struct frame_reader {
    uint8_t head[FRAME_HEAD_BYTES];
    uint32_t head_size;
    /* An unfragmented frame may arrive between two fragments, so both can be in progress. */
    struct partial_frame whole, fragmented;
    size_t wanted; /* payload bytes before the next prefix */
};

/* Receives a borrowed frame, empty for a ping. Returns false to stop reading. Must not free the
 * reader. */
typedef bool frame_callback(void *ctx, struct slice frame);

/* Reads a bounded amount of data and delivers each complete frame in its own blob. scratch holds
 * FRAME_SCRATCH_BYTES and may be shared within a thread. Check stream_has_more() afterward for
 * buffered data. Errors: UNREACHABLE on EOF or failure; TOO_LARGE above frame_bytes_max (checked
 * before allocating); INVALID for an inconsistent fragment; CANCELED if the callback returned
 * false. */
enum err frame_reader_receive(struct frame_reader *r, struct stream *s, uint8_t *scratch,
                              size_t frame_bytes_max, frame_callback *on_frame, void *ctx);
/* Like frame_reader_receive(), for a descriptor without TLS. */
static inline enum err frame_reader_read(struct frame_reader *r, int fd, uint8_t *scratch,
                                         size_t frame_bytes_max, frame_callback *on_frame,
                                         void *ctx)
{
    return frame_reader_receive(r, &(struct stream){.fd = fd}, scratch, frame_bytes_max, on_frame,
                                ctx);
}
/* Accepts a zeroed object. */
void frame_reader_close(struct frame_reader *r);

/* ---- sending ---- */

/* Queue of references to unsent frames. Zero-initialize before use. */
struct frame_queue {
    struct frame_queued *ring;
    uint32_t capacity; /* power of two */
    uint32_t first;
    uint32_t count;    /* frames and fragments */
    size_t sent_bytes; /* bytes sent of the first frame, including its header */
    size_t bytes;      /* total unsent bytes, including headers */
};

/* Takes its own reference. An empty slice is a ping. */
void frame_queue_push(struct frame_queue *q, struct slice frame);
/* Like frame_queue_push(), but copies the frame. */
void frame_queue_push_copy(struct frame_queue *q, struct bytes frame);
/* Like frame_queue_push(), but splits a large frame so that urgent frames can interrupt it. */
void frame_queue_push_fragments(struct frame_queue *q, struct slice frame);
/* Returns the number of frames that have not been sent completely. */
uint32_t frame_queue_count_frames(const struct frame_queue *q);
/* Moves the first frame or fragment, which must be entirely unsent, to the end of another queue,
 * splitting it if it is large. Returns its size including the prefix. */
size_t frame_queue_move(struct frame_queue *from, struct frame_queue *to);
/* Writes as many frames as possible with vectored I/O. Errors: BUSY if the write would block;
 * UNREACHABLE. */
enum err frame_queue_send(struct frame_queue *q, struct stream *s);
/* Like frame_queue_send(), for a descriptor without TLS. */
static inline enum err frame_queue_write(struct frame_queue *q, int fd)
{
    return frame_queue_send(q, &(struct stream){.fd = fd});
}
/* Discards all frames. Accepts a zeroed object. */
void frame_queue_close(struct frame_queue *q);

#endif
