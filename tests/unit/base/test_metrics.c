/* Tests for the Prometheus text exposition format. */
#include <math.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include <cmocka.h>

#include "base/metrics.h"

static void family_metadata_precedes_samples(void **state)
{
    (void)state;
    struct metrics m = {.prefix = "mk_"};
    metrics_value(&m, "term", METRICS_GAUGE, "The\\term,\nnow.", 7);
    metrics_family(&m, "rtt_seconds", METRICS_COUNTER, "x");
    metrics_sample(&m, (struct metrics_label[]){{"peer", "n2"}, {"b", ""}}, 2, 0.000125);
    assert_string_equal(buffer_text(&m.out), "# HELP mk_term The\\\\term,\\nnow.\n"
                                             "# TYPE mk_term gauge\n"
                                             "mk_term 7\n"
                                             "# HELP mk_rtt_seconds x\n"
                                             "# TYPE mk_rtt_seconds counter\n"
                                             "mk_rtt_seconds{peer=\"n2\",b=\"\"} 0.000125\n");
    buffer_close(&m.out);
}

static void label_values_are_escaped(void **state)
{
    (void)state;
    struct metrics m = {.prefix = ""};
    metrics_family(&m, "x", METRICS_GAUGE, "h");
    buffer_clear(&m.out);
    metrics_sample(&m, (struct metrics_label[]){{"l", "a\"} 1\nx{\\"}}, 1, 1);
    assert_string_equal(buffer_text(&m.out), "x{l=\"a\\\"} 1\\nx{\\\\\"} 1\n");
    buffer_close(&m.out);
}

static void numbers_keep_full_precision(void **state)
{
    (void)state;
    static const struct {
        double value;
        const char *text;
    } cases[] = {
        {0, "x 0\n"},
        {9007199254740991.0, "x 9007199254740991\n"},
        {-3, "x -3\n"},
        {1e300, "x 1e+300\n"},
        {0.1, "x 0.1\n"},
        {1799171096.5, "x 1799171096.5\n"},
        {0.30000000000000004, "x 0.30000000000000004\n"},
        {0x1p63, "x 9.223372036854776e+18\n"},
        {(double)INFINITY, "x +Inf\n"},
        {(double)-INFINITY, "x -Inf\n"},
        {(double)NAN, "x NaN\n"},
    };
    struct metrics m = {.prefix = "", .family = "x"};
    for (size_t i = 0; i < sizeof cases / sizeof cases[0]; i++) {
        buffer_clear(&m.out);
        metrics_sample(&m, NULL, 0, cases[i].value);
        assert_string_equal(buffer_text(&m.out), cases[i].text);
    }
    buffer_close(&m.out);
}

static void bucket_bounds_keep_full_precision(void **state)
{
    (void)state;
    struct metrics m = {.prefix = "", .family = "x"};
    metrics_buckets(&m, NULL, 0,
                    &(struct metrics_buckets){.bounds = (double[]){1e9, 1 << 30},
                                              .counts = (uint64_t[]){0, 0, 0},
                                              .bounds_count = 2});
    assert_non_null(
        strstr(buffer_text(&m.out), "x_bucket{le=\"1e+09\"} 0\nx_bucket{le=\"1073741824\"} 0\n"));
    buffer_close(&m.out);
}

static void bucket_bounds_are_inclusive(void **state)
{
    (void)state;
    struct histogram h = {0};
    histogram_add(&h, 0);
    histogram_add(&h, 10);
    histogram_add(&h, 11);
    histogram_add(&h, 10000000);
    histogram_add(&h, 10000001);
    assert_int_equal(h.counts[0], 2);
    assert_int_equal(h.counts[1], 1);
    assert_int_equal(h.counts[HISTOGRAM_BOUNDS - 1], 1);
    assert_int_equal(h.counts[HISTOGRAM_BOUNDS], 1);
    assert_int_equal(h.sum_us, 20000022);
}

static void buckets_are_cumulative_and_end_with_the_count(void **state)
{
    (void)state;
    struct histogram h = {0};
    histogram_add(&h, 20);
    histogram_add(&h, 3000);
    histogram_add(&h, 20000000);
    struct metrics m = {.prefix = ""};
    metrics_family(&m, "d_seconds", METRICS_HISTOGRAM, "h");
    metrics_histogram(&m, (struct metrics_label[]){{"hook", "a"}}, 1, &h);
    const char *text = buffer_text(&m.out);
    assert_non_null(strstr(text, "# TYPE d_seconds histogram\n"));
    assert_non_null(strstr(text, "\nd_seconds_bucket{hook=\"a\",le=\"1e-05\"} 0\n"));
    assert_non_null(strstr(text, "\nd_seconds_bucket{hook=\"a\",le=\"2.5e-05\"} 1\n"));
    assert_non_null(strstr(text, "\nd_seconds_bucket{hook=\"a\",le=\"0.005\"} 2\n"));
    assert_non_null(strstr(text, "\nd_seconds_bucket{hook=\"a\",le=\"10\"} 2\n"));
    assert_non_null(strstr(text, "\nd_seconds_bucket{hook=\"a\",le=\"+Inf\"} 3\n"));
    assert_non_null(strstr(text, "\nd_seconds_sum{hook=\"a\"} 20.00302\n"));
    assert_non_null(strstr(text, "\nd_seconds_count{hook=\"a\"} 3\n"));
    buffer_close(&m.out);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(family_metadata_precedes_samples),
        cmocka_unit_test(label_values_are_escaped),
        cmocka_unit_test(numbers_keep_full_precision),
        cmocka_unit_test(bucket_bounds_keep_full_precision),
        cmocka_unit_test(bucket_bounds_are_inclusive),
        cmocka_unit_test(buckets_are_cumulative_and_end_with_the_count),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
