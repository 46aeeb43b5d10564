/* Tests script metrics: exposition format, persistence across reloads and series limits. */
#include "host_fixture.h"

#define MK "local mk = require 'moonkeeper' local log, metrics = mk.log.info, mk.metrics\n"

static void ignore_reply(void *ctx, enum err err, const char *message, struct bytes results)
{
    (void)ctx, (void)err, (void)message, (void)results;
}

/* Waits for the metrics to be published and returns their text. The caller frees it. */
static char *scrape(struct fixture *f)
{
    run_for(f, 300);
    struct slice lines = script_host_metrics(f->host);
    struct buffer text = {0};
    buffer_add_bytes(&text, slice_bytes(lines));
    slice_close(&lines);
    char *copy = alloc_string(buffer_text(&text));
    buffer_close(&text);
    return copy;
}

#define assert_page(f, expected)                \
    do {                                        \
        char *page_ = scrape(f);                \
        assert_string_equal(page_, (expected)); \
        free(page_);                            \
    } while (0)

static void reload(struct fixture *f, const char *name, const char *source)
{
    const struct script_app app = {.name = name, .path = "test.lua", .source = source};
    script_host_reload(
        f->host, &(struct script_reload){.apps = &app, .apps_count = 1, .done = ignore_reply});
    run_for(f, 10);
}

static void metrics_are_exported_in_sorted_order(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK
         "local jobs = metrics.counter('jobs_total', {queue = 'b', kind = 1}, {help = 'Jobs.'})\n"
         "jobs:add() jobs:add(2)\n"
         "metrics.counter('jobs_total', {queue = 'a', kind = 1}):add(0.5)\n"
         "local depth = metrics.gauge 'depth' depth:set(7) depth:add(-9)\n"
         "local h = metrics.histogram('took_seconds', nil, {buckets = {0.1, 1}})\n"
         "h:observe(0.1) h:observe(0.5) h:observe(3)\n"
         "metrics.gauge('odd', {text = 'say \"hi\"\\n'}):set(0/0)");
    assert_page(&f, "# HELP moonkeeper_script_depth Script-defined metric.\n"
                    "# TYPE moonkeeper_script_depth gauge\n"
                    "moonkeeper_script_depth{app=\"app\"} -2\n"
                    "# HELP moonkeeper_script_jobs_total Jobs.\n"
                    "# TYPE moonkeeper_script_jobs_total counter\n"
                    "moonkeeper_script_jobs_total{app=\"app\",kind=\"1\",queue=\"a\"} 0.5\n"
                    "moonkeeper_script_jobs_total{app=\"app\",kind=\"1\",queue=\"b\"} 3\n"
                    "# HELP moonkeeper_script_odd Script-defined metric.\n"
                    "# TYPE moonkeeper_script_odd gauge\n"
                    "moonkeeper_script_odd{app=\"app\",text=\"say \\\"hi\\\"\\n\"} NaN\n"
                    "# HELP moonkeeper_script_took_seconds Script-defined metric.\n"
                    "# TYPE moonkeeper_script_took_seconds histogram\n"
                    "moonkeeper_script_took_seconds_bucket{app=\"app\",le=\"0.1\"} 1\n"
                    "moonkeeper_script_took_seconds_bucket{app=\"app\",le=\"1\"} 2\n"
                    "moonkeeper_script_took_seconds_bucket{app=\"app\",le=\"+Inf\"} 3\n"
                    "moonkeeper_script_took_seconds_sum{app=\"app\"} 3.6\n"
                    "moonkeeper_script_took_seconds_count{app=\"app\"} 3\n");
    fixture_close(&f);
}

static void name_and_labels_identify_series(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "for i = 1, 5 do metrics.counter('x_total', {a = 'b'}):add() end collectgarbage()");
    load_named(&f, "other", MK "metrics.counter('x_total', {a = 'b'}):add(10)");
    assert_page(&f, "# HELP moonkeeper_script_x_total Script-defined metric.\n"
                    "# TYPE moonkeeper_script_x_total counter\n"
                    "moonkeeper_script_x_total{app=\"app\",a=\"b\"} 5\n"
                    "moonkeeper_script_x_total{app=\"other\",a=\"b\"} 10\n");
    fixture_close(&f);
}

static void series_ends_with_a_generation_that_never_opened_it(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "metrics.gauge('first'):set(1)");
    reload(&f, "app", MK "metrics.gauge('second'):set(2)");
    reload(&f, "app", MK);
    char *page = scrape(&f);
    assert_null(strstr(page, "first"));
    assert_non_null(strstr(page, "second"));
    free(page);
    fixture_close(&f);
}

static void metrics_survive_reload_until_app_is_removed(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "metrics.counter('x_total'):add(5) metrics.gauge('y'):set(1)");
    reload(&f, "app",
           MK "metrics.counter('x_total'):add(5)\n"
              "metrics.histogram('y', nil, {buckets = {1}}) error('no')");
    reload(&f, "app", MK "metrics.counter('x_total'):add(5) metrics.gauge('y'):set(3)");
    assert_page(&f, "# HELP moonkeeper_script_x_total Script-defined metric.\n"
                    "# TYPE moonkeeper_script_x_total counter\n"
                    "moonkeeper_script_x_total{app=\"app\"} 15\n"
                    "# HELP moonkeeper_script_y Script-defined metric.\n"
                    "# TYPE moonkeeper_script_y gauge\n"
                    "moonkeeper_script_y{app=\"app\"} 3\n");
    reload(&f, "another", "");
    assert_page(&f, "");
    fixture_close(&f);
}

