/* Tests the send window against a model of a link with a fixed bandwidth and round-trip time. */
#include "check.h"

#include "base/min.h"
#include "net/peer/window.h"

enum { MS = 1000, SECOND = 1000000, FRAGMENT_BYTES = 8192 };

struct model {
    struct link_window window;
    uint64_t now_us, idle_us; /* idle_us: when the link has transmitted everything */
    uint64_t pongs_us[WINDOW_PINGS_MAX];
    uint64_t pings, pongs;
};

/* Saturates the link for ten seconds and returns the longest queuing delay. */
static uint64_t saturate(struct model *m, uint64_t bytes_per_s, uint64_t round_trip_us)
{
    uint64_t longest_us = 0;
    for (uint64_t end_us = m->now_us + 10 * SECOND; m->now_us < end_us;) {
        m->idle_us = max_u64(m->idle_us, m->now_us);
        longest_us = max_u64(longest_us, m->idle_us - m->now_us);
        if (window_needs_ping(&m->window)) {
            window_record_ping(&m->window, m->now_us);
            m->pongs_us[m->pings++ % WINDOW_PINGS_MAX] = m->idle_us + round_trip_us;
        } else if (window_is_open(&m->window)) {
            m->window.sent_bytes += FRAGMENT_BYTES;
            m->idle_us += (uint64_t)FRAGMENT_BYTES * SECOND / bytes_per_s;
        } else {
            m->now_us = max_u64(m->now_us, m->pongs_us[m->pongs++ % WINDOW_PINGS_MAX]);
            window_record_pong(&m->window, m->now_us);
        }
    }
    return longest_us;
}

static void window_fills_the_link_with_little_delay(void **state)
{
    (void)state;
    static const uint64_t round_trips_us[] = {MS, 30 * MS, 200 * MS, MS};
    for (uint64_t bytes_per_s = 125000; bytes_per_s <= 125000000; bytes_per_s *= 10) {
        struct model m = {0};
        window_init(&m.window);
        for (size_t i = 0; i < sizeof round_trips_us / sizeof round_trips_us[0]; i++) {
            saturate(&m, bytes_per_s, round_trips_us[i]); /* Adapt to the new route. */
            saturate(&m, bytes_per_s, round_trips_us[i]);
            uint64_t before = m.window.sent_bytes;
            assert_in_range(saturate(&m, bytes_per_s, round_trips_us[i]), 0, 400 * MS);
            assert_in_range(m.window.sent_bytes - before, 8 * bytes_per_s, 11 * bytes_per_s);
        }
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(window_fills_the_link_with_little_delay),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
