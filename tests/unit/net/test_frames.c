/* Tests for message framing over a socket pair. */
#include "check.h"

#include <fcntl.h>

#include "net/peer/frames.h"

enum { FRAME_MAX = 1 << 20 };

static uint8_t scratch[FRAME_SCRATCH_BYTES];

static void make_pair(int fds[2])
{
    assert_int_equal(socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, fds), 0);
}

struct received {
    unsigned count;
    size_t sizes[64];
    size_t bytes;
    uint32_t sum;
    unsigned stop_after; /* 0: never */
};

static uint32_t byte_sum(const uint8_t *data, size_t size)
{
    uint32_t sum = 0;
    for (size_t i = 0; i < size; i++) {
        sum = sum * 31 + data[i];
    }
    return sum;
}

static bool on_frame(void *ctx, struct slice frame)
{
    struct received *t = ctx;
    t->sizes[t->count++ % 64] = frame.size;
    t->bytes += frame.size;
    t->sum += byte_sum(frame.data, frame.size);
    return t->stop_after == 0 || t->count < t->stop_after;
}

static void push(struct frame_queue *q, size_t size, uint8_t seed, uint32_t *sum)
{
    struct blob *b = blob_new(size);
    for (size_t i = 0; i < size; i++) {
        b->data[i] = (uint8_t)(seed + i * 7);
    }
    *sum += byte_sum(b->data, size);
    struct slice s = slice_of_take(b);
    frame_queue_push(q, s);
    slice_close(&s);
}

static void send_all_sizes(struct stream *from, struct stream *to)
{
    static const size_t sizes[] = {1, 2,     100,    65531,  65532, 65533, 65536,
                                   1, 70000, 200000, 131072, 3,     4,     FRAME_MAX,
                                   5, 0,     1,      500000, 0,     7};
    enum { COUNT = sizeof sizes / sizeof sizes[0] };
    struct frame_queue q = {0};
    struct frame_reader r = {0};
    struct received t = {0};
    uint32_t sum = 0;
    size_t bytes = 0;
    for (unsigned i = 0; i < COUNT; i++) {
        push(&q, sizes[i], (uint8_t)i, &sum);
        bytes += sizes[i];
    }
    assert_int_equal(q.bytes, bytes + COUNT * FRAME_HEAD_BYTES);
    while (t.count < COUNT) { /* Writes may be partial. */
        enum err e = frame_queue_send(&q, from);
        assert_true(e == ERR_OK || e == ERR_BUSY);
        assert_int_equal(frame_reader_receive(&r, to, scratch, FRAME_MAX, on_frame, &t), ERR_OK);
    }
    assert_int_equal(q.bytes, 0);
    assert_int_equal(q.count, 0);
    assert_memory_equal(t.sizes, sizes, sizeof sizes);
    assert_int_equal(t.sum, sum);
    assert_null(r.whole.blob); /* No buffer is held between frames. */
    frame_queue_close(&q);
    frame_reader_close(&r);
}

/* Checks that urgent frames overtake a frame that has been sent in part. */
static void interrupt_large_frame(struct stream *from, struct stream *to)
{
    static const size_t sizes[] = {1, 2, FRAME_MAX, 3};
    struct frame_queue whole = {0}, backlog = {0}, q = {0};
    struct frame_reader r = {0};
    struct received t = {0};
    uint32_t sum = 0;
    push(&whole, FRAME_MAX, 1, &sum);
    frame_queue_move(&whole, &backlog);
    push(&backlog, 3, 2, &sum);
    for (size_t size = 1; size <= 2; size++) {
        frame_queue_move(&backlog, &q);
        push(&q, size, 3, &sum);
    }
    while (backlog.count > 0) {
        frame_queue_move(&backlog, &q);
    }
    assert_int_equal(frame_queue_count_frames(&q), 4);
    while (t.count < 4) {
        assert_int_not_equal(frame_queue_send(&q, from), ERR_UNREACHABLE);
        assert_int_equal(frame_reader_receive(&r, to, scratch, FRAME_MAX, on_frame, &t), ERR_OK);
    }
    assert_memory_equal(t.sizes, sizes, sizeof sizes);
    assert_int_equal(t.sum, sum);
    frame_queue_close(&whole);
    frame_queue_close(&backlog);
    frame_queue_close(&q);
    frame_reader_close(&r);
}

static void inconsistent_fragment_is_rejected(void **state)
{
    (void)state;
    int fds[2];
    make_pair(fds);
    static const uint8_t first[FRAME_HEAD_BYTES + FRAME_FRAGMENT_BYTES] = {0x80, 0, 0x20, 0};
    for (int i = 0; i < 2; i++) { /* The repetition would overflow the frame. */
        assert_int_equal(write(fds[0], first, sizeof first), sizeof first);
    }
    struct frame_reader r = {0};
    struct received t = {0};
    assert_int_equal(frame_reader_read(&r, fds[1], scratch, FRAME_MAX, on_frame, &t), ERR_INVALID);
    frame_reader_close(&r);
    close(fds[0]);
    close(fds[1]);
}

static void frames_of_all_sizes_arrive_intact_and_in_order(void **state)
{
    (void)state;
    int fds[2];
    make_pair(fds);
    struct stream from = {.fd = fds[0]}, to = {.fd = fds[1]};
    send_all_sizes(&from, &to);
    interrupt_large_frame(&from, &to);
    stream_close(&from);
    stream_close(&to);
}

