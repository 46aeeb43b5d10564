#include "net/peer/frames.h"

#include <endian.h>
#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/min.h"

#define FRAGMENT_FLAG (UINT32_C(1) << 31)

enum {
    READS_PER_EVENT = 4,
    FRAGMENT_READS_PER_EVENT = 16, /* Fragments are only copied, which takes little time. */
    FRAMES_PER_WRITE = 64,
};

/* ---- receiving ---- */

static uint32_t decode_length(const uint8_t head[FRAME_HEAD_BYTES])
{
    uint32_t value;
    memcpy(&value, head, sizeof value);
    return be32toh(value);
}

/* Returns the frame that the next payload bytes belong to. */
static struct partial_frame *current_frame(struct frame_reader *r)
{
    return r->whole.blob != NULL ? &r->whole : &r->fragmented;
}

/* Passes a complete frame to the callback and resets *p. Returns the result of the callback. */
static bool deliver(struct partial_frame *p, frame_callback *on_frame, void *ctx)
{
    struct slice frame = slice_of_take(p->blob);
    *p = (struct partial_frame){0};
    bool keep_reading = on_frame(ctx, frame);
    slice_close(&frame);
    return keep_reading;
}

/* Starts a fragment whose prefix announces the remaining size of its frame. The first fragment thus
 * gives the size of the whole frame, which must need more than one fragment. */
static enum err begin_fragment(struct frame_reader *r, uint32_t remaining)
{
    struct partial_frame *p = &r->fragmented;
    if (p->blob == NULL && remaining > FRAME_FRAGMENT_BYTES) {
        p->blob = blob_new(remaining);
    }
    if (p->blob == NULL || remaining != p->blob->size - p->filled) {
        return ERR_INVALID;
    }
    r->wanted = min_u64(remaining, FRAME_FRAGMENT_BYTES);
    return ERR_OK;
}

/* Starts a frame or fragment once its header is complete. */
static enum err begin_frame(struct frame_reader *r, size_t frame_bytes_max,
                            frame_callback *on_frame, void *ctx)
{
    uint32_t prefix = decode_length(r->head), size = prefix & ~FRAGMENT_FLAG;
    r->head_size = 0;
    if (size > frame_bytes_max) {
        return ERR_TOO_LARGE;
    }
    if ((prefix & FRAGMENT_FLAG) != 0) {
        return begin_fragment(r, size);
    }
    if (size == 0) {
        return on_frame(ctx, (struct slice){0}) ? ERR_OK : ERR_CANCELED;
    }
    r->whole.blob = blob_new(size);
    r->wanted = size;
    return ERR_OK;
}

static void count_payload(struct frame_reader *r, size_t size)
{
    current_frame(r)->filled += size;
    r->wanted -= size;
}

/* Copies bytes from *in into the current frame. */
static void fill_frame(struct frame_reader *r, struct bytes *in)
{
    struct partial_frame *p = current_frame(r);
    size_t size = min_u64(in->size, r->wanted);
    memcpy(p->blob->data + p->filled, in->data, size);
    count_payload(r, size);
    in->data += size;
    in->size -= size;
}

/* Consumes input, alternating between payloads and prefixes, and delivers each frame that becomes
 * complete. Empty input still delivers a frame that read_into() has completed. */
static enum err feed(struct frame_reader *r, struct bytes in, size_t frame_bytes_max,
                     frame_callback *on_frame, void *ctx)
{
    for (;;) {
        struct partial_frame *p = current_frame(r);
        if (p->blob != NULL) {
            fill_frame(r, &in);
            if (r->wanted > 0) {
                return ERR_OK;
            }
            if (p->filled == p->blob->size && !deliver(p, on_frame, ctx)) {
                return ERR_CANCELED;
            }
        }
        while (r->head_size < FRAME_HEAD_BYTES && in.size > 0) {
            r->head[r->head_size++] = *in.data++;
            in.size--;
        }
        if (r->head_size < FRAME_HEAD_BYTES) {
            return ERR_OK;
        }
        enum err e = begin_frame(r, frame_bytes_max, on_frame, ctx);
        if (e != ERR_OK) {
            return e;
        }
    }
}

