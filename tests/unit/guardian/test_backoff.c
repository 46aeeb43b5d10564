#include "guardian/backoff.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

static void first_restart_is_immediate(void **state)
{
    (void)state;
    uint64_t delay_us = 0;
    assert_int_equal(backoff_next(&delay_us, 0), BACKOFF_MIN_US);
}

static void repeated_crashes_double_delay_up_to_limit(void **state)
{
    (void)state;
    uint64_t delay_us = 0, before = 0;
    for (int i = 0; i < 30; i++) {
        uint64_t next = backoff_next(&delay_us, 1000);
        assert_true(next >= before);
        assert_true(next <= BACKOFF_MAX_US);
        before = next;
    }
    assert_int_equal(before, BACKOFF_MAX_US);
}

static void long_uptime_resets_backoff(void **state)
{
    (void)state;
    uint64_t delay_us = BACKOFF_MAX_US;
    assert_int_equal(backoff_next(&delay_us, BACKOFF_RESET_US), BACKOFF_MIN_US);
    assert_int_equal(backoff_next(&delay_us, BACKOFF_RESET_US - 1), 2 * BACKOFF_MIN_US);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(first_restart_is_immediate),
        cmocka_unit_test(repeated_crashes_double_delay_up_to_limit),
        cmocka_unit_test(long_uptime_resets_backoff),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
