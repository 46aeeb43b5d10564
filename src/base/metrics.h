/* Writer for the Prometheus text exposition format, version 0.0.4.
 *
 *   metrics_value(&m, "raft_term", METRICS_GAUGE, "Current term.", 7);
 *
 *   metrics_family(&m, "peer_rtt_seconds", METRICS_GAUGE, "Peer round-trip time.");
 *   metrics_sample(&m, (struct metrics_label[]){{"peer", name}}, 1, seconds);
 *
 * The samples of a family must be written consecutively. Empty families are allowed. Names must
 * match [a-zA-Z_][a-zA-Z0-9_]*; help text and label values are escaped. */
#ifndef MK_BASE_METRICS_H
#define MK_BASE_METRICS_H

#include <stdint.h>

#include "base/bytes.h"
#include "base/histogram.h"

enum metrics_kind { METRICS_COUNTER, METRICS_GAUGE, METRICS_HISTOGRAM };

/* Both strings are borrowed and must outlive the writer. */
struct metrics {
    struct buffer out;
    const char *prefix; /* Name prefix, such as "moonkeeper_". */
    const char *family; /* Name of the current family. */
};

struct metrics_label {
    const char *name;
    const char *value;
};

/* Starts a metric family. */
void metrics_family(struct metrics *m, const char *name, enum metrics_kind kind, const char *help);
/* Writes a sample of the current family. */
void metrics_sample(struct metrics *m, const struct metrics_label *labels, uint32_t labels_count,
                    double value);
/* Writes the buckets, sum and count of a histogram, in seconds. */
void metrics_histogram(struct metrics *m, const struct metrics_label *labels, uint32_t labels_count,
                       const struct histogram *h);
/* Histogram with custom buckets. */
struct metrics_buckets {
    const double *bounds;   /* Inclusive upper bounds in ascending order. */
    const uint64_t *counts; /* Non-cumulative counts, followed by the overflow count. */
    uint32_t bounds_count;
    double sum;
};
void metrics_buckets(struct metrics *m, const struct metrics_label *labels, uint32_t labels_count,
                     const struct metrics_buckets *b);
/* Writes a family with a single unlabeled sample. */
void metrics_value(struct metrics *m, const char *name, enum metrics_kind kind, const char *help,
                   double value);

#endif