/* Reads the rest of a partial frame directly into its blob, and any further bytes into scratch.
 * Returns the result of the read, and sets *direct to the room that it offered in the blob. */
static ssize_t read_into(struct frame_reader *r, struct stream *s, uint8_t *scratch, size_t *direct)
{
    struct partial_frame *p = current_frame(r);
    *direct = p->blob == NULL ? 0 : r->wanted;
    if (*direct == 0) {
        return stream_read_some(s, scratch, FRAME_SCRATCH_BYTES);
    }
    struct iovec parts[] = {{.iov_base = p->blob->data + p->filled, .iov_len = *direct},
                            {.iov_base = scratch, .iov_len = FRAME_SCRATCH_BYTES}};
    return stream_read(s, parts, 2);
}

static int reads_per_event(const struct frame_reader *r)
{
    return r->fragmented.blob != NULL ? FRAGMENT_READS_PER_EVENT : READS_PER_EVENT;
}

enum err frame_reader_receive(struct frame_reader *r, struct stream *s, uint8_t *scratch,
                              size_t frame_bytes_max, frame_callback *on_frame, void *ctx)
{
    for (int i = 0; i < reads_per_event(r); i++) {
        size_t direct;
        ssize_t got = read_into(r, s, scratch, &direct);
        if (got < 0 && (errno == EAGAIN || errno == EINTR)) {
            return ERR_OK;
        }
        if (got <= 0) {
            return ERR_UNREACHABLE;
        }
        size_t size = (size_t)got;
        size_t placed = min_u64(size, direct);
        count_payload(r, placed);
        enum err e = feed(r, bytes_of(scratch, size - placed), frame_bytes_max, on_frame, ctx);
        bool is_short_read = size < direct + FRAME_SCRATCH_BYTES; /* No more input is ready. */
        if (e != ERR_OK || is_short_read) {
            return e;
        }
    }
    return ERR_OK; /* Yield to other connections; the loop reports any remaining data. */
}

void frame_reader_close(struct frame_reader *r)
{
    blob_unref(r->whole.blob);
    blob_unref(r->fragmented.blob);
    *r = (struct frame_reader){0};
}

/* ---- sending ---- */

struct frame_queued {
    uint8_t head[FRAME_HEAD_BYTES];
    struct slice frame;
};

static struct frame_queued *queued_at(const struct frame_queue *q, uint32_t i)
{
    return &q->ring[(q->first + i) & (q->capacity - 1)];
}

static void grow(struct frame_queue *q)
{
    uint32_t capacity = q->capacity == 0 ? 16 : 2 * q->capacity;
    struct frame_queued *ring = alloc_zeroed(capacity, sizeof *ring);
    for (uint32_t i = 0; i < q->count; i++) {
        ring[i] = *queued_at(q, i);
    }
    free(q->ring);
    q->ring = ring;
    q->capacity = capacity;
    q->first = 0;
}

static void push_item(struct frame_queue *q, struct slice payload, uint32_t prefix)
{
    if (q->count == q->capacity) {
        grow(q);
    }
    struct frame_queued *item = queued_at(q, q->count++);
    prefix = htobe32(prefix);
    memcpy(item->head, &prefix, sizeof prefix);
    item->frame = slice_ref(payload);
    q->bytes += FRAME_HEAD_BYTES + payload.size;
}

void frame_queue_push(struct frame_queue *q, struct slice frame)
{
    ASSERT(frame.size < FRAGMENT_FLAG);
    push_item(q, frame, (uint32_t)frame.size);
}

void frame_queue_push_copy(struct frame_queue *q, struct bytes frame)
{
    struct slice copy = slice_copy(frame);
    frame_queue_push(q, copy);
    slice_close(&copy);
}

