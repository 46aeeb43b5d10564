/* Tests for error codes, buffers, slices, random numbers, queues and logging. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>
#include <errno.h>
#include <math.h>
#include <string.h>

#include "base/bytes.h"
#include "base/err.h"
#include "base/json_text.h"
#include "base/log.h"
#include "base/queue.h"
#include "base/rng.h"

static void error_names_round_trip(void **context)
{
    (void)context;
    for (unsigned i = 0; i < ERR_COUNT; i++) {
        assert_int_equal(err_from_name(err_name((enum err)i)), i);
        assert_true(err_message((enum err)i)[0] != 0);
    }
    assert_int_equal(err_from_name("no such error"), ERR_COUNT);
    assert_int_equal(err_from_errno(ENOSPC), ERR_NO_SPACE);
    assert_int_equal(err_from_errno(EIO), ERR_IO);
    assert_int_equal(err_from_errno(EMFILE), ERR_BUSY);
}

static void long_error_message_is_truncated(void **context)
{
    (void)context;
    struct errmsg errmsg;
    char text[2000];
    memset(text, 'x', sizeof text - 1);
    text[sizeof text - 1] = 0;
    assert_int_equal(err_format(&errmsg, ERR_IO, "%s", text), ERR_IO);
    assert_int_equal(strlen(errmsg.text), sizeof errmsg.text - 1);
    assert_int_equal(err_format(NULL, ERR_IO, "%s", text), ERR_IO);
}

static void slices_keep_their_blob_alive(void **context)
{
    (void)context;
    struct blob *b = blob_copy(bytes_of_string("hello, world"));
    struct slice tail = slice_of(b, 7, 5);
    struct slice again = slice_ref(tail);
    blob_unref(b);
    slice_close(&tail);
    assert_null(tail.owner);
    assert_true(bytes_is(slice_bytes(again), "world"));
    assert_false(bytes_is(slice_bytes(again), "worlds"));
    assert_false(bytes_is(slice_bytes(again), ""));
    slice_close(&again);
}

static void bytes_are_ordered_as_unsigned_then_by_length(void **context)
{
    (void)context;
    assert_true(bytes_compare(bytes_of("\x7f", 1), bytes_of("\x80", 1)) < 0);
    assert_true(bytes_compare(bytes_of("a", 1), bytes_of("ab", 2)) < 0);
    assert_true(bytes_compare(bytes_of("", 0), bytes_of("", 0)) == 0);
}

static void empty_reservation_returns_a_valid_pointer(void **context)
{
    (void)context;
    struct buffer b = {0};
    assert_non_null(buffer_reserve(&b, 0));
    buffer_close(&b);
}

static void buffer_grows_and_consumes(void **context)
{
    (void)context;
    struct buffer b = {0};
    for (int i = 0; i < 1000; i++) {
        buffer_add_format(&b, "%03d,", i);
    }
    assert_int_equal(b.size, 4000);
    buffer_consume(&b, 3996);
    assert_string_equal(buffer_text(&b), "999,");
    buffer_consume(&b, 4);
    assert_int_equal(b.size, 0);
    buffer_close(&b);
}

static void same_seed_produces_same_sequence(void **context)
{
    (void)context;
    struct rng r;
    rng_seed(&r, 1);
    /* The sequence must never change, because regression tests refer to specific seeds. */
    assert_int_equal(rng_next(&r), UINT64_C(0xb3f2af6d0fc710c5));
    rng_seed(&r, 42);
    uint64_t counts[10] = {0};
    for (int i = 0; i < 100000; i++) {
        uint64_t x = rng_range(&r, 5, 15);
        assert_in_range(x, 5, 14);
        counts[x - 5]++;
    }
    for (int i = 0; i < 10; i++) {
        assert_in_range(counts[i], 9500, 10500);
    }
    assert_int_equal(rng_range(&r, 7, 7), 7);
    assert_false(rng_chance(&r, 0.0));
}

struct wakes {
    int count;
};

static void count_wake(void *ctx)
{
    ((struct wakes *)ctx)->count++;
}

