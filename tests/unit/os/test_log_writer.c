/* Tests that logging never blocks on a slow reader. */
#include "../net/check.h"

#include <fcntl.h>
#include <poll.h>
#include <sys/resource.h>

#include "os/log_writer.h"

enum { LINES = 40000 /* exceeds the queue capacity */, READ_MS = 10000, TIMEOUT_S = 60 };

static int64_t zero_clock(void *clock)
{
    (void)clock;
    return 0;
}

/* Returns the number that follows `key`, or -1. */
static long number_after(const char *line, const char *key)
{
    const char *at = strstr(line, key);
    return at != NULL ? atol(at + strlen(key)) : -1;
}

/* Checks one line, which is either the next message or a count of dropped messages. */
static long check_line(const char *line, long next, long *dropped)
{
    long gap = number_after(line, " dropped=");
    if (gap < 0) {
        assert_int_equal(number_after(line, " n="), next);
        return 1;
    }
    *dropped += gap;
    return gap;
}

/* Checks that every line arrives in order or is counted as dropped. Returns the number dropped. */
static long read_lines(int fd, long lines)
{
    struct buffer got = {0};
    long next = 0, dropped = 0;
    while (next < lines) {
        struct pollfd readable = {.fd = fd, .events = POLLIN};
        assert_int_equal(poll(&readable, 1, READ_MS), 1);
        ssize_t size = read(fd, buffer_reserve(&got, 65536), 65536);
        assert_true(size > 0);
        got.size += (size_t)size;
        uint8_t *end;
        while (got.size > 0 && (end = memchr(got.data, '\n', got.size)) != NULL) {
            *end = 0;
            next += check_line((char *)got.data, next, &dropped);
            buffer_consume(&got, (size_t)(end - got.data) + 1);
        }
    }
    assert_int_equal(next, lines);
    buffer_close(&got);
    return dropped;
}

static void check_stalled_reader(int write_end, int read_end)
{
    struct log log = {.format = LOG_LOGFMT, .wall_ms = zero_clock};
    log_writer_start(&log, write_end);
    alarm(TIMEOUT_S); /* Kills the test if a write blocks. */
    for (uint64_t n = 0; n < LINES; n++) {
        log_info(&log, "a line that nobody reads for now", log_u64("n", n));
    }
    log_writer_finish(&log); /* Must not block either. */
    alarm(0);
    assert_true(log_dropped_count(&log) > 0);
    assert_int_equal(read_lines(read_end, LINES), log_dropped_count(&log));

    log_info(&log, "read again", log_u64("n", 0));
    assert_int_equal(read_lines(read_end, 1), 0);
    /* Other processes share these flags. */
    assert_int_equal(fcntl(write_end, F_GETFL) & O_NONBLOCK, 0);
}

static void full_pipe_does_not_block(void **state)
{
    (void)state;
    int ends[2];
    assert_int_equal(pipe(ends), 0);
    check_stalled_reader(ends[1], ends[0]);
}

static void full_socket_does_not_block(void **state)
{
    (void)state;
    int ends[2];
    assert_int_equal(socketpair(AF_UNIX, SOCK_STREAM, 0, ends), 0);
    check_stalled_reader(ends[1], ends[0]);
}

static void paused_terminal_does_not_block(void **state)
{
    (void)state;
    int screen = posix_openpt(O_RDWR | O_NOCTTY);
    assert_true(screen >= 0 && grantpt(screen) == 0 && unlockpt(screen) == 0);
    int terminal = open(ptsname(screen), O_RDWR | O_NOCTTY);
    assert_true(terminal >= 0);
    check_stalled_reader(terminal, screen);
}

/* This happens when the pipe belongs to another user. */
static void pipe_that_cannot_be_reopened_does_not_block(void **state)
{
    (void)state;
    int ends[2];
    struct rlimit before;
    assert_int_equal(pipe(ends), 0);
    assert_int_equal(getrlimit(RLIMIT_NOFILE, &before), 0);
    struct rlimit none = {.rlim_cur = 0, .rlim_max = before.rlim_max};
    assert_int_equal(setrlimit(RLIMIT_NOFILE, &none), 0);
    struct log log = {.format = LOG_LOGFMT, .wall_ms = zero_clock};
    log_writer_start(&log, ends[1]);
    assert_int_equal(setrlimit(RLIMIT_NOFILE, &before), 0);
    alarm(TIMEOUT_S);
    for (uint64_t n = 0; n < LINES; n++) {
        log_info(&log, "a line that nobody reads for now", log_u64("n", n));
    }
    alarm(0);
    assert_true(read_lines(ends[0], LINES) > 0);
}

/* Synchronous writes ensure that the last lines before a crash are not lost. */
static void line_is_written_synchronously_when_possible(void **state)
{
    (void)state;
    int ends[2];
    char text[256] = "";
    assert_int_equal(pipe(ends), 0);
    struct log log = {.format = LOG_LOGFMT, .wall_ms = zero_clock};
    log_writer_start(&log, ends[1]);
    fcntl(ends[0], F_SETFL, O_NONBLOCK);
    log_info(&log, "the last word");
    assert_true(read(ends[0], text, sizeof text - 1) > 0);
    assert_non_null(strstr(text, "the last word"));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(full_pipe_does_not_block),
        cmocka_unit_test(full_socket_does_not_block),
        cmocka_unit_test(paused_terminal_does_not_block),
        cmocka_unit_test(pipe_that_cannot_be_reopened_does_not_block),
        cmocka_unit_test(line_is_written_synchronously_when_possible),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
