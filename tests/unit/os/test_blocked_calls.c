/* Tests when the calls of scripts are reported as blocked. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include "os/blocked_calls.h"

enum { SECOND_US = 1000000 };

struct fixture {
    uint64_t now_us;
    struct clock_port clock;
    struct blocked_calls *all;
    struct watched_call call, other;
};

static uint64_t read_clock(void *ctx)
{
    return ((const struct fixture *)ctx)->now_us;
}

static int set_up(void **state)
{
    static struct fixture f;
    f = (struct fixture){.clock = {.ctx = &f, .now_us = read_clock},
                         .call.label = {"app", "fs.read /a"},
                         .other.label = {"app", "fs.read /a"}};
    f.all = blocked_calls_new(&f.clock);
    *state = &f;
    return 0;
}

static int tear_down(void **state)
{
    blocked_calls_free(((struct fixture *)*state)->all);
    return 0;
}

/* Checks the health once a second, and returns the number of problems at the end. */
static uint32_t count_problems_after(struct fixture *f, int seconds)
{
    uint32_t count = 0;
    for (int i = 0; i <= seconds; i++) {
        struct problems problems = {0};
        f->now_us += i > 0 ? SECOND_US : 0;
        blocked_calls_check_health(f->all, &problems);
        count = problems.count;
        problems_close(&problems);
    }
    return count;
}

static void time_out_twice_at_once(struct fixture *f, int seconds)
{
    blocked_calls_begin(f->all, &f->call);
    blocked_calls_begin(f->all, &f->other);
    count_problems_after(f, seconds);
    blocked_calls_end(f->all, &f->call, false);
    blocked_calls_end(f->all, &f->other, false);
}

static void call_is_reported_until_it_is_answered(void **state)
{
    struct fixture *f = *state;
    blocked_calls_begin(f->all, &f->call);
    assert_int_equal(count_problems_after(f, 6), 0);
    assert_int_equal(count_problems_after(f, 100), 1);
    blocked_calls_end(f->all, &f->call, true);
    assert_int_equal(count_problems_after(f, 0), 0);
}

static void pause_of_the_process_does_not_count(void **state)
{
    struct fixture *f = *state;
    blocked_calls_begin(f->all, &f->call);
    f->now_us += 100 * SECOND_US;
    assert_int_equal(count_problems_after(f, 0), 0);
}

static void timeouts_add_up_until_a_call_is_answered(void **state)
{
    struct fixture *f = *state;
    time_out_twice_at_once(f, 4);
    assert_int_equal(count_problems_after(f, 20), 0);
    time_out_twice_at_once(f, 4);
    assert_int_equal(count_problems_after(f, 20), 1);
    blocked_calls_begin(f->all, &f->call);
    blocked_calls_end(f->all, &f->call, true);
    assert_int_equal(count_problems_after(f, 0), 0);
}

static void timeouts_are_forgotten_after_a_minute(void **state)
{
    struct fixture *f = *state;
    time_out_twice_at_once(f, 10);
    assert_int_equal(count_problems_after(f, 59), 1);
    assert_int_equal(count_problems_after(f, 1), 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(call_is_reported_until_it_is_answered, set_up, tear_down),
        cmocka_unit_test_setup_teardown(pause_of_the_process_does_not_count, set_up, tear_down),
        cmocka_unit_test_setup_teardown(timeouts_add_up_until_a_call_is_answered, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(timeouts_are_forgotten_after_a_minute, set_up, tear_down),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
