#include "guardian/backoff.h"

#include "base/doubling.h"

uint64_t backoff_next(uint64_t *delay_us, uint64_t uptime_us)
{
    const uint64_t previous_us = uptime_us >= BACKOFF_RESET_US ? 0 : *delay_us;
    *delay_us = doubling_next_us(previous_us, BACKOFF_MIN_US, BACKOFF_MAX_US);
    return *delay_us;
}
