/* Loads Lua test files (lua/moonkeeper/test.lua) and runs individual tests.
 *
 * Each test runs as a task in its own script host (script/script.h). Its cluster operations are
 * requests that the driver maps to a target (target.h). The driver advances time only while all of
 * the test's tasks are blocked. */
#ifndef MK_SCENARIO_SCENARIO_H
#define MK_SCENARIO_SCENARIO_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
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
};

/* Reads a test file and runs its main chunk. The caller must close *out even on failure. Errors:
 * NOT_FOUND, IO, INVALID (load error; errmsg starts with the path and line). */
enum err scenario_file_load(const char *path, struct scenario_file *out, struct errmsg *errmsg);
/* Accepts a zeroed object. */
void scenario_file_close(struct scenario_file *file);

struct scenario_run {
    const struct scenario_file *file;
    uint32_t number; /* 0-based case index */
    bool real;
    uint64_t seed;
    const char *program;               /* real mode: node executable; NULL for the current binary */
    const char *tmp_dir;               /* real mode: parent of cluster directories; NULL for /tmp */
    uint32_t timeout_scale;            /* real mode: timeout multiplier; 0 for none */
    enum line_coverage_scope coverage; /* simulation only */
    /* Optional callback for each timeline line. */
    void (*live)(void *ctx, const char *line);
    void *live_ctx;
};

enum scenario_outcome { SCENARIO_PASSED, SCENARIO_FAILED, SCENARIO_SKIPPED };

struct scenario_result {
    enum scenario_outcome outcome;
    struct buffer message;  /* failure message or skip reason */
    struct buffer where;    /* "file.lua:12", or empty */
    struct buffer trace;    /* Lua's traceback; may be empty */
    struct buffer timeline; /* FAILED: recent events */
    struct buffer log;      /* FAILED: test output */
    struct buffer coverage; /* input for line_coverage_merge() */
    uint64_t simulated_us;
    uint64_t trace_hash; /* 0 in real mode */
};

/* Runs one test. The caller must close *out. */
void scenario_run(const struct scenario_run *run, struct scenario_result *out);
void scenario_result_close(struct scenario_result *r);

/* Serialize a result for transfer from the child process. Decoding errors: INVALID, TRUNCATED. */
void scenario_result_encode(const struct scenario_result *r, struct buffer *out);
enum err scenario_result_decode(struct bytes data, struct scenario_result *out);

#endif
