#include "swarm/suite.h"

#include <inttypes.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "os/loop.h"
#include "scenario/jobs.h"
#include "swarm/liveness.h"
#include "swarm/operations.h"

enum { LIMIT_MS = 600000, SHIFT_BLOCKS = 64, SHIFT_BYTES = 4000 };

/* State of a seed that is run twice. */
struct run_pair {
    enum { PAIR_PENDING, PAIR_FIRST_DONE, PAIR_REPORTED } stage;
    uint64_t trace_hash; /* hash of the first finished run */
};

struct runner {
    const struct swarm_suite_options *options;
    struct swarm_suite *suite;
    uint64_t limit_ms;
    struct run_pair *pairs; /* one per seed, if options->twice */
};

/* ---- child process --------------------------------------------------------------------------- */

/* Used only by the crash handler below. */
static struct cluster *running_cluster;

/* Prints the timeline after a crash. This is not async-signal-safe, but the process is terminating anyway, and a second fault kills it immediately. NOLINTBEGIN(bugprone-signal-handler) */
static void on_abort(int number)
{
    signal(number, SIG_DFL);
    if (running_cluster != NULL) {
        struct buffer text = {0};
        safety_fail(cluster_safety(running_cluster), 0, "the process must not crash",
                    "signal %d (%s)", number, strsignal(number));
        cluster_report(running_cluster, &text);
        fprintf(stderr, "%s", buffer_text(&text));
    }
    raise(number);
}
/* NOLINTEND(bugprone-signal-handler) */

static void write_line(void *ctx, const char *line)
{
    fputs(line, ctx);
}

static uint64_t job_seed(const struct runner *r, uint64_t job, bool *is_repeat)
{
    uint64_t runs = r->options->twice ? 2 : 1;
    *is_repeat = job % runs == 1;
    return r->options->first_seed + job / runs;
}

/* Perturbs the heap layout to detect dependence on memory addresses. */
static void shift_heap(void *blocks[SHIFT_BLOCKS])
{
    for (size_t i = 0; i < SHIFT_BLOCKS; i++) {
        blocks[i] = alloc_bytes(SHIFT_BYTES / (SHIFT_BLOCKS - i));
    }
}

static FILE *open_trace(const struct runner *r, uint64_t seed)
{
    FILE *trace = r->options->trace != NULL ? fopen(r->options->trace, "a") : NULL;
    if (trace != NULL) {
        fprintf(trace, "# swarm, seed %" PRIu64 "\n", seed);
    }
    return trace;
}

/* Runs one seed and writes the result struct, followed by the report. */
static int run_job(void *ctx, uint64_t job, int pipe_end)
{
    const struct runner *r = ctx;
    bool is_repeat;
    uint64_t seed = job_seed(r, job, &is_repeat);
    void *blocks[SHIFT_BLOCKS] = {0};
    if (is_repeat) {
        shift_heap(blocks);
    }
    signal(SIGABRT, on_abort);
    signal(SIGSEGV, on_abort);
    FILE *trace = is_repeat ? NULL : open_trace(r, seed);
    struct buffer report = {0};
    struct swarm_result result;
    const struct swarm_options options = {
        .seed = seed,
        .live = trace != NULL ? write_line : NULL,
        .live_ctx = trace,
        .running_cluster = &running_cluster,
    };
    if (r->options->liveness) {
        swarm_run_liveness(&options, NULL, &result, &report);
    } else if (r->options->operations) {
        swarm_run_operations(&options, &result, &report);
    } else {
        swarm_run(&options, &result, &report);
    }
    bool written = jobs_write(pipe_end, bytes_of((const uint8_t *)&result, sizeof result)) &&
                   jobs_write(pipe_end, buffer_bytes(&report));
    if (trace != NULL) {
        fclose(trace);
    }
    for (size_t i = 0; i < SHIFT_BLOCKS; i++) {
        free(blocks[i]);
    }
    buffer_close(&report);
    return written ? 0 : 1;
}

/* ---- results --------------------------------------------------------------------------------- */

