/* Latency histogram. The buckets are fixed, so Prometheus can aggregate histograms across nodes. */
#ifndef MK_BASE_HISTOGRAM_H
#define MK_BASE_HISTOGRAM_H

#include <stdint.h>

enum { HISTOGRAM_BOUNDS = 19 };
/* Inclusive upper bounds, from 10 µs to 10 s. An extra bucket counts larger values. */
extern const uint64_t histogram_bounds_us[HISTOGRAM_BOUNDS];

/* A zero-initialized histogram is empty. */
struct histogram {
    uint64_t counts[HISTOGRAM_BOUNDS + 1]; /* Not cumulative. */
    uint64_t sum_us;
};

void histogram_add(struct histogram *h, uint64_t duration_us);

#endif
