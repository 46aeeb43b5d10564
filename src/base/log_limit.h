/* Log rate limiter. Prevents malicious or faulty peers from filling the disk. */
#ifndef MK_BASE_LOG_LIMIT_H
#define MK_BASE_LOG_LIMIT_H

#include <stdbool.h>
#include <stdint.h>

enum { LOG_LIMIT_US = 10000000 };

/* A zero-initialized limiter allows the next line. */
struct log_limit {
    uint64_t until_us;
    uint64_t suppressed;      /* Lines suppressed since the last allowed line. */
    uint64_t last_suppressed; /* Suppressed count to report in the current line. */
};

static inline bool log_limit_allows(struct log_limit *q, uint64_t now_us)
{
    if (now_us < q->until_us) {
        q->suppressed++;
        return false;
    }
    q->last_suppressed = q->suppressed;
    q->suppressed = 0;
    q->until_us = now_us + LOG_LIMIT_US;
    return true;
}

#endif
