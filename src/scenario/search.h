/* The search for fault schedules that make a test fail (c:explore). The strategy is written in Lua,
 * in lua/moonkeeper/test/explore/. This module executes the runs that it requests.
 *
 * A fault names the nth occurrence of a call at a source line, counted from the start of the
 * interval. It therefore keeps its meaning when the minimizer removes other faults. */
#ifndef MK_SCENARIO_SEARCH_H
#define MK_SCENARIO_SEARCH_H

#include "scenario/scenario.h"

struct search_options {
    struct scenario_run run; /* the test and its first seed */
    uint64_t seeds;          /* number of consecutive seeds, all of which pass without faults */
    uint64_t scale;          /* multiplier for the number of runs; at least 1 */
    uint64_t runs_max;       /* limit on the number of runs; 0 for none */
    struct bytes report;     /* scenario_result.exploration of one of those seeds */
    uint32_t jobs;           /* maximum concurrent processes */
    uint64_t limit_ms;       /* real-time limit per run */
    /* Called for every run, in no particular order. The result is borrowed. */
    void (*on_run)(void *ctx, const struct scenario_result *result, uint64_t duration_us);
    /* Called after the search for each distinct failure, with the result of its shortest
     * schedule. After an interrupt (see jobs.h), the result has no log, actions or recording.
     * An inconclusive search is a failure with only a message. */
    void (*on_failure)(void *ctx, struct scenario_result *result_take);
    /* Called with a short description of the current step. */
    void (*on_progress)(void *ctx, const char *text);
    void *ctx;
};

/* Runs a search, and appends a few lines that describe its extent to summary. The outcome does not
 * depend on options->jobs. Errors: IO (cannot start a process). */
enum err search_run(const struct search_options *options, struct buffer *summary,
                    struct errmsg *errmsg);

#endif