/* Describes a child that exited without reporting. */
static void describe_abnormal_exit(const struct runner *r, const struct jobs_result *end,
                                   struct buffer *out)
{
    buffer_add_bytes(out, end->errors);
    if (end->timed_out) {
        buffer_add_format(out, "killed after %" PRIu64 " s of real time\n", r->limit_ms / 1000);
    } else if (end->signal != 0) {
        buffer_add_format(out, "terminated by signal %d (%s)\n", end->signal,
                          strsignal(end->signal));
    } else {
        buffer_add_format(out, "exited with code %d\n", end->exit_code);
    }
}

static void add_result(struct swarm_suite *s, const struct swarm_result *result)
{
    s->inconclusive += result->ok && !result->history_verified;
    s->trace_hash += result->trace_hash;
    s->simulated_us += result->simulated_us;
    if (result->recovery_us > s->recovery_max_us) {
        s->recovery_max_us = result->recovery_us;
    }
    for (size_t i = 0; i < SWARM_KNOBS; i++) {
        s->knobs[i].times += result->knobs[i];
        s->knobs[i].seeds += result->knobs[i] > 0;
    }
}

/* Checks that two successful runs of a seed have the same trace hash. */
static void compare_hashes(uint64_t seed, uint64_t first, uint64_t second, struct buffer *report)
{
    if (first != second) {
        buffer_add_format(report,
                          "violated: determinism\n"
                          "seed %" PRIu64 ": the trace hash is %016" PRIx64
                          " in one process and %016" PRIx64 " in another\n",
                          seed, first, second);
    }
}

/* Returns true if this run decides the seed's outcome. Returns false if the other run is pending or
 * was already reported. */
static bool resolve_seed(struct runner *r, uint64_t seed, const struct swarm_result *result,
                         struct buffer *report)
{
    if (!r->options->twice) {
        return true;
    }
    struct run_pair *run_pair = &r->pairs[seed - r->options->first_seed];
    if (run_pair->stage == PAIR_REPORTED) {
        return false;
    }
    if (report->size == 0 && run_pair->stage == PAIR_PENDING) {
        *run_pair = (struct run_pair){.stage = PAIR_FIRST_DONE, .trace_hash = result->trace_hash};
        return false;
    }
    if (report->size == 0) {
        compare_hashes(seed, run_pair->trace_hash, result->trace_hash, report);
    }
    run_pair->stage = PAIR_REPORTED;
    return true;
}

static bool on_job_finished(void *ctx, const struct jobs_result *end)
{
    struct runner *r = ctx;
    struct swarm_suite *s = r->suite;
    bool is_repeat;
    uint64_t seed = job_seed(r, end->number, &is_repeat);
    struct buffer report = {0};
    struct swarm_result result = {0};
    if (end->signal == 0 && !end->timed_out && end->result.size >= sizeof result) {
        memcpy(&result, end->result.data, sizeof result);
        buffer_add(&report, end->result.data + sizeof result, end->result.size - sizeof result);
    } else {
        describe_abnormal_exit(r, end, &report);
    }
    if (resolve_seed(r, seed, &result, &report)) {
        add_result(s, &result);
        s->done++;
        s->passed += report.size == 0;
        s->failed += report.size > 0;
        r->options->done(r->options->ctx, s, seed, buffer_bytes(&report));
    }
    buffer_close(&report);
    return r->options->fails_max == 0 || s->failed < r->options->fails_max;
}

enum err swarm_suite_run(const struct swarm_suite_options *options, struct swarm_suite *out,
                         struct errmsg *errmsg)
{
    struct clock_port clock = loop_clock();
    uint64_t start_us = clock_now_us(&clock);
    *out = (struct swarm_suite){0};
    struct runner r = {.options = options, .suite = out};
    r.limit_ms = options->limit_ms > 0 ? options->limit_ms : LIMIT_MS;
    if (options->twice) {
        r.pairs = alloc_zeroed(options->seeds, sizeof *r.pairs);
    }
    uint32_t jobs = options->trace != NULL ? 1 : jobs_cpu_count();
    enum err err = jobs_run(
        &(struct jobs_options){
            .jobs = options->jobs > 0 ? options->jobs : jobs,
            .count = options->seeds * (options->twice ? 2 : 1),
            .limit_ms = r.limit_ms,
            .work = run_job,
            .on_finish = on_job_finished,
            .ctx = &r,
        },
        errmsg);
    free(r.pairs);
    out->duration_us = clock_now_us(&clock) - start_us;
    return err;
}
