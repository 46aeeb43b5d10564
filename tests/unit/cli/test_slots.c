/* Tests for parsing and formatting cron slots in local time. */
#include "cli/slots.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include <cmocka.h>

static struct slots open_slots(const char *spec, const char *tz)
{
    struct slots s;
    struct errmsg errmsg = {""};
    if (slots_open(spec, tz, &s, &errmsg) != ERR_OK) {
        fail_msg("%s", errmsg.text);
    }
    return s;
}

/* Parses a time, formats it again and compares the result. */
static void assert_formats_as(const struct slots *s, const char *text, const char *expected)
{
    int64_t at_ms = 0;
    struct errmsg errmsg = {""};
    char shown[SLOT_TEXT_MAX];
    if (slots_parse_time(s, text, &at_ms, &errmsg) != ERR_OK) {
        fail_msg("%s", errmsg.text);
    }
    assert_string_equal(slots_text(s, at_ms, shown), expected);
}

static void time_is_interpreted_in_zone(void **state)
{
    (void)state;
    struct slots utc = open_slots("@daily", "UTC"), berlin = open_slots("@daily", "Europe/Berlin");
    assert_formats_as(&utc, "2026-01-02", "2026-01-02 00:00 +00:00");
    assert_formats_as(&utc, "2026-01-02 03:04", "2026-01-02 03:04 +00:00");
    assert_formats_as(&berlin, "2026-01-02T03:04", "2026-01-02 03:04 +01:00");
    assert_formats_as(&berlin, "2026-07-02 03:04", "2026-07-02 03:04 +02:00");
    assert_formats_as(&berlin, "2026-07-02T23:04Z", "2026-07-03 01:04 +02:00");
    assert_formats_as(&berlin, "2026-07-02T03:04:05.678Z", "2026-07-02 05:04:05 +02:00");
    assert_formats_as(&berlin, "2026-07-02T03:04:05-03:30", "2026-07-02 08:34:05 +02:00");
    assert_formats_as(&utc, "2026-07-02 03:04 +02:00", "2026-07-02 01:04 +00:00");
    slots_close(&utc);
    slots_close(&berlin);
}

static void skipped_and_repeated_times_resolve_to_earliest_instant(void **state)
{
    (void)state;
    struct slots s = open_slots("@daily", "Europe/Berlin");
    assert_formats_as(&s, "2026-03-29 01:59", "2026-03-29 01:59 +01:00");
    assert_formats_as(&s, "2026-03-29 02:30", "2026-03-29 03:00 +02:00");
    assert_formats_as(&s, "2026-03-29 03:00", "2026-03-29 03:00 +02:00");
    assert_formats_as(&s, "2026-10-25 02:30", "2026-10-25 02:30 +02:00");
    assert_formats_as(&s, "2026-10-25T01:30Z", "2026-10-25 02:30 +01:00");
    slots_close(&s);
}

static void invalid_time_is_rejected(void **state)
{
    (void)state;
    static const char *const wrong[] = {"",
                                        "tomorrow",
                                        "2026",
                                        "2026-13-01",
                                        "2026-02-29",
                                        "2026-01-01 24:00",
                                        "2026-01-01x",
                                        "2026-01-01 10:00x",
                                        "2026-01-01 10:00:60",
                                        "2026-01-01 10:00+02:00x",
                                        "2026-01-01-10:00",
                                        "2026-01-01 10"};
    struct slots s = open_slots("@daily", "UTC");
    for (size_t i = 0; i < sizeof wrong / sizeof wrong[0]; i++) {
        int64_t at_ms;
        struct errmsg errmsg = {""};
        assert_int_equal(slots_parse_time(&s, wrong[i], &at_ms, &errmsg), ERR_INVALID);
        assert_non_null(strstr(errmsg.text, "expected a format such as 2026-03-29"));
    }
    int64_t late_ms;
    assert_int_equal(slots_parse_time(&s, "9999-12-31 23:59 -12:00", &late_ms, NULL), ERR_OK);
    assert_false(slots_next(&s, late_ms, &late_ms));
    slots_close(&s);
}

static void seconds_and_dst_transitions_are_reported(void **state)
{
    (void)state;
    struct slots s = open_slots("30 2 * * *", "Europe/Berlin");
    char text[SLOT_TEXT_MAX];
    int64_t at_ms, next_ms;
    assert_string_equal(slots_text(&s, 7000, text), "1970-01-01 01:00:07 +01:00");
    assert_int_equal(slots_parse_time(&s, "2026-03-28 02:30", &at_ms, NULL), ERR_OK);
    assert_true(slots_next(&s, at_ms, &next_ms));
    assert_string_equal(slots_text(&s, next_ms, text), "2026-03-29 03:00 +02:00");
    assert_int_equal(slots_clock_change(&s, at_ms, next_ms), 3600);
    assert_int_equal(slots_clock_change(&s, next_ms, at_ms), -3600);
    slots_close(&s);
}

static void invalid_expression_or_zone_is_reported(void **state)
{
    (void)state;
    struct slots s;
    struct errmsg errmsg = {""};
    assert_int_equal(slots_open("0 0 31 2 *", "UTC", &s, &errmsg), ERR_INVALID);
    assert_non_null(strstr(errmsg.text, "never occurs"));
    assert_int_equal(slots_open("@daily", "Europe/Nowhere", &s, &errmsg), ERR_NOT_FOUND);
    assert_non_null(strstr(errmsg.text, "Europe/Nowhere"));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(time_is_interpreted_in_zone),
        cmocka_unit_test(skipped_and_repeated_times_resolve_to_earliest_instant),
        cmocka_unit_test(invalid_time_is_rejected),
        cmocka_unit_test(seconds_and_dst_transitions_are_reported),
        cmocka_unit_test(invalid_expression_or_zone_is_reported),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
