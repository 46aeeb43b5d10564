/* Log rate limiter. Prevents malicious or faulty peers and clients from filling the disk. */
#ifndef MK_BASE_LOG_LIMIT_H
#define MK_BASE_LOG_LIMIT_H

#include <stdbool.h>
#include <stdint.h>

enum { LOG_LIMIT_US = 10000000 };

/* A zero-initialized limiter allows the next line. */
struct log_limit {
    uint64_t until_us;
    uint32_t allowed;         /* Lines allowed in the period that ends at until_us. */
    uint64_t suppressed;      /* Lines suppressed since the last allowed line. */
    uint64_t last_suppressed; /* Suppressed count to report in the current line. */
};

/* Allows up to lines_max lines in each period of LOG_LIMIT_US. */
static inline bool log_limit_allows_burst(struct log_limit *limit, uint64_t now_us,
                                          uint32_t lines_max)
{
    if (now_us >= limit->until_us) {
        limit->until_us = now_us + LOG_LIMIT_US;
        limit->allowed = 0;
    }
    if (limit->allowed >= lines_max) {
        limit->suppressed++;
        return false;
    }
    limit->allowed++;
    limit->last_suppressed = limit->suppressed;
    limit->suppressed = 0;
    return true;
}

static inline bool log_limit_allows(struct log_limit *limit, uint64_t now_us)
{
    return log_limit_allows_burst(limit, now_us, 1);
}

#endif
