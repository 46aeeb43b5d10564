/* Loads Lua test files (lua/moonkeeper/test.lua) and runs individual tests.
 *
 * Each test runs as a task in its own script host (script/script.h). Its cluster operations are
 * requests that the driver maps to a target (target.h). The driver advances time only while all of
 * the test's tasks are blocked.
 *
 * Invariant violations and crashes are detected outside Lua, so pcall cannot suppress them. */
#ifndef MK_SCENARIO_SCENARIO_H
#define MK_SCENARIO_SCENARIO_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "scenario/branches.h"
#include "scenario/jobs.h"
#include "scenario/line_coverage.h"

struct scenario_case {
    char *name; /* includes enclosing groups, e.g. "elections > split vote" */
    uint32_t line;
    bool sim, real; /* supported modes */
    uint64_t seeds;
    uint64_t timeout_ms;
};

struct scenario_file {
    char *path;
    struct buffer text;
    struct scenario_case *cases; /* in file order */
    uint32_t count;
    /* Unless this is NULL, the file could not be loaded, and its only case fails with this text. */
    char *load_error;
    char *load_error_where; /* path and line, or "" */
};

/* Reads a test file and runs its main chunk. The caller must close *out. */
void scenario_file_load(const char *path, struct scenario_file *out);
/* Accepts a zeroed object. */
void scenario_file_close(struct scenario_file *file);

struct scenario_run {
    const struct scenario_file *file;
    uint32_t number; /* 0-based case index */
    bool real;
    uint64_t seed;
    /* The faults that c:explore injects (explore/schedule.lua). May be empty; if NULL, c:explore
     * does not even record the actions. */
    const char *schedule;
    struct branches *branches; /* replaces `schedule` in a trunk; otherwise NULL */
    bool is_search;            /* a search chose the schedule, so its faults need not occur */
    const char *program;       /* real mode: node executable; NULL for the current binary */
    const char *tmp_dir;       /* real mode: parent of cluster directories; NULL for /tmp */
    uint32_t timeout_scale;    /* real mode: timeout multiplier; 0 for none */
    enum line_coverage_scope coverage; /* simulation only */
    bool records;                      /* fill in scenario_result.recordings */
    /* Optional callback for each timeline line. */
    void (*live)(void *ctx, const char *line);
    void *live_ctx;
};

enum scenario_outcome { SCENARIO_PASSED, SCENARIO_FAILED, SCENARIO_SKIPPED };

struct scenario_result {
    enum scenario_outcome outcome;
    struct buffer message;    /* failure message or skip reason */
    struct buffer where;      /* "file.lua:12", or empty */
    struct buffer trace;      /* Lua's traceback; may be empty */
    struct buffer timeline;   /* FAILED: recent events */
    struct buffer log;        /* test output */
    struct buffer coverage;   /* input for line_coverage_merge() */
    struct buffer recordings; /* output of recording_write() for each cluster */
    struct buffer faults;     /* a line of text for each fault aimed at a script's action */
    struct buffer actions;    /* lines of text: the scripts' actions around those faults */
    struct buffer notes;      /* lines of text: the longest outages and the tolerated errors */
    struct buffer checks;     /* input for matches_add_run() */
    /* The MessagePack report of c:explore for the search, or empty if the test did not explore. */
    struct buffer exploration;
    /* These two are copied from the run by scenario_result_of_job(). */
    uint64_t seed;
    struct buffer schedule;

    uint64_t simulated_us;
    uint64_t trace_hash; /* 0 in real mode */
};

/* Runs one test. The caller must close *out. */
void scenario_run(const struct scenario_run *run, struct scenario_result *out);
void scenario_result_close(struct scenario_result *r);

/* Runs one test in the child process of a job (jobs.h), and returns the exit code. */
int scenario_run_as_job(const struct scenario_run *run, int pipe_end);
/* Reads the result of such a job. An abnormal exit is a failure, for which this returns false. The
 * caller must close *out. */
bool scenario_result_of_job(const struct scenario_run *run, const struct jobs_result *end,
                            uint64_t limit_ms, struct scenario_result *out);

#endif
