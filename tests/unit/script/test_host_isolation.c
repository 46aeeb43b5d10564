/* Tests that an app can neither delay other apps nor take their resources. */
#include "fake_http.h"
#include "fake_processes.h"
#include "host_fixture.h"
#include "wire/problem.h"

#define MK "local mk = require 'moonkeeper' "

/* Returns the time in which an app yields 20 times while another app runs `source`. */
static uint64_t measure_neighbor_ms(const char *source)
{
    struct fixture f;
    fixture_open(&f);
    load_named(&f, "greedy", source);
    load_named(&f, "neighbor",
               MK "mk.task.sleep(200) for _ = 1, 20 do mk.task.sleep(1) end mk.log.info 'done'");
    run_for(&f, 200);
    uint64_t took_ms = 0;
    for (; !was_logged(&f, "done") && took_ms < 1000; took_ms += 10) {
        run_for(&f, 10);
    }
    fixture_close(&f);
    return took_ms;
}

static void many_tasks_get_one_turn(void **state)
{
    (void)state;
    assert_in_range(
        measure_neighbor_ms(MK "for _ = 1, 500 do mk.task.spawn(function()\n"
                               "  while true do for _ = 1, 1e5 do end mk.task.sleep(0) end\n"
                               "end) end"),
        20, 100);
}

static void app_rests_after_code_that_cannot_be_preempted(void **state)
{
    (void)state;
    assert_in_range(
        measure_neighbor_ms(MK "while true do\n"
                               "  table.sort({ 1, 2 }, function() for _ = 1, 6e6 do end end)\n"
                               "  mk.task.sleep(0)\n"
                               "end"),
        20, 400);
}

/* Returns true if the app "greedy" has a problem with this code and text. */
static bool has_problem(struct fixture *f, enum problem_code code, const char *text)
{
    struct problems problems = {0};
    run_for(f, 300);
    script_host_check_health(f->host, &problems);
    const struct problem *problem = problems_find(&problems, code, "greedy");
    const bool is_found = problem != NULL && strstr(problem->cause, text) != NULL;
    problems_close(&problems);
    return is_found;
}

static void never_reply(struct fixture *f, struct script_request *request)
{
    (void)f;
    (void)request;
}

static void ignore_http(void *ctx, uint64_t call, const struct http_spec *spec)
{
    (void)ctx, (void)call, (void)spec;
}

static void ignore_file(void *ctx, uint64_t call, const struct files_request *request)
{
    (void)ctx, (void)call, (void)request;
}

static void ignore_start(void *ctx, uint64_t call, uint64_t process,
                         const struct process_spec *spec)
{
    (void)ctx, (void)call, (void)process, (void)spec;
}

/* Two apps make a call that never completes: one more often than it may, and then the other once. */
static void expect_limit(const char *call, int limit, const char *resource)
{
    struct fixture f;
    fixture_init(&f);
    const struct http_port http = {.request = ignore_http, .cancel = fake_http_cancel};
    const struct files_port files = {.submit = ignore_file};
    struct process_port processes = fake_processes(&f);
    processes.start = ignore_start;
    struct script_options options = fixture_options(&f);
    options.http = &http;
    options.files = &files;
    options.processes = &processes;
    options.limits.requests_max = 300;
    f.host = script_host_new(&options);
    f.reply = never_reply;
    for (int i = 0; i < 2; i++) {
        struct buffer source = {0};
        buffer_add_format(
            &source,
            MK "local data = ('x'):rep(4 << 20) for i = 1, %d do mk.task.spawn(function()\n"
               "  mk.log.info(mk.info().app .. i .. ' ' .. select(2, %s).code) end) end",
            i == 0 ? limit + 1 : 1, call);
        load_named(&f, i == 0 ? "greedy" : "neighbor", buffer_text(&source));
        settle(&f);
        buffer_close(&source);
    }
    char text[80];
    snprintf(text, sizeof text, "greedy%d busy", limit + 1);
    assert_logged(&f, text);
    snprintf(text, sizeof text, "greedy%d ", limit);
    assert_not_logged(&f, text);
    assert_not_logged(&f, "neighbor");
    snprintf(text, sizeof text, "limit of %s (at test.lua:2)", resource);
    assert_true(has_problem(&f, PROBLEM_APP_LIMIT, text));
    run_for(&f, 60000);
    assert_false(has_problem(&f, PROBLEM_APP_LIMIT, ""));
    fixture_close(&f);
}

static void limits_apply_to_each_app(void **state)
{
    (void)state;
    expect_limit("mk.kv.get 'k'", 300, "300 pending requests");
    expect_limit("mk.exec.spawn { 'true' }", 256, "256 processes");
    expect_limit("mk.http.get('http://a/', { max_bytes = 1 })", 256, "256 HTTP requests");
    expect_limit("mk.http.get('http://a/', { max_bytes = 16 << 20 })", 16,
                 "256 MiB in pending requests");
    expect_limit("mk.fs.read 'a'", 1024, "1024 pending file operations");
    expect_limit("mk.fs.write('a', data)", 64, "256 MiB in pending requests");
}

static void canceled_file_operations_count_until_they_end(void **state)
{
    (void)state;
    struct fixture f;
    fixture_init(&f);
    const struct files_port files = {.submit = ignore_file};
    struct script_options options = fixture_options(&f);
    options.files = &files;
    f.host = script_host_new(&options);
    load_named(&f, "greedy",
               MK "local data = ('x'):rep(4 << 20)\n"
                  "for i = 1, 65 do print(i, select(2, mk.task.with_timeout(1, mk.fs.write, 'a', "
                  "data))) end");
    run_for(&f, 200);
    assert_logged(&f, "64 timeout");
    assert_logged(&f, "65 busy");
    fixture_close(&f);
}

static void hooks_are_limited(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load_named(&f, "greedy",
               MK "for _ = 1, 2000 do mk.on('a.b', print):remove() end\n"
                  "for _ = 1, 1000 do mk.on('a.b', print) end\n"
                  "print(pcall(mk.on, 'a.b', print), (pcall(mk.while_leader, 'w', print)))");
    assert_true(has_problem(&f, PROBLEM_APP_LIMIT, "1000 hooks (at test.lua:3)"));
    assert_logged(&f, "false false");
    fixture_close(&f);
}

static void dropped_log_lines_are_counted(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load_named(
        &f, "greedy",
        MK "mk.log.info('large', { text = ('x'):rep(500 * 9990) })\n"
           "for i = 1, 100 do print('line ' .. i .. '.') end mk.task.sleep(10000) print 'later'");
    load_named(&f, "neighbor", "print 'unaffected'");
    assert_true(has_problem(&f, PROBLEM_APP_LIMIT, "log lines in 10 s (at test.lua:2)"));
    run_for(&f, 10000);
    assert_logged(&f, "line 9.");
    assert_not_logged(&f, "line 10.");
    assert_logged(&f, "unaffected");
    assert_logged(&f, "app=greedy lines=91");
    assert_logged(&f, "later");
    fixture_close(&f);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(many_tasks_get_one_turn),
        cmocka_unit_test(app_rests_after_code_that_cannot_be_preempted),
        cmocka_unit_test(limits_apply_to_each_app),
        cmocka_unit_test(canceled_file_operations_count_until_they_end),
        cmocka_unit_test(hooks_are_limited),
        cmocka_unit_test(dropped_log_lines_are_counted),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