void frame_queue_push_fragments(struct frame_queue *q, struct slice frame)
{
    ASSERT(frame.size < FRAGMENT_FLAG);
    if (frame.size <= FRAME_FRAGMENT_BYTES) {
        frame_queue_push(q, frame);
        return;
    }
    while (frame.size > 0) {
        struct slice fragment = frame;
        fragment.size = min_u64(frame.size, FRAME_FRAGMENT_BYTES);
        push_item(q, fragment, FRAGMENT_FLAG | (uint32_t)frame.size);
        frame.data += fragment.size;
        frame.size -= fragment.size;
    }
}

uint32_t frame_queue_count_frames(const struct frame_queue *q)
{
    uint32_t frames = 0;
    for (uint32_t i = 0; i < q->count; i++) {
        const struct frame_queued *item = queued_at(q, i);
        /* The prefix equals the payload size only in a whole frame or in a last fragment. */
        if ((decode_length(item->head) & ~FRAGMENT_FLAG) == item->frame.size) {
            frames++;
        }
    }
    return frames;
}

/* Adds an iovec for base, omitting the *skip bytes already sent. Returns 1 if added, else 0. */
static int add_part(struct iovec *part, const uint8_t *base, size_t size, size_t *skip)
{
    if (size <= *skip) {
        *skip -= size;
        return 0;
    }
    *part =
        (struct iovec){.iov_base = (uint8_t *)(uintptr_t)(base + *skip), .iov_len = size - *skip};
    *skip = 0;
    return 1;
}

static int build_iov(struct frame_queue *q, struct iovec parts[2 * FRAMES_PER_WRITE])
{
    int count = 0;
    size_t skip = q->sent_bytes;
    for (uint32_t i = 0; i < q->count && i < FRAMES_PER_WRITE; i++) {
        const struct frame_queued *item = queued_at(q, i);
        count += add_part(&parts[count], item->head, FRAME_HEAD_BYTES, &skip);
        count += add_part(&parts[count], item->frame.data, item->frame.size, &skip);
    }
    return count;
}

/* Removes bytes from the front of the queue, and releases the frames that they complete. */
static void advance(struct frame_queue *q, size_t written)
{
    q->bytes -= written;
    q->sent_bytes += written;
    while (q->count > 0) {
        struct frame_queued *item = queued_at(q, 0);
        size_t size = FRAME_HEAD_BYTES + item->frame.size;
        if (q->sent_bytes < size) {
            return;
        }
        q->sent_bytes -= size;
        slice_close(&item->frame);
        q->first = (q->first + 1) & (q->capacity - 1);
        q->count--;
    }
}

size_t frame_queue_move(struct frame_queue *from, struct frame_queue *to)
{
    ASSERT(from->count > 0);
    ASSERT(from->sent_bytes == 0);
    const struct frame_queued *item = queued_at(from, 0);
    size_t size = FRAME_HEAD_BYTES + item->frame.size;
    if (item->frame.size > FRAME_FRAGMENT_BYTES) {
        frame_queue_push_fragments(to, item->frame);
    } else {
        /* The prefix is kept, because the item may be a fragment. */
        push_item(to, item->frame, decode_length(item->head));
    }
    advance(from, size);
    return size;
}

enum err frame_queue_send(struct frame_queue *q, struct stream *s)
{
    while (q->count > 0) {
        struct iovec parts[2 * FRAMES_PER_WRITE];
        ssize_t written = stream_write(s, parts, build_iov(q, parts));
        if (written < 0) {
            return errno == EAGAIN || errno == EINTR ? ERR_BUSY : ERR_UNREACHABLE;
        }
        advance(q, (size_t)written);
    }
    return ERR_OK;
}

void frame_queue_close(struct frame_queue *q)
{
    while (q->count > 0) {
        slice_close(&queued_at(q, --q->count)->frame);
    }
    free(q->ring);
    *q = (struct frame_queue){0};
}
