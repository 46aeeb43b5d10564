/* Tests streaming HTTP responses: errors, flow control, disconnection and shutdown. */
#include "script/http/serve.h"

#include "host_fixture.h"
#include "wire/http_reply.h"

#define MK                                                                     \
    "local mk = require 'moonkeeper' local log, task = mk.log.info, mk.task\n" \
    "mk.http.route('GET', '/a', function() return { body = function(send)\n"

struct stream_reader {
    uint32_t chunks;
    size_t bytes; /* body bytes received */
    bool done, is_whole;
    int status; /* of a response that is not streamed */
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
    struct http_reply decoded;
    r->status = read_http_reply(reply, &decoded) == ERR_OK ? decoded.status : 0;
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

static void ignore_receive(void *ctx)
{
    (void)ctx;
}

/* Returns the status of the response. */
static int request_as(struct fixture *f, const struct user *user, const char *path, bool is_grpc)
{
    struct stream_reader reader = {0};
    const struct script_http_request request = {.method = is_grpc ? "GRPC" : "GET",
                                                .path = path,
                                                .query = "",
                                                .remote = "",
                                                .user = user,
                                                .chunk = on_chunk,
                                                .done = on_done,
                                                .receive = is_grpc ? ignore_receive : NULL,
                                                .ctx = &reader};
    assert_true(script_host_http(f->host, &request) > 0);
    run_for(f, 500);
    assert_true(reader.done);
    return reader.status;
}

/* Returns true if the app has an error that would fail a trial or appear in the status. */
static bool has_failure(struct fixture *f)
{
    struct problems problems = {0};
    script_host_check_health(f->host, &problems);
    bool has_problems = problems.count > 0;
    problems_close(&problems);
    return has_problems || TAILQ_FIRST(&f->host->apps)->uncaught.message != NULL;
}

static void unknown_field_of_a_response_fails_the_request(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, "local mk = require 'moonkeeper'\n"
             "for name, response in pairs {\n"
             "  code = { code = 403 }, list = { 403 }, both = { body = '', json = 1 },\n"
             "  valid = { status = 201, headers = {}, json = 1, trailers = {} },\n"
             "} do\n"
             "  mk.http.route('GET', '/' .. name, function() return response end)\n"
             "end");
    assert_int_equal(request_as(&f, NULL, "/valid", false), 201);
    static const char *const cases[][2] = {{"/code", "no field 'code'; expected one of status"},
                                           {"/list", "no field '1'"},
                                           {"/both", "both body and json; return only one"}};
    for (size_t i = 0; i < sizeof cases / sizeof *cases; i++) {
        assert_int_equal(request_as(&f, NULL, cases[i][0], false), 500);
        assert_logged(&f, cases[i][1]);
        clear_log(&f);
    }
    fixture_close(&f);
}

