/* Tests streaming HTTP responses: flow control, disconnection and shutdown. */
#include "script/serve.h"

#include "host_fixture.h"

#define MK                                                                     \
    "local mk = require 'moonkeeper' local log, task = mk.log.info, mk.task\n" \
    "mk.http.route('GET', '/a', function() return { body = function(send)\n"

struct stream_reader {
    uint32_t chunks;
    size_t bytes; /* body bytes received */
    bool done, is_whole;
};

static void on_chunk(void *ctx, struct bytes chunk)
{
    struct stream_reader *r = ctx;
    r->bytes += r->chunks++ > 0 ? chunk.size : 0;
}

static void on_done(void *ctx, struct bytes reply)
{
    struct stream_reader *r = ctx;
    assert_false(r->done);
    r->done = true;
    r->is_whole = reply.size == 0;
}

static uint64_t open_stream(struct fixture *f, struct stream_reader *reader)
{
    const struct script_http_request request = {.method = "GET",
                                                .path = "/a",
                                                .query = "",
                                                .remote = "",
                                                .chunk = on_chunk,
                                                .done = on_done,
                                                .ctx = reader};
    uint64_t number = script_host_http(f->host, &request);
    assert_true(number > 0);
    settle(f);
    return number;
}

static void send_blocks_when_window_is_full(void **state)
{
    (void)state;
    struct fixture f;
    struct stream_reader r = {0};
    fixture_open(&f);
    load(&f, MK "for i = 1, 100 do send(('x'):rep(1024)) end end } end)");
    uint64_t number = open_stream(&f, &r);
    assert_int_equal(r.bytes, STREAM_WINDOW_BYTES);
    run_for(&f, 100000); /* timeout_ms does not apply to a stream. */
    assert_int_equal(r.bytes, STREAM_WINDOW_BYTES);
    script_host_http_ack(f.host, number, 2048);
    settle(&f);
    assert_int_equal(r.bytes, STREAM_WINDOW_BYTES + 2048);
    while (!r.done) {
        script_host_http_ack(f.host, number, 1024);
        settle(&f);
    }
    assert_true(r.is_whole);
    assert_int_equal(r.bytes, 100 * 1024);
    script_host_http_ack(f.host, number, 1024); /* A late acknowledgment is ignored. */
    settle(&f);
    fixture_close(&f);
}

/* Child tasks that are blocked in send are canceled too. */
static void disconnect_cancels_task(void **state)
{
    (void)state;
    struct fixture f;
    struct stream_reader r = {0};
    fixture_open(&f);
    load(&f, MK "task.spawn(function()\n"
                "  task.defer(function() log('child ' .. select(2, send 'x').code) end)\n"
                "  while true do send(('x'):rep(1024)) end end)\n"
                "task.defer(function() log 'deferred' end)\n"
                "while true do send(('x'):rep(1024)) end end } end)");
    uint64_t number = open_stream(&f, &r);
    assert_not_logged(&f, "deferred");
    script_host_http_disconnect(f.host, number);
    settle(&f);
    assert_logged(&f, "deferred");
    assert_logged(&f, "child unreachable");
    assert_not_logged(&f, "error");
    assert_true(r.done && !r.is_whole);
    script_host_http_disconnect(f.host, number);
    settle(&f);
    fixture_close(&f);
}

static void shutdown_marks_response_incomplete(void **state)
{
    (void)state;
    struct fixture f;
    struct stream_reader r = {0};
    fixture_open(&f);
    load(&f, MK "while true do send(('x'):rep(1024)) end end } end)");
    uint64_t number = open_stream(&f, &r);
    script_host_http_ack(f.host, number, 1024);
    fixture_close(&f);
    assert_true(r.done && !r.is_whole);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(send_blocks_when_window_is_full),
        cmocka_unit_test(disconnect_cancels_task),
        cmocka_unit_test(shutdown_marks_response_incomplete),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
