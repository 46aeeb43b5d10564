/* Test runner for `moonkeeper test`. Loads files, selects tests, and runs each test and seed in its
 * own process. */
#ifndef MK_SCENARIO_SUITE_H
#define MK_SCENARIO_SUITE_H

#include "scenario/matches.h"
#include "scenario/scenario.h"

/* Matches the tests whose names contain one of the texts. */
struct suite_filter {
    const char **texts;
    uint32_t count;
};

struct suite_options {
    bool real;
    const uint64_t *seed;   /* first seed; NULL to start at 1 */
    uint64_t seeds;         /* multiplier for each test's seed count; 0 if unset */
    bool omits_first_seed;  /* also omits the tests that have only one seed */
    uint64_t runs_max;      /* see struct search_options */
    const char *schedule;   /* faults for c:explore, instead of a search; or NULL */
    uint32_t jobs;          /* 0: one per CPU, or 1 in real mode */
    const char *trace;      /* trace file path, or NULL */
    const char *program;    /* see struct scenario_run */
    const char *tmp_dir;    /* see struct scenario_run */
    uint64_t limit_ms;      /* real-time limit per run; 0 for the default */
    uint32_t timeout_scale; /* see struct scenario_run */
    enum line_coverage_scope coverage;
    /* A test runs if `filter` matches it or is empty, unless `filter_out` matches it. */
    struct suite_filter filter, filter_out;
    bool records; /* see struct scenario_run */
};

enum { SUITE_FAILED_SEEDS = 8 };

/* A selected test and its aggregated results. */
struct suite_case {
    const struct scenario_file *file;
    uint32_t number;           /* index within the file */
    uint64_t first_seed, runs; /* one run for each seed; the runs of a search are not included */
    /* Numbers of runs that have ended, in total and by outcome. `failed` also counts the failures
     * that a search found. `skipped` is 1 for a test that needs the other mode or was
     * interrupted. */
    uint64_t done, passed, failed, skipped;
    uint64_t simulated_us, duration_us;
    uint64_t trace_hash;                       /* order-independent sum over all runs */
    uint64_t failed_seeds[SUITE_FAILED_SEEDS]; /* in completion order */
    /* The result of the lowest failing seed, or the distinct failures that a search found. */
    struct scenario_result *failures;
    uint32_t failures_count;
    struct scenario_result first_result; /* first seed's result, if it passed */
    struct buffer skip_reason;
    struct buffer exploration; /* see struct scenario_result; from the lowest seed that explored */
    uint64_t exploration_seed;
    uint64_t search_runs;   /* number of runs of the search; 0 if there was none */
    struct matches matches; /* merged from all runs */
    /* Lines of text: the summary of the search, or the notes of the first seed. */
    struct buffer notes;
};

const struct scenario_case *suite_case_definition(const struct suite_case *c);

struct suite {
    struct scenario_file *files;
    uint32_t files_count;
    struct suite_case *cases; /* in order */
    uint32_t cases_count;
    struct coverage coverage; /* sum over all runs */
    uint64_t duration_us;
};

/* Loads a test file. */
void suite_add(struct suite *s, const char *path);
/* Selects the tests to run. Call after the last suite_add(). */
void suite_select(struct suite *s, const struct suite_options *options);

struct suite_observer {
    /* Called for each test when it is complete, in order. */
    void (*done)(void *ctx, const struct suite *s, const struct suite_case *c);
    /* Called during the search of a test that uses c:explore. */
    void (*progress)(void *ctx, const struct suite_case *c, const char *text);
    void *ctx;
};
/* Runs the selected tests. After an interrupt (see jobs.h), an unfinished test is reported with the
 * failures so far, or else as skipped. Errors: IO. */
enum err suite_run(struct suite *s, const struct suite_options *options,
                   const struct suite_observer *observer, struct errmsg *errmsg);
/* Accepts a zeroed object. */
void suite_close(struct suite *s);

#endif