static void errors_of_requests_without_a_token_are_only_logged(void **state)
{
    (void)state;
    static const char *const paths[] = {"/raise", "/spin", "/memory", "/child", "/timer", "/defer"};
    for (size_t i = 0; i < sizeof paths / sizeof *paths; i++) {
        struct fixture f;
        fixture_open(&f);
        load(&f, "local mk = require 'moonkeeper'\n"
                 "for name, fn in pairs {\n"
                 "  raise = error, spin = function() while true do end end,\n"
                 "  memory = function() local s = 'x' while true do s = s .. s end end,\n"
                 "  child = function() mk.task.spawn(mk.task.spawn, error) end,\n"
                 "  timer = function() mk.timer.after(1, error) end,\n"
                 "  defer = function() mk.task.defer(error) error() end,\n"
                 "} do\n"
                 "  local function handler() fn() return {} end\n"
                 "  mk.http.route('GET', '/' .. name, handler, { permission = 'public' })\n"
                 "  require('moonkeeper.core').http_route('GRPC', '/' .. name, function()\n"
                 "    fn() return 200, {}, ''\n"
                 "  end, 1000, nil, 'public')\n"
                 "end");
        request_as(&f, &user_unauthenticated, paths[i], false);
        assert_logged(&f, "script error");
        clear_log(&f);
        request_as(&f, &user_unauthenticated, paths[i], true);
        request_as(&f, &user_anonymous, paths[i], false);
        assert_not_logged(&f, "script error");
        assert_false(has_failure(&f));
        struct user named = user_anonymous;
        named.name = bytes_of_string("alice");
        request_as(&f, &named, paths[i], false);
        assert_logged(&f, "script error");
        assert_true(has_failure(&f));
        fixture_close(&f);
    }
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

static void grpc_calls_are_retryable_while_an_app_has_failed(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load_named(&f, "healthy", "return");
    settle(&f);
    assert_int_equal(request_as(&f, NULL, "/service/method", true), 404);
    load(&f, "error 'broken'");
    assert_int_equal(request_as(&f, NULL, "/service/method", true), 503);
    fixture_close(&f);
}

/* Submits a request for /b from an ordinary user. reader must outlive the host. */
static void submit_as(struct fixture *f, const char *name, struct bytes body,
                      struct stream_reader *reader)
{
    const struct user user = {.name = bytes_of_string(name),
                              .permissions = user_anonymous.permissions};
    const struct script_http_request request = {.method = "POST",
                                                .path = "/b",
                                                .query = "",
                                                .remote = "",
                                                .body = body,
                                                .user = &user,
                                                .done = on_done,
                                                .ctx = reader};
    assert_true(script_host_http(f->host, &request) > 0);
    settle(f);
}

static void handlers_of_one_user_get_half_of_the_requests_to_the_node(void **state)
{
    (void)state;
    struct fixture f;
    struct stream_reader readers[6] = {0};
    fixture_init(&f);
    struct script_options options = fixture_options(&f);
    options.limits.requests_max = 8;
    f.host = script_host_new(&options);
    load(&f, "local mk = require 'moonkeeper'\n"
             "mk.http.route('POST', '/b', function() mk.raft.barrier() return {} end)");
    for (int i = 0; i < 6; i++) {
        submit_as(&f, i < 5 ? "greedy" : "other", (struct bytes){0}, &readers[i]);
        assert_int_equal(readers[i].done, i == 4); /* Only a rejected barrier returns. */
    }
    fixture_close(&f);
}

static void large_bodies_wait_until_earlier_requests_of_their_user_finish(void **state)
{
    (void)state;
    static const uint8_t body[2 << 20]; /* A user may have two of these in the default heap. */
    struct fixture f;
    struct stream_reader readers[4] = {0};
    fixture_open(&f);
    load(&f, "local mk = require 'moonkeeper'\n"
             "mk.http.route('POST', '/b', function() mk.task.sleep(100) return {} end)");
    for (int i = 0; i < 4; i++) {
        submit_as(&f, i < 3 ? "greedy" : "other", bytes_of(body, sizeof body), &readers[i]);
    }
    run_for(&f, 150);
    for (int i = 0; i < 4; i++) {
        assert_int_equal(readers[i].done, i != 2);
    }
    run_for(&f, 100);
    assert_true(readers[2].done);
    fixture_close(&f);
}

static void body_that_waits_longer_than_the_route_timeout_is_rejected(void **state)
{
    (void)state;
    static const uint8_t body[4 << 20];
    struct fixture f;
    struct stream_reader readers[4] = {0};
    fixture_open(&f);
    load(&f, "local mk = require 'moonkeeper'\n"
             "mk.http.route('POST', '/b', function() mk.task.sleep(100) return {} end,\n"
             "  { timeout_ms = 150 })");
    for (int i = 0; i < 4; i++) {
        submit_as(&f, "greedy", bytes_of(body, sizeof body), &readers[i]);
    }
    run_for(&f, 250); /* The last two requests would take until 400 ms. */
    assert_true(readers[2].done && readers[3].done);
    fixture_close(&f);
}

static uint64_t submit_to(struct fixture *f, const char *name, const char *path,
                          struct stream_reader *reader)
{
    const struct user user = {.name = bytes_of_string(name),
                              .permissions = user_anonymous.permissions};
    const struct script_http_request request = {.method = "POST",
                                                .path = path,
                                                .query = "",
                                                .remote = "",
                                                .user = &user,
                                                .done = on_done,
                                                .ctx = reader};
    return script_host_http(f->host, &request);
}

#define SLOW_ROUTES                                             \
    "local mk = require 'moonkeeper'\n"                         \
    "local function slow() mk.task.sleep(100) return {} end\n"  \
    "mk.http.route('POST', '/b', slow, { timeout_ms = 250 })\n" \
    "mk.http.route('POST', '/c', slow)"

static void burst_of_requests_waits_without_delaying_other_users_or_routes(void **state)
{
    (void)state;
    enum { SHARE = 256, BURST = 4 * SHARE };
    static struct stream_reader burst[BURST];
    struct stream_reader other_user = {0}, other_route = {0};
    struct fixture f;
    fixture_open(&f);
    load(&f, SLOW_ROUTES);
    for (int i = 0; i < BURST; i++) {
        submit_to(&f, "greedy", "/b", &burst[i]);
    }
    submit_to(&f, "other", "/b", &other_user);
    submit_to(&f, "greedy", "/c", &other_route);
    run_for(&f, 150);
    assert_true(other_user.done && other_route.done);
    assert_true(burst[SHARE - 1].done && !burst[SHARE].done);
    run_for(&f, 200);
    for (int i = 0; i < BURST; i++) { /* The last quarter has waited longer than the timeout. */
        assert_int_equal(burst[i].status, i < 3 * SHARE ? 200 : 503);
    }
    fixture_close(&f);
}

static void waiting_request_ends_with_its_client_or_the_host(void **state)
{
    (void)state;
    enum { BURST = 2048 + 2 }; /* A client without a name has no share of its own. */
    static struct stream_reader burst[BURST];
    struct fixture f;
    fixture_open(&f);
    load(&f, SLOW_ROUTES);
    uint64_t last = 0;
    for (int i = 0; i < BURST; i++) {
        last = submit_to(&f, "", "/b", &burst[i]);
    }
    script_host_http_disconnect(f.host, last);
    run_for(&f, 50);
    assert_true(burst[BURST - 1].done && !burst[BURST - 2].done);
    fixture_close(&f);
    assert_int_equal(burst[BURST - 2].status, 503);
}

static void large_bodies_of_clients_without_a_token_fit_in_the_heap(void **state)
{
    (void)state;
    enum { COUNT = 20 };
    static const uint8_t body[4 << 20];
    struct fixture f;
    struct stream_reader readers[COUNT] = {0};
    fixture_open(&f);
    load(&f, "local mk = require 'moonkeeper'\n"
             "mk.http.route('POST', '/b', function(req) mk.task.sleep(100) return {} end)");
    for (int i = 0; i < COUNT; i++) {
        submit_as(&f, "", bytes_of(body, sizeof body), &readers[i]);
    }
    run_for(&f, 100 * COUNT);
    for (int i = 0; i < COUNT; i++) {
        assert_int_equal(readers[i].status, 200);
    }
    fixture_close(&f);
}

static void heap_claims_delay_only_their_own_user(void **state)
{
    (void)state;
    enum { GREEDY = 30 }; /* Together, these requests would not fit in the heap. */
    struct fixture f;
    struct stream_reader readers[GREEDY + 1] = {0};
    fixture_open(&f);
    load(&f, "local mk, core = require 'moonkeeper', require 'moonkeeper.core'\n"
             "mk.http.route('POST', '/b', function()\n"
             "  core.claim_heap() local held = ('x'):rep(3 << 20) mk.task.sleep(100) return {}\n"
             "end)");
    for (int i = 0; i <= GREEDY; i++) {
        submit_as(&f, i < GREEDY ? "greedy" : "other", (struct bytes){0}, &readers[i]);
    }
    run_for(&f, 150);
    assert_true(readers[0].done && !readers[GREEDY - 1].done && readers[GREEDY].done);
    run_for(&f, 100 * GREEDY);
    assert_true(readers[GREEDY - 1].done);
    assert_not_logged(&f, "script error");
    fixture_close(&f);
}

static void converted_text_is_charged_to_the_client(void **state)
{
    (void)state;
    struct fixture f;
    struct stream_reader reader = {0};
    struct budget *budget = budget_new(1 << 20);
    fixture_open(&f);
    load(&f, "local mk, core = require 'moonkeeper', require 'moonkeeper.core'\n"
             "local function convert(size)\n"
             "  local value = mk.msgpack.encode(('\\1'):rep(size))\n"
             "  local step, text, err = core.json.converter(value)\n"
             "  repeat text, err = step() until text or err\n"
             "  return text or err.code\n"
             "end\n"
             "mk.http.route('GET', '/a', function()\n"
             "  local text = convert(100000)\n"
             "  mk.log.info('second: ' .. tostring(convert(100000)))\n"
             "  mk.task.sleep(100) text:clear() mk.task.sleep(100) return {}\n"
             "end)");
    const struct script_http_request request = {.method = "GET",
                                                .path = "/a",
                                                .query = "",
                                                .remote = "",
                                                .account = budget_account(budget, 1),
                                                .done = on_done,
                                                .ctx = &reader};
    assert_true(script_host_http(f.host, &request) > 0);
    run_for(&f, 50);
    assert_logged(&f, "second: busy");
    assert_in_range(budget_used_bytes(budget), 600000, 601000);
    run_for(&f, 100);
    assert_in_range(budget_used_bytes(budget), 0, 1000);
    fixture_close(&f);
    budget_free(budget);
}

static void task_that_waits_for_the_heap_unwinds_when_canceled(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, "local mk, core = require 'moonkeeper', require 'moonkeeper.core'\n"
             "local function hoard()\n"
             "  core.claim_heap() local held = ('x'):rep(8 << 20) mk.task.sleep(60000)\n"
             "end\n"
             "mk.task.spawn(hoard) mk.task.spawn(hoard)\n"
             "local waiter = mk.task.spawn(function() core.claim_heap() error 'ran' end)\n"
             "mk.task.sleep(10) waiter:cancel('enough') mk.log.info(select(2, waiter:join()))");
    run_for(&f, 20);
    assert_logged(&f, "enough");
    fixture_close(&f);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(unknown_field_of_a_response_fails_the_request),
        cmocka_unit_test(errors_of_requests_without_a_token_are_only_logged),
        cmocka_unit_test(grpc_calls_are_retryable_while_an_app_has_failed),
        cmocka_unit_test(handlers_of_one_user_get_half_of_the_requests_to_the_node),
        cmocka_unit_test(large_bodies_wait_until_earlier_requests_of_their_user_finish),
        cmocka_unit_test(body_that_waits_longer_than_the_route_timeout_is_rejected),
        cmocka_unit_test(burst_of_requests_waits_without_delaying_other_users_or_routes),
        cmocka_unit_test(waiting_request_ends_with_its_client_or_the_host),
        cmocka_unit_test(large_bodies_of_clients_without_a_token_fit_in_the_heap),
        cmocka_unit_test(heap_claims_delay_only_their_own_user),
        cmocka_unit_test(converted_text_is_charged_to_the_client),
        cmocka_unit_test(task_that_waits_for_the_heap_unwinds_when_canceled),
        cmocka_unit_test(send_blocks_when_window_is_full),
        cmocka_unit_test(disconnect_cancels_task),
        cmocka_unit_test(shutdown_marks_response_incomplete),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