static void frames_arrive_intact_over_tls(void **state)
{
    (void)state;
    int fds[2];
    struct buffer pem = {0};
    struct tls_key *key;
    struct tls *tls;
    make_pair(fds);
    assert_int_equal(tls_key_generate(&pem, NULL), ERR_OK);
    assert_int_equal(tls_key_open(buffer_bytes(&pem), "", &key, NULL), ERR_OK);
    assert_int_equal(tls_new(key, &tls, NULL), ERR_OK);
    struct stream from = {.fd = fds[0], .tls = tls_stream_new(tls, fds[0], TLS_ROLE_CLIENT)};
    struct stream to = {.fd = fds[1], .tls = tls_stream_new(tls, fds[1], TLS_ROLE_SERVER_MUTUAL)};
    enum err e = ERR_BUSY;
    while (e != ERR_OK) {
        e = tls_stream_handshake(from.tls, NULL);
        e = tls_stream_handshake(to.tls, NULL) != ERR_OK ? ERR_BUSY : e;
    }
    send_all_sizes(&from, &to);
    interrupt_large_frame(&from, &to);
    stream_close(&from);
    stream_close(&to);
    tls_free(tls);
    tls_key_free(key);
    buffer_close(&pem);
}

static void frames_arrive_byte_by_byte(void **state)
{
    (void)state;
    int fds[2];
    make_pair(fds);
    static const uint8_t stream[] = {0, 0, 0, 2, 'a', 'b', 0, 0, 0, 0, 0, 0, 0, 1, 'c'};
    struct frame_reader r = {0};
    struct received t = {0};
    for (size_t i = 0; i < sizeof stream; i++) {
        send_raw(fds[0], stream + i, 1);
        assert_int_equal(frame_reader_read(&r, fds[1], scratch, FRAME_MAX, on_frame, &t), ERR_OK);
    }
    assert_int_equal(t.count, 3);
    assert_int_equal(t.sizes[0], 2);
    assert_int_equal(t.sizes[1], 0);
    assert_int_equal(t.sizes[2], 1);
    frame_reader_close(&r);
    close(fds[0]);
    close(fds[1]);
}

static void oversized_frame_is_rejected_at_header(void **state)
{
    (void)state;
    int fds[2];
    make_pair(fds);
    struct frame_reader r = {0};
    struct received t = {0};
    send_raw(fds[0], "\xff\xff\xff\xff", 4);
    assert_int_equal(frame_reader_read(&r, fds[1], scratch, FRAME_MAX, on_frame, &t),
                     ERR_TOO_LARGE);
    assert_null(r.whole.blob);
    assert_int_equal(t.count, 0);
    frame_reader_close(&r);

    r = (struct frame_reader){0};
    send_raw(fds[0], "\x00\x10\x00\x00", 4); /* exactly the limit */
    assert_int_equal(frame_reader_read(&r, fds[1], scratch, FRAME_MAX, on_frame, &t), ERR_OK);
    frame_reader_close(&r);
    r = (struct frame_reader){0};
    send_raw(fds[0], "\x00\x10\x00\x01", 4);
    assert_int_equal(frame_reader_read(&r, fds[1], scratch, FRAME_MAX, on_frame, &t),
                     ERR_TOO_LARGE);
    frame_reader_close(&r);
    close(fds[0]);
    close(fds[1]);
}

static void eof_inside_frame_closes_stream(void **state)
{
    (void)state;
    int fds[2];
    make_pair(fds);
    struct frame_reader r = {0};
    struct received t = {0};
    send_raw(fds[0], "\0\0\0\x09half", 8);
    close(fds[0]);
    assert_int_equal(frame_reader_read(&r, fds[1], scratch, FRAME_MAX, on_frame, &t), ERR_OK);
    assert_int_equal(frame_reader_read(&r, fds[1], scratch, FRAME_MAX, on_frame, &t),
                     ERR_UNREACHABLE);
    assert_int_equal(t.count, 0);
    frame_reader_close(&r);
    close(fds[1]);
}

static void callback_can_stop_reading(void **state)
{
    (void)state;
    int fds[2];
    make_pair(fds);
    struct frame_reader r = {0};
    struct received t = {.stop_after = 2};
    send_raw(fds[0], "\0\0\0\1a\0\0\0\1b\0\0\0\1c", 15);
    assert_int_equal(frame_reader_read(&r, fds[1], scratch, FRAME_MAX, on_frame, &t), ERR_CANCELED);
    assert_int_equal(t.count, 2);
    frame_reader_close(&r);
    close(fds[0]);
    close(fds[1]);
}

static void queue_retains_and_releases_frames(void **state)
{
    (void)state;
    struct blob *b = blob_new(100);
    memset(b->data, 1, 100);
    struct frame_queue q = {0};
    for (unsigned i = 0; i < 100; i++) {
        struct slice s = slice_of(b, i, 100 - i);
        frame_queue_push(&q, s);
        slice_close(&s);
    }
    assert_int_equal(b->references, 101);
    frame_queue_close(&q);
    assert_int_equal(b->references, 1);
    blob_unref(b);
}

static void writing_to_a_closed_stream_is_an_error(void **state)
{
    (void)state;
    int fds[2];
    make_pair(fds);
    close(fds[1]);
    struct frame_queue q = {0};
    uint32_t sum = 0;
    push(&q, 10, 1, &sum);
    assert_int_equal(frame_queue_write(&q, fds[0]), ERR_UNREACHABLE);
    frame_queue_close(&q);
    close(fds[0]);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(frames_of_all_sizes_arrive_intact_and_in_order),
        cmocka_unit_test(frames_arrive_intact_over_tls),
        cmocka_unit_test(frames_arrive_byte_by_byte),
        cmocka_unit_test(inconsistent_fragment_is_rejected),
        cmocka_unit_test(oversized_frame_is_rejected_at_header),
        cmocka_unit_test(eof_inside_frame_closes_stream),
        cmocka_unit_test(callback_can_stop_reading),
        cmocka_unit_test(queue_retains_and_releases_frames),
        cmocka_unit_test(writing_to_a_closed_stream_is_an_error),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
