/* Answers of scripts in pieces: how much is under way at a time, and who is told of what. */
#include "script/serve.h"

#include "host_fixture.h"

#define MK                                                                     \
    "local mk = require 'moonkeeper' local log, task = mk.log.info, mk.task\n" \
    "mk.http.route('GET', '/a', function() return { body = function(send)\n"

struct reader_of_chunks {
    uint32_t chunks;
    size_t bytes; /* of the body */
    bool done, is_whole;
};

static void on_chunk(void *ctx, struct bytes chunk)
{
    struct reader_of_chunks *r = ctx;
    r->bytes += r->chunks++ > 0 ? chunk.size : 0;
}

static void on_done(void *ctx, struct bytes reply)
{
    struct reader_of_chunks *r = ctx;
    assert_false(r->done);
    r->done = true;
    r->is_whole = reply.size == 0;
}

static uint64_t ask(struct fixture *f, struct reader_of_chunks *reader)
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

static void who_sends_waits_until_it_was_taken(void **state)
{
    (void)state;
    struct fixture f;
    struct reader_of_chunks r = {0};
    fixture_open(&f);
    load(&f, MK "for i = 1, 100 do send(('x'):rep(1024)) end end } end)");
    uint64_t number = ask(&f, &r);
    assert_int_equal(r.bytes, STREAM_WINDOW_BYTES);
    run_for(&f, 100000); /* no timeout_ms ends it */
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
    script_host_http_ack(f.host, number, 1024); /* it may come late */
    settle(&f);
    fixture_close(&f);
}

/* Also those of its tasks that wait to send. */
static void a_reader_that_leaves_cancels_the_task(void **state)
{
    (void)state;
    struct fixture f;
    struct reader_of_chunks r = {0};
    fixture_open(&f);
    load(&f, MK "task.spawn(function()\n"
                "  task.defer(function() log('child ' .. select(2, send 'x').code) end)\n"
                "  while true do send(('x'):rep(1024)) end end)\n"
                "task.defer(function() log 'deferred' end)\n"
                "while true do send(('x'):rep(1024)) end end } end)");
    uint64_t number = ask(&f, &r);
    assert_silent(&f, "deferred");
    script_host_http_disconnect(f.host, number);
    settle(&f);
    assert_said(&f, "deferred");
    assert_said(&f, "child unreachable");
    assert_silent(&f, "error");
    assert_true(r.done && !r.is_whole);
    script_host_http_disconnect(f.host, number);
    settle(&f);
    fixture_close(&f);
}

static void a_host_that_ends_says_that_the_rest_is_missing(void **state)
{
    (void)state;
    struct fixture f;
    struct reader_of_chunks r = {0};
    fixture_open(&f);
    load(&f, MK "while true do send(('x'):rep(1024)) end end } end)");
    uint64_t number = ask(&f, &r);
    script_host_http_ack(f.host, number, 1024);
    fixture_close(&f);
    assert_true(r.done && !r.is_whole);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(who_sends_waits_until_it_was_taken),
        cmocka_unit_test(a_reader_that_leaves_cancels_the_task),
        cmocka_unit_test(a_host_that_ends_says_that_the_rest_is_missing),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
