/* The wall-clock time on which a majority of the voters agrees, without the local node.
 *
 * A wall clock is represented by its origin: its reading minus the local monotonic time. A step of
 * the local wall clock does not change the origins of the others, so it is detected at once. */
#ifndef MK_BASE_MAJORITY_CLOCK_H
#define MK_BASE_MAJORITY_CLOCK_H

#include <stdbool.h>
#include <stdint.h>

/* Two clocks agree if they differ by at most this much. */
enum { MAJORITY_CLOCK_TOLERANCE_MS = 60000 };

struct majority_clock {
    bool is_known;
    int64_t earliest_ms, latest_ms; /* Range of the majority's origins. */
    bool has_median;                /* Another voter has reported its clock. */
    int64_t median_ms;              /* Median of the voters' origins and the local one. */
};

/* The period, in local monotonic time, in which a new leader delays scheduled work because its
 * connected voters contradict its clock and no majority agrees on a time. While the dispute lasts,
 * until_us is its latest end. Both fields are 0 if the leader has had no dispute. */
struct clock_dispute {
    uint64_t from_us, until_us;
};

/* Returns how far a clock is ahead of the majority, which is negative if it is behind. Returns 0 if
 * it agrees with any member of the majority, or if no majority is known. */
static inline int64_t majority_clock_error_ms(const struct majority_clock *m, int64_t origin_ms)
{
    if (!m->is_known) {
        return 0;
    }
    if (origin_ms > m->latest_ms + MAJORITY_CLOCK_TOLERANCE_MS) {
        return origin_ms - m->latest_ms;
    }
    if (origin_ms < m->earliest_ms - MAJORITY_CLOCK_TOLERANCE_MS) {
        return origin_ms - m->earliest_ms;
    }
    return 0;
}

#endif
