/* Exponential backoff for node restarts. */
#ifndef MK_GUARDIAN_BACKOFF_H
#define MK_GUARDIAN_BACKOFF_H

#include <stdint.h>

enum {
    BACKOFF_MIN_US = 1000,
    BACKOFF_MAX_US = 5000000,
    BACKOFF_RESET_US = 10000000, /* Uptime after which the backoff resets. */
};

/* Updates *delay_us, which is initially 0, and returns the next restart delay. */
uint64_t backoff_next(uint64_t *delay_us, uint64_t uptime_us);

#endif
