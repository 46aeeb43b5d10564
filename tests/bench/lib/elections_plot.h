/* Plots the cumulative distribution of failover times as an SVG with a logarithmic time axis, like
 * Figure 16 of the Raft paper. */
#ifndef MK_BENCH_ELECTIONS_PLOT_H
#define MK_BENCH_ELECTIONS_PLOT_H

#include <stdbool.h>
#include <stdint.h>

/* Results for one election timeout range. */
struct election_curve {
    char label[32];
    uint64_t *times_us; /* ascending */
    uint32_t count;
    double median_ms, mean_ms;
    double published_median_ms; /* 0 if not published */
};

struct election_panel {
    const char *title;
    const struct election_curve *curves;
    int count;
};

/* Writes the plot to `path`. On failure, prints an error to stderr and returns false. */
bool elections_plot(const char *path, const struct election_panel *panels, int panels_count);

#endif
