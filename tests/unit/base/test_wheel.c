/* Compares the timer wheel with a reference model based on an array. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include "base/rng.h"
#include "base/wheel.h"

enum { TIMERS = 3000, STEPS = 20000 };

static void timer_fires_once_soon_after_deadline(void **state)
{
    (void)state;
    static struct wheel w;
    static struct wheel_timer timers[TIMERS];
    struct rng rng;
    rng_seed(&rng, 3);
    uint64_t now_us = 987654321;
    uint32_t reported = 0;
    wheel_init(&w, now_us);
    for (int step = 0; step < STEPS; step++) {
        struct wheel_timer *t = &timers[rng_range(&rng, 0, TIMERS)];
        if (t->set) {
            wheel_clear(&w, t);
        } else if (step % 100 != 0) {
            wheel_set(&w, t, now_us + rng_range(&rng, 0, 1000000));
        } else { /* Beyond the wheel's range, or due immediately. */
            wheel_set(&w, t, step % 200 == 0 ? now_us + 30000000 : now_us);
        }
        now_us += step % 1000 == 0 ? 20000000 : rng_range(&rng, 0, 3000);
        while ((t = wheel_pop_expired(&w, now_us)) != NULL) {
            assert_false(t->set);
            assert_true(t->due_us <= now_us);
            reported++;
        }
        uint32_t set = 0;
        uint64_t deadline_us = wheel_deadline(&w);
        for (int i = 0; i < TIMERS; i++) {
            set += timers[i].set;
            assert_false(timers[i].set && timers[i].due_us + WHEEL_SLOT_US < now_us);
            assert_false(timers[i].set && timers[i].due_us + WHEEL_SLOT_US < deadline_us);
        }
        assert_int_equal(set, w.count);
        assert_true((w.count == 0) == (wheel_deadline(&w) == UINT64_MAX));
        assert_true(w.count == 0 || wheel_slot_deadline(&w) <= now_us + WHEEL_SLOT_US);
    }
    assert_true(reported > STEPS / 4);
}

static void polling_at_next_deadline_misses_no_timer(void **state)
{
    (void)state;
    struct wheel w;
    struct wheel_timer t = {0};
    for (uint64_t in_us = 0; in_us < 10000000; in_us = in_us * 3 + 7) {
        uint64_t now_us = 5000000, due_us = now_us + in_us;
        wheel_init(&w, now_us);
        wheel_set(&w, &t, due_us);
        for (int polls = 0; wheel_pop_expired(&w, now_us) == NULL; polls++) {
            assert_true(polls < 2); /* Empty slots cause no wakeups. */
            assert_true(wheel_deadline(&w) > now_us);
            now_us = wheel_deadline(&w);
        }
        assert_in_range(now_us, due_us, due_us + WHEEL_SLOT_US);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(timer_fires_once_soon_after_deadline),
        cmocka_unit_test(polling_at_next_deadline_misses_no_timer),
    };
    return cmocka_run_group_tests_name("base/wheel", tests, NULL, NULL);
}