static void queue_is_bounded_ordered_and_wakes_once(void **context)
{
    (void)context;
    struct wakes wakes = {0};
    struct queue q;
    queue_init(&q, 100, count_wake, &wakes);
    int items[101];
    for (int i = 0; i < 100; i++) {
        assert_true(queue_push(&q, &items[i]));
    }
    assert_false(queue_push(&q, &items[100]));
    assert_int_equal(wakes.count, 1);
    assert_int_equal(queue_count(&q), 100);
    for (int i = 0; i < 100; i++) {
        assert_ptr_equal(queue_pop(&q), &items[i]);
    }
    assert_null(queue_pop(&q));
    queue_shutdown(&q);
    assert_false(queue_push(&q, &items[0]));
    assert_null(queue_wait(&q));
    queue_close(&q);
}

static void *producer(void *arg)
{
    static int item;
    for (int i = 0; i < 20000; i++) {
        while (!queue_push(arg, &item)) {
        }
    }
    return NULL;
}

static void queue_loses_nothing_between_threads(void **context)
{
    (void)context;
    struct queue q;
    queue_init(&q, 64, NULL, NULL);
    pthread_t threads[2];
    for (int i = 0; i < 2; i++) {
        pthread_create(&threads[i], NULL, producer, &q);
    }
    for (int i = 0; i < 40000; i++) {
        assert_non_null(queue_wait(&q));
    }
    for (int i = 0; i < 2; i++) {
        pthread_join(threads[i], NULL);
    }
    assert_null(queue_pop(&q));
    queue_close(&q);
}

static int64_t fixed_time(void *clock)
{
    (void)clock;
    return INT64_C(1700000000123);
}

static void capture_line(void *sink, const char *line, size_t size_bytes)
{
    buffer_add(sink, line, size_bytes);
}

static void log_lines_are_complete_and_escaped(void **context)
{
    (void)context;
    struct buffer out = {0};
    struct log log = {.level = LOG_LEVEL_INFO,
                      .format = LOG_JSON,
                      .wall_ms = fixed_time,
                      .write = capture_line,
                      .sink = &out,
                      .node = "n1"};
    log_info(&log, "a \"quoted\"\nline", log_text("key", "a\\b"), log_u64("n", 7),
             log_bool("yes", true), log_u64("a\":1,\"b", 2));
    log_debug(&log, "below the level");
    assert_string_equal(buffer_text(&out),
                        "{\"ts\":\"2023-11-14T22:13:20.123Z\",\"level\":\"info\",\"msg\":\"a "
                        "\\\"quoted\\\"\\nline\",\"node\":\"n1\",\"key\":\"a\\\\b\",\"n\":7,"
                        "\"yes\":true,\"a\\\":1,\\\"b\":2}\n");
    buffer_clear(&out);
    log.format = LOG_LOGFMT;
    log_warn(&log, "hello", log_text("bare", "word"), log_text("spaced", "two words"),
             log_text("none", ""), log_i64("i", -1), log_u64("a b=c", 2));
    assert_string_equal(buffer_text(&out),
                        "ts=2023-11-14T22:13:20.123Z level=warn msg=\"hello\" node=n1 bare=word "
                        "spaced=\"two words\" none=\"\" i=-1 a_b_c=2\n");
    buffer_clear(&out);
    log.format = LOG_CONSOLE;
    log.has_priorities = true;
    log_warn(&log, "two\n<0>lines");
    log_info(&log, "one");
    assert_string_equal(
        buffer_text(&out),
        "<4>22:13:20.123 warn  n1 two\n<4><0>lines\n<6>22:13:20.123 info  n1 one\n");
    buffer_close(&out);
    log_info(NULL, "a silent log");
}

