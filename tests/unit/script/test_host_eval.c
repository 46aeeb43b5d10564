/* Tests script_host_eval(). Evaluated code may block, completes exactly once and is subject to the
 * CPU time limit. */
#include "host_fixture.h"

struct reply {
    uint32_t calls;
    enum err err;
    char message[300];
    struct buffer results;
};

static void on_reply(void *ctx, enum err err, const char *message, struct bytes results)
{
    struct reply *a = ctx;
    a->calls++;
    a->err = err;
    snprintf(a->message, sizeof a->message, "%s", message != NULL ? message : "");
    buffer_clear(&a->results);
    buffer_add_bytes(&a->results, results);
}

static void eval(struct fixture *f, struct reply *a, const char *app, const char *source)
{
    script_host_eval(
        f->host, &(struct script_eval){
                     .app = app, .source = bytes_of_string(source), .done = on_reply, .ctx = a});
}

static uint64_t single_result(const struct reply *a)
{
    assert_int_equal(a->err, ERR_OK);
    struct reader r = reader_of(buffer_bytes(&a->results));
    assert_int_equal(read_array(&r), 1);
    uint64_t number = read_u64(&r);
    assert_int_equal(reader_end(&r), ERR_OK);
    return number;
}

static void eval_returns_results_of_expression_or_chunk(void **state)
{
    (void)state;
    struct fixture f;
    struct reply a = {0};
    fixture_open(&f);
    eval(&f, &a, NULL, "1 + 1");
    assert_int_equal(a.calls, 0);
    settle(&f);
    assert_int_equal(single_result(&a), 2);
    eval(&f, &a, NULL, "x = 5 return x + 1");
    settle(&f);
    assert_int_equal(single_result(&a), 6);
    eval(&f, &a, NULL, "x"); /* Globals persist between evaluations. */
    settle(&f);
    assert_int_equal(single_result(&a), 5);
    eval(&f, &a, NULL, "x = nil");
    settle(&f);
    assert_int_equal(a.err, ERR_OK);
    assert_int_equal(a.results.size, 1); /* an empty array */
    assert_int_equal(a.calls, 4);
    buffer_close(&a.results);
    fixture_close(&f);
}

static void eval_takes_arguments_and_shares_app_globals(void **state)
{
    (void)state;
    struct fixture f;
    struct reply a = {0};
    fixture_open(&f);
    load(&f, "secret = 40");
    struct buffer args = {0};
    write_array(&args, 2);
    write_u64(&args, 1);
    write_u64(&args, 1);
    script_host_eval(f.host, &(struct script_eval){.app = "app",
                                                   .source = bytes_of_string(
                                                       "local a, b = ... return secret + a + b"),
                                                   .args = buffer_bytes(&args),
                                                   .done = on_reply,
                                                   .ctx = &a});
    buffer_close(&args);
    settle(&f);
    assert_int_equal(single_result(&a), 42);
    script_host_eval(f.host, &(struct script_eval){.source = bytes_of_string("select('#', ...)"),
                                                   .args = bytes_of("\x90", 1), /* [] */
                                                   .done = on_reply,
                                                   .ctx = &a});
    settle(&f);
    assert_int_equal(single_result(&a), 0);
    eval(&f, &a, "nobody", "1");
    settle(&f);
    assert_int_equal(a.err, ERR_NOT_FOUND);
    assert_non_null(strstr(a.message, "unknown app 'nobody'"));
    buffer_close(&a.results);
    fixture_close(&f);
}

static void eval_can_block_on_requests(void **state)
{
    (void)state;
    struct fixture f;
    struct reply a = {0};
    fixture_open(&f);
    eval(&f, &a, NULL, "mk.task.sleep(100) return (mk.raft.propose('m', 'c', {}))");
    settle(&f);
    assert_int_equal(f.requests_count, 0);
    run_for(&f, 100);
    struct script_request *request = next_request(&f);
    assert_int_equal(a.calls, 0);
    reply_u64(&f, request->id, 9);
    script_request_free(request);
    settle(&f);
    assert_int_equal(single_result(&a), 9);
    buffer_close(&a.results);
    fixture_close(&f);
}

static void eval_errors_are_returned_but_not_logged(void **state)
{
    (void)state;
    struct fixture f;
    struct reply a = {0};
    fixture_open(&f);
    eval(&f, &a, NULL, "error('oh no')");
    settle(&f);
    assert_int_equal(a.err, ERR_REJECTED);
    assert_string_equal(a.message, "eval:1: oh no");
    eval(&f, &a, NULL, "x = = 1");
    settle(&f);
    assert_int_equal(a.err, ERR_INVALID);
    assert_non_null(strstr(a.message, "eval:1: unexpected symbol"));
    eval(&f, &a, NULL, "return print");
    settle(&f);
    assert_int_equal(a.err, ERR_INVALID);
    eval(&f, &a, NULL, "while true do end");
    run_for(&f, 500);
    assert_int_equal(a.err, ERR_CANCELED);
    assert_non_null(strstr(a.message, "exceeded the CPU time limit"));
    assert_not_logged(&f, "script error");
    assert_int_equal(a.calls, 4);
    buffer_close(&a.results);
    fixture_close(&f);
}

static void timer_outlives_eval(void **state)
{
    (void)state;
    struct fixture f;
    struct reply a = {0};
    fixture_open(&f);
    eval(&f, &a, NULL, "mk.timer.after(50, function() mk.log.info('later') end)");
    settle(&f);
    assert_int_equal(a.calls, 1);
    run_for(&f, 60);
    assert_logged(&f, "later");
    buffer_close(&a.results);
    fixture_close(&f);
}

static void pending_evals_fail_on_shutdown(void **state)
{
    (void)state;
    struct fixture f;
    struct reply waits = {0};
    struct reply unseen = {0};
    fixture_open(&f);
    eval(&f, &waits, NULL, "mk.task.sleep(1000)");
    settle(&f);
    eval(&f, &unseen, NULL, "1");
    fixture_close(&f);
    assert_int_equal(waits.calls, 1);
    assert_int_equal(waits.err, ERR_SHUTDOWN);
    assert_int_equal(unseen.calls, 1);
    assert_int_equal(unseen.err, ERR_SHUTDOWN);
}

static void killed_host_runs_no_close_handlers(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f,
         "local mk = require 'moonkeeper'\n"
         "local x <close> = setmetatable({}, {__close = function() mk.log.info('closed') end})\n"
         "mk.task.sleep(1000)");
    script_host_kill(f.host);
    f.host = NULL;
    assert_not_logged(&f, "closed");
    fixture_close(&f);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(eval_returns_results_of_expression_or_chunk),
        cmocka_unit_test(eval_takes_arguments_and_shares_app_globals),
        cmocka_unit_test(eval_can_block_on_requests),
        cmocka_unit_test(eval_errors_are_returned_but_not_logged),
        cmocka_unit_test(timer_outlives_eval),
        cmocka_unit_test(pending_evals_fail_on_shutdown),
        cmocka_unit_test(killed_host_runs_no_close_handlers),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