static void generation_removes_only_series_that_its_successor_has_not_opened(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "metrics.gauge 'x' metrics.gauge 'y'\n"
                "mk.task.spawn(function()\n"
                "  mk.task.defer(function()\n"
                "    metrics.gauge('x'):remove() metrics.gauge('y'):remove()\n"
                "  end)\n"
                "  mk.task.sleep(1e6)\n"
                "end)");
    reload(&f, "app", MK "metrics.gauge 'y' error('no')");
    reload(&f, "app", MK "metrics.gauge('x'):set(3)");
    assert_page(&f, "# HELP moonkeeper_script_x Script-defined metric.\n"
                    "# TYPE moonkeeper_script_x gauge\n"
                    "moonkeeper_script_x{app=\"app\"} 3\n");
    fixture_close(&f);
}

static void invalid_metrics_are_rejected(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load_named(&f, "first", MK "metrics.gauge 'taken'");
    load(&f,
         MK "local function try(...) log(tostring(select(2, pcall(...)))) end\n"
            "try(metrics.counter, 'jobs-total') try(metrics.counter, '') try(metrics.gauge, "
            "'x_count')\n"
            "try(metrics.counter, 'x', {app = 'y'}) try(metrics.counter, 'x', {['a b'] = 'y'})\n"
            "try(metrics.counter, 'x', {a = {}}) try(metrics.counter, 'x', {a = 'b\\0c'})\n"
            "try(metrics.counter, 'x', nil, {helpp = 'y'})\n"
            "try(metrics.histogram, 'x', nil, {buckets = {2, 1}})\n"
            "try(metrics.counter, 'taken')\n"
            "metrics.gauge 'mine' try(metrics.counter, 'mine')\n"
            "local c = metrics.counter 'x' try(c.add, c, -1) try(c.add, metrics.gauge 'z')\n"
            "log(tostring(c.set))");
    assert_logged(&f, "invalid metric name 'jobs-total'");
    assert_logged(&f, "invalid metric name ''");
    assert_logged(&f, "invalid metric name 'x_count': the suffix is reserved for histograms");
    assert_logged(&f, "invalid label 'app'");
    assert_logged(&f, "invalid label 'a b'");
    assert_logged(&f, "label value must be a string, number or boolean");
    assert_logged(&f, "label must not contain NUL bytes");
    assert_logged(&f, "unknown option 'helpp'");
    assert_logged(&f, "option buckets must be a list of ascending numbers");
    assert_logged(&f, "metric 'taken' is already registered as a gauge by app 'first'");
    assert_logged(&f, "metric 'mine' is already registered as a gauge by app 'app'");
    assert_logged(&f, "counter increment must not be negative");
    assert_logged(&f, "moonkeeper.counter expected");
    fixture_close(&f);
}

static void series_count_is_bounded_per_app(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "for i = 1, 2857 do metrics.histogram('h', {id = i}) end -- 14 lines each\n"
                "for i = 1, 5 do metrics.counter('x_total', {id = i}):add() end\n"
                "metrics.gauge('late'):set(1)\n"
                "metrics.counter('x_total', {id = 1}):remove()\n"
                "metrics.gauge('replacement'):set(1) log('goes on')");
    load_named(&f, "other", MK "metrics.gauge('fine'):set(1)");
    char *page = scrape(&f);
    assert_non_null(strstr(page, "x_total{app=\"app\",id=\"2\"}"));
    assert_null(strstr(page, "x_total{app=\"app\",id=\"3\"}"));
    assert_non_null(strstr(page, "h_count{app=\"app\",id=\"2857\"}"));
    assert_non_null(strstr(page, "replacement"));
    assert_null(strstr(page, "late"));
    assert_non_null(strstr(page, "fine"));
    assert_logged(&f, "too many metrics");
    assert_logged(&f, "goes on");
    free(page);
    fixture_close(&f);
}

static void page_is_formatted_only_after_a_change(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "local depth = metrics.gauge 'depth'\n"
                "for _, value in ipairs {7, 7, 8} do depth:set(value) mk.task.sleep(1000) end");
    run_for(&f, 500);
    struct slice first = script_host_metrics(f.host);
    run_for(&f, 1000);
    struct slice second = script_host_metrics(f.host);
    assert_ptr_equal(first.data, second.data);
    run_for(&f, 1000);
    char *page = scrape(&f);
    assert_non_null(strstr(page, "} 8\n"));
    free(page);
    slice_close(&first);
    slice_close(&second);
    fixture_close(&f);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(metrics_are_exported_in_sorted_order),
        cmocka_unit_test(page_is_formatted_only_after_a_change),
        cmocka_unit_test(name_and_labels_identify_series),
        cmocka_unit_test(metrics_survive_reload_until_app_is_removed),
        cmocka_unit_test(series_ends_with_a_generation_that_never_opened_it),
        cmocka_unit_test(generation_removes_only_series_that_its_successor_has_not_opened),
        cmocka_unit_test(invalid_metrics_are_rejected),
        cmocka_unit_test(series_count_is_bounded_per_app),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