static void log_lines_are_valid_for_arbitrary_bytes(void **context)
{
    (void)context;
    struct buffer out = {0};
    struct log log = {
        .format = LOG_JSON, .wall_ms = fixed_time, .write = capture_line, .sink = &out};
    const struct log_field fields[] = {log_raw("nul", bytes_of("a\0b", 3)),
                                       log_text("latin\xe9", "\xff"), log_text("cut", "\xe2\x82"),
                                       log_f64("none", NAN), log_f64("much", -INFINITY)};
    size_t count = sizeof fields / sizeof *fields;
    log_write(&log, LOG_LEVEL_INFO, bytes_of("caf\xe9\0\x7f€", 9), fields, count);
    static const char json[] = "\"level\":\"info\",\"msg\":\"caf\\ufffd\\u0000\\u007f€\","
                               "\"nul\":\"a\\u0000b\",\"latin\\ufffd\":\"\\ufffd\","
                               "\"cut\":\"\\ufffd\\ufffd\",\"none\":\"nan\",\"much\":\"-inf\"}\n";
    assert_string_equal(strstr(buffer_text(&out), "\"level"), json);
    buffer_clear(&out);
    log.format = LOG_LOGFMT;
    log_write(&log, LOG_LEVEL_INFO, bytes_of("a\0b", 3), fields, count);
    assert_string_equal(strstr(buffer_text(&out), "msg="),
                        "msg=\"a\\u0000b\" nul=\"a\\u0000b\" latin_=\"\\ufffd\" "
                        "cut=\"\\ufffd\\ufffd\" none=nan much=-inf\n");
    buffer_close(&out);
}

static int64_t read_time(void *clock)
{
    return *(const int64_t *)clock;
}

static size_t count_lines(const struct buffer *text)
{
    size_t count = 0;
    for (size_t i = 0; i < text->size; i++) {
        count += text->data[i] == '\n';
    }
    return count;
}

static void each_log_message_is_rate_limited(void **context)
{
    (void)context;
    struct buffer out = {0};
    static struct log_message_limits limits;
    int64_t now_ms = 0;
    struct log log = {.format = LOG_LOGFMT,
                      .wall_ms = read_time,
                      .clock = &now_ms,
                      .write = capture_line,
                      .sink = &out,
                      .limits = &limits};
    static const char flood[] = "flood";
    for (int i = 0; i < LOG_MESSAGE_LINES_MAX + 7; i++) {
        log_warn(&log, flood);
    }
    log_info(&log, "other");
    assert_int_equal(count_lines(&out), LOG_MESSAGE_LINES_MAX + 1);
    buffer_clear(&out);
    now_ms += LOG_MESSAGE_PERIOD_MS;
    log_warn(&log, flood);
    assert_int_equal(count_lines(&out), 2);
    assert_non_null(strstr(buffer_text(&out), "message=flood lines=7"));
    buffer_close(&out);
}

static void control_characters_are_escaped(void **context)
{
    (void)context;
    const struct bytes text = bytes_of_string("\xc2\xa0\n\x1b\x7f\xc2\x9b\x9b");
    struct buffer out = {0};
    text_add_printable(&out, text, TEXT_ONE_LINE);
    assert_string_equal(buffer_text(&out), "\xc2\xa0\\x0a\\x1b\\x7f\\xc2\\x9b\\x9b");
    buffer_clear(&out);
    text_add_printable(&out, text, TEXT_MULTILINE);
    assert_string_equal(buffer_text(&out), "\xc2\xa0\n\\x1b\\x7f\\xc2\\x9b\\x9b");
    buffer_clear(&out);
    json_add_text(&out, text);
    assert_string_equal(buffer_text(&out), "\"\xc2\xa0\\n\\u001b\\u007f\\u009b\\ufffd\"");
    buffer_close(&out);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(each_log_message_is_rate_limited),
        cmocka_unit_test(control_characters_are_escaped),
        cmocka_unit_test(error_names_round_trip),
        cmocka_unit_test(long_error_message_is_truncated),
        cmocka_unit_test(slices_keep_their_blob_alive),
        cmocka_unit_test(bytes_are_ordered_as_unsigned_then_by_length),
        cmocka_unit_test(empty_reservation_returns_a_valid_pointer),
        cmocka_unit_test(buffer_grows_and_consumes),
        cmocka_unit_test(same_seed_produces_same_sequence),
        cmocka_unit_test(queue_is_bounded_ordered_and_wakes_once),
        cmocka_unit_test(queue_loses_nothing_between_threads),
        cmocka_unit_test(log_lines_are_complete_and_escaped),
        cmocka_unit_test(log_lines_are_valid_for_arbitrary_bytes),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
