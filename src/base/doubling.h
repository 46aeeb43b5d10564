/* The step of an exponential backoff. */
#ifndef MK_BASE_DOUBLING_H
#define MK_BASE_DOUBLING_H

#include "base/min.h"

/* Returns the delay that follows previous_us, which is 0 before the first failure. */
static inline uint64_t doubling_next_us(uint64_t previous_us, uint64_t min_us, uint64_t max_us)
{
    return previous_us > max_us / 2 ? max_us : max_u64(2 * previous_us, min_us);
}

#endif
