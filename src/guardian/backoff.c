#include "guardian/backoff.h"

uint64_t backoff_next(uint64_t *delay_us, uint64_t uptime_us)
{
    if (uptime_us >= BACKOFF_RESET_US || *delay_us == 0) {
        *delay_us = BACKOFF_MIN_US;
    } else if (*delay_us > BACKOFF_MAX_US / 2) {
        *delay_us = BACKOFF_MAX_US;
    } else {
        *delay_us *= 2;
    }
    return *delay_us;
}
