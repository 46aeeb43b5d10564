/* Tests which records the trace keeps. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>

#include <cmocka.h>

#include "script/debug/trace.h"
#include "wire/view.h"
#include "wire/writer.h"

enum { BYTES_MAX = 64 << 10, SECOND_US = 1000000, FLOOD = 5000 };

static struct trace_run add(struct trace *t, const char *subject, const char *outcome,
                            uint64_t now_us)
{
    const struct trace_entry entry = {.app = bytes_of_string("app"),
                                      .site = bytes_of_string("\x90"),
                                      .outcome = bytes_of_string(outcome),
                                      .subject = bytes_of_string(subject),
                                      .time_us = now_us,
                                      .count = 1};
    return trace_add(t, &entry, now_us);
}

static void flood(struct trace *t, unsigned keys_count)
{
    for (unsigned i = 0; i < FLOOD; i++) {
        char key[32];
        snprintf(key, sizeof key, "order/%u", i % keys_count);
        add(t, key, "ok", (uint64_t)i * SECOND_US);
    }
}

/* The result is valid until the next call. */
static struct bytes read_page(struct trace *t)
{
    static struct buffer page;
    buffer_clear(&page);
    write_map(&page, 4);
    assert_false(trace_read(t, "app", 0, &page));
    return buffer_bytes(&page);
}

static uint64_t count_actions(struct trace *t, const char *subject)
{
    struct bytes records = view_get(read_page(t), "records");
    uint64_t count = 0;
    for (uint32_t i = 0; i < view_count(records); i++) {
        char text[32];
        if (strcmp(view_as_text(view_at(view_at(records, i), 3), text, sizeof text), subject) ==
            0) {
            count += view_as_u64(view_at(view_at(records, i), 6));
        }
    }
    return count;
}

static void distinct_keys_displace_only_similar_successes(void **state)
{
    (void)state;
    struct trace *t = trace_new(BYTES_MAX);
    add(t, "price/7", "ok", 0);
    add(t, "order/last", "ok", 0);
    add(t, "order/3", "conflict", 0);
    assert_int_equal(view_count(view_get(read_page(t), "discarded")), 0);
    flood(t, FLOOD);
    assert_int_equal(count_actions(t, "price/7"), 1);
    assert_int_equal(count_actions(t, "order/last"), 1);
    assert_int_equal(count_actions(t, "order/3"), 1);
    assert_int_equal(count_actions(t, "order/4"), 0);
    assert_int_equal(count_actions(t, "order/4999"), 1);
    trace_free(t);
}

static void repeated_keys_do_not_displace_a_similar_key(void **state)
{
    (void)state;
    struct trace *t = trace_new(BYTES_MAX), *restored = trace_new((size_t)2 * BYTES_MAX);
    add(t, "order/777", "ok", 0);
    flood(t, 100);
    assert_true(trace_restore(restored, read_page(t)));
    assert_int_equal(count_actions(restored, "order/777"), 1);
    assert_int_equal(count_actions(restored, "order/1"), count_actions(t, "order/1"));
    assert_int_equal(view_count(view_get(read_page(restored), "discarded")), 1);
    assert_false(trace_restore(restored, bytes_of(read_page(t).data, 100)));
    trace_free(t);
    trace_free(restored);
}

static void idle_groups_leave_room_for_an_active_one(void **state)
{
    (void)state;
    struct trace *t = trace_new(BYTES_MAX);
    for (int i = 0; i < FLOOD; i++) {
        char outcome[32];
        snprintf(outcome, sizeof outcome, "exit %d", i);
        add(t, i < FLOOD - 1 ? "past" : "last", outcome, 0);
    }
    flood(t, FLOOD);
    assert_int_equal(count_actions(t, "order/4900"), 1);
    assert_int_equal(count_actions(t, "last"), 1);
    trace_free(t);
}

static void repetitions_share_a_record_until_it_is_read_or_freed(void **state)
{
    (void)state;
    struct trace *t = trace_new(BYTES_MAX);
    struct trace_run run = {0};
    for (int i = 0; i < FLOOD; i++) {
        run = add(t, "order/1", "ok", 0);
    }
    assert_true(trace_repeat(t, run, 0, 0));
    assert_false(trace_repeat(t, run, 0, SECOND_US));
    assert_int_equal(count_actions(t, "order/1"), FLOOD + 1);
    assert_int_equal(view_count(view_get(read_page(t), "records")), 10);
    assert_false(trace_repeat(t, run, 0, 0));
    run = add(t, "order/1", "ok", 0);
    flood(t, FLOOD);
    assert_false(trace_repeat(t, run, 0, 0));
    trace_free(t);
}

static void apps_without_records_are_forgotten(void **state)
{
    (void)state;
    struct trace *t = trace_new(BYTES_MAX);
    add(t, "order/1", "ok", 0);
    for (unsigned i = 0; i < FLOOD; i++) {
        char name[32];
        snprintf(name, sizeof name, "app%u", i);
        const struct bytes text = bytes_of_string("ok");
        trace_add(t,
                  &(struct trace_entry){.app = bytes_of_string(name),
                                        .site = bytes_of_string("\x90"),
                                        .outcome = text,
                                        .subject = text},
                  0);
    }
    assert_int_equal(count_actions(t, "order/1"), 0);
    assert_int_equal(view_count(view_get(read_page(t), "discarded")), 0);
    trace_free(t);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(distinct_keys_displace_only_similar_successes),
        cmocka_unit_test(repeated_keys_do_not_displace_a_similar_key),
        cmocka_unit_test(idle_groups_leave_room_for_an_active_one),
        cmocka_unit_test(repetitions_share_a_record_until_it_is_read_or_freed),
        cmocka_unit_test(apps_without_records_are_forgotten),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
