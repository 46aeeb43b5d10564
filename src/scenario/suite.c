#include "scenario/suite.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "os/loop.h"
#include "scenario/jobs.h"
#include "scenario/search.h"

enum { DEFAULT_LIMIT_MS = 600000 }; /* real time per run */

const struct scenario_case *suite_case_definition(const struct suite_case *c)
{
    return &c->file->cases[c->number];
}

void suite_close(struct suite *s)
{
    for (uint32_t i = 0; i < s->files_count; i++) {
        scenario_file_close(&s->files[i]);
    }
    for (uint32_t i = 0; i < s->cases_count; i++) {
        struct suite_case *c = &s->cases[i];
        for (uint32_t failure = 0; failure < c->failures_count; failure++) {
            scenario_result_close(&c->failures[failure]);
        }
        free(c->failures);
        scenario_result_close(&c->first_result);
        buffer_close(&c->skip_reason);
        buffer_close(&c->exploration);
        buffer_close(&c->notes);
        matches_close(&c->matches);
    }
    free(s->files);
    free(s->cases);
    coverage_close(&s->coverage);
    *s = (struct suite){0};
}

/* ---- files ----------------------------------------------------------------------------------- */

void suite_add(struct suite *s, const char *path)
{
    s->files = alloc_resize(s->files, s->files_count + 1, sizeof *s->files);
    scenario_file_load(path, &s->files[s->files_count++]);
}

/* ---- test selection -------------------------------------------------------------------------- */

/* --seed alone runs that seed. --seeds alone multiplies the test's seed count, which is 1 in real
 * mode. Together they specify the first seed and the number of runs. */
static void choose_seeds(struct suite_case *c, const struct suite_options *o)
{
    uint64_t wanted = o->real ? 1 : suite_case_definition(c)->seeds;
    c->first_seed = o->seed != NULL ? *o->seed : 1;
    c->runs = o->seed != NULL ? 1 : wanted;
    if (o->seeds > 0) {
        c->runs *= o->seeds;
    }
    if (o->omits_first_seed) {
        c->first_seed++;
        c->runs--;
    }
}

static bool filter_matches(const struct suite_filter *filter, const char *name)
{
    for (uint32_t i = 0; i < filter->count; i++) {
        if (strstr(name, filter->texts[i]) != NULL) {
            return true;
        }
    }
    return false;
}

static bool passes_filters(const struct suite_options *o, const char *name)
{
    const bool is_included = o->filter.count == 0 || filter_matches(&o->filter, name);
    return is_included && !filter_matches(&o->filter_out, name);
}

/* Adds a test to the suite, unless the options exclude it. A test that needs the other mode is
 * added without runs, so that it is reported as skipped. */
static void select_case(struct suite *s, const struct suite_options *o,
                        const struct scenario_file *file, uint32_t number)
{
    const struct scenario_case *c = &file->cases[number];
    /* A file that cannot be loaded may contain the tests that the filters select. */
    if (file->load_error == NULL && !passes_filters(o, c->name)) {
        return;
    }
    struct suite_case chosen = {.file = file, .number = number};
    const bool supports_mode = o->real ? c->real : c->sim;
    if (supports_mode) {
        choose_seeds(&chosen, o);
        if (chosen.runs == 0) {
            return; /* Its only seed was omitted. */
        }
    } else {
        buffer_add_format(&chosen.skip_reason, "needs mode \"%s\"", o->real ? "sim" : "real");
        chosen.skipped = 1;
    }
    s->cases = alloc_resize(s->cases, s->cases_count + 1, sizeof *s->cases);
    s->cases[s->cases_count++] = chosen;
}

void suite_select(struct suite *s, const struct suite_options *options)
{
    for (uint32_t i = 0; i < s->files_count; i++) {
        for (uint32_t number = 0; number < s->files[i].count; number++) {
            select_case(s, options, &s->files[i], number);
        }
    }
}

/* ---- running --------------------------------------------------------------------------------- */

struct runner {
    struct suite *suite;
    const struct suite_options *options;
    const struct suite_observer *observer;
    uint32_t reported; /* number of cases reported */
};

/* Maps a job number to its case and run index. */
static struct suite_case *find_job_case(struct suite *s, uint64_t job, uint64_t *run_index)
{
    uint32_t i = 0;
    while (job >= s->cases[i].runs) {
        job -= s->cases[i++].runs;
    }
    *run_index = job;
    return &s->cases[i];
}

static void write_line(void *ctx, const char *line)
{
    fputs(line, ctx);
}

static struct scenario_run make_run(const struct runner *r, const struct suite_case *c,
                                    uint64_t run_index)
{
    return (struct scenario_run){
        .file = c->file,
        .number = c->number,
        .real = r->options->real,
        .seed = c->first_seed + run_index,
        .schedule = r->options->schedule,
        .program = r->options->program,
        .tmp_dir = r->options->tmp_dir,
        .timeout_scale = r->options->timeout_scale,
        .coverage = r->options->coverage,
        .records = r->options->records,
    };
}

/* Runs in the child process. */
static int run_job(void *ctx, uint64_t job, int pipe_end)
{
    const struct runner *r = ctx;
    uint64_t run_index;
    const struct suite_case *c = find_job_case(r->suite, job, &run_index);
    struct scenario_run run = make_run(r, c, run_index);
    FILE *trace = r->options->trace != NULL ? fopen(r->options->trace, "a") : NULL;
    if (trace != NULL) {
        fprintf(trace, "# %s: %s, seed %" PRIu64 "\n", c->file->path,
                suite_case_definition(c)->name, run.seed);
        run.live = write_line;
        run.live_ctx = trace;
    }
    int exit_code = scenario_run_as_job(&run, pipe_end);
    if (trace != NULL) {
        fclose(trace);
    }
    return exit_code;
}

static void append_failure(struct suite_case *c, struct scenario_result *result_take)
{
    c->failures = alloc_resize(c->failures, c->failures_count + 1, sizeof *c->failures);
    c->failures[c->failures_count++] = *result_take;
    *result_take = (struct scenario_result){0};
}

/* Counts a failed run. Only one result is kept, so this takes the result if it has the lowest
 * failing seed so far. The caller closes *result in either case. */
static void add_failed_seed(struct suite_case *c, struct scenario_result *result)
{
    if (c->failed < SUITE_FAILED_SEEDS) {
        c->failed_seeds[c->failed] = result->seed;
    }
    c->failed++;
    if (c->failures_count > 0 && result->seed < c->failures[0].seed) {
        scenario_result_close(&c->failures[--c->failures_count]);
    }
    if (c->failures_count == 0) {
        append_failure(c, result);
    }
}

static void copy_buffer(struct buffer *out, const struct buffer *contents)
{
    buffer_clear(out);
    buffer_add_bytes(out, buffer_bytes(contents));
}

static uint64_t time_limit_ms(const struct suite_options *o)
{
    uint64_t limit_ms = o->limit_ms > 0 ? o->limit_ms : DEFAULT_LIMIT_MS;
    return o->timeout_scale > 0 ? o->timeout_scale * limit_ms : limit_ms;
}

static uint32_t count_jobs(const struct suite_options *o)
{
    if (o->jobs > 0) {
        return o->jobs;
    }
    /* Parallel runs would disturb the timing of real processes, or mix their lines in the trace. */
    return o->real || o->trace != NULL ? 1 : jobs_cpu_count();
}

static void add_totals(struct suite *s, struct suite_case *c, const struct scenario_result *result,
                       uint64_t duration_us)
{
    c->duration_us += duration_us;
    c->simulated_us += result->simulated_us;
    c->trace_hash += result->trace_hash;
    line_coverage_merge(&s->coverage, buffer_bytes(&result->coverage));
    matches_add_run(&c->matches, buffer_bytes(&result->checks));
}

/* Fails every run of the test, because the check has matched nothing in any of them. */
static void fail_unmatched(struct suite_case *c, const struct check_match *check)
{
    for (uint64_t run_index = 0; run_index < c->runs; run_index++) {
        struct scenario_result result = {.outcome = SCENARIO_FAILED,
                                         .seed = c->first_seed + run_index};
        copy_buffer(&result.where, &check->where);
        copy_buffer(&result.message, &check->message);
        add_failed_seed(c, &result);
        scenario_result_close(&result);
    }
}

/* Reports a test whose runs have all ended. */
static void finish_case(const struct runner *r, struct suite_case *c)
{
    const struct check_match *unmatched = matches_find_unmatched(&c->matches);
    /* A check that never matched fails an otherwise passing test. A run with --schedule is exempt,
     * because its faults may prevent everything that the check would match. */
    if (unmatched != NULL && c->failed == 0 && c->skipped == 0 && r->options->schedule == NULL) {
        fail_unmatched(c, unmatched);
    }
    r->observer->done(r->observer->ctx, r->suite, c);
}

/* A search starts from runs without faults, so it is pointless if one of those has failed. */
static bool needs_search(const struct runner *r, const struct suite_case *c)
{
    return c->exploration.size > 0 && c->failed == 0 && r->options->schedule == NULL;
}

/* Counts the outcome of a run, and takes the result if the report needs it. */
static void add_outcome(struct suite_case *c, bool is_first_run, struct scenario_result *result)
{
    switch (result->outcome) {
    case SCENARIO_PASSED:
        c->passed++;
        if (is_first_run) {
            c->first_result = *result;
            *result = (struct scenario_result){0};
        }
        break;
    case SCENARIO_FAILED:
        add_failed_seed(c, result);
        break;
    case SCENARIO_SKIPPED:
        c->skipped++;
        copy_buffer(&c->skip_reason, &result->message);
        break;
    }
}

/* Keeps the report of c:explore from the lowest seed, so that the search does not depend on the
 * order in which the runs finish. */
static void keep_exploration(struct suite_case *c, const struct scenario_result *result)
{
    const bool is_lowest = c->exploration.size == 0 || result->seed < c->exploration_seed;
    if (result->exploration.size > 0 && is_lowest) {
        copy_buffer(&c->exploration, &result->exploration);
        c->exploration_seed = result->seed;
    }
}

/* Reports tests in their order, up to the first test that still has runs or needs a search. */
static void report_finished_cases(struct runner *r)
{
    for (; r->reported < r->suite->cases_count; r->reported++) {
        struct suite_case *next = &r->suite->cases[r->reported];
        if (next->done < next->runs || needs_search(r, next)) {
            return;
        }
        finish_case(r, next);
    }
}

static bool on_job_finished(void *ctx, const struct jobs_result *end)
{
    if (end->is_interrupted) {
        return false;
    }
    struct runner *r = ctx;
    uint64_t run_index;
    struct suite_case *c = find_job_case(r->suite, end->number, &run_index);
    const struct scenario_run run = make_run(r, c, run_index);
    struct scenario_result result;
    scenario_result_of_job(&run, end, time_limit_ms(r->options), &result);
    c->done++;
    add_totals(r->suite, c, &result, end->duration_us);
    keep_exploration(c, &result);
    if (run_index == 0) {
        copy_buffer(&c->notes, &result.notes);
    }
    add_outcome(c, run_index == 0, &result);
    scenario_result_close(&result);
    report_finished_cases(r);
    return true;
}

/* ---- searching ------------------------------------------------------------------------------- */

/* The test that is being searched is always the next one to be reported. */
static struct suite_case *get_searched_case(const struct runner *r)
{
    return &r->suite->cases[r->reported];
}

static void on_search_run(void *ctx, const struct scenario_result *result, uint64_t duration_us)
{
    const struct runner *r = ctx;
    get_searched_case(r)->search_runs++;
    add_totals(r->suite, get_searched_case(r), result, duration_us);
}

static void on_search_failure(void *ctx, struct scenario_result *result_take)
{
    struct suite_case *c = get_searched_case(ctx);
    c->failed++;
    append_failure(c, result_take);
}

static void on_search_progress(void *ctx, const char *text)
{
    const struct runner *r = ctx;
    r->observer->progress(r->observer->ctx, get_searched_case(r), text);
}

static enum err search(struct runner *r, struct suite_case *c, struct errmsg *errmsg)
{
    const struct search_options options = {
        .run = make_run(r, c, 0),
        .seeds = c->runs,
        .scale = r->options->seeds > 0 ? r->options->seeds : 1,
        .runs_max = r->options->runs_max,
        .report = buffer_bytes(&c->exploration),
        .jobs = count_jobs(r->options),
        .limit_ms = time_limit_ms(r->options),
        .on_run = on_search_run,
        .on_failure = on_search_failure,
        .on_progress = on_search_progress,
        .ctx = r,
    };
    buffer_clear(&c->notes);
    return search_run(&options, &c->notes, errmsg);
}

/* An unfinished test must not count as passed. */
static void mark_interrupted(struct suite_case *c)
{
    if (c->done > 0 && c->done < c->runs) {
        buffer_add_format(&c->notes, "interrupted after %" PRIu64 " of %" PRIu64 " seeds\n",
                          c->done, c->runs);
    }
    c->runs = c->done;
    if (c->failed == 0 && c->skipped == 0) {
        c->skipped = 1;
        buffer_add_format(&c->skip_reason, "interrupted");
    }
}

/* Reports the tests that remain after the ordinary runs, and first runs their searches. Each search
 * uses all jobs, so they run one at a time. */
static enum err finish_remaining_cases(struct runner *r, struct errmsg *errmsg)
{
    enum err err = ERR_OK;
    for (; err == ERR_OK && r->reported < r->suite->cases_count; r->reported++) {
        struct suite_case *c = &r->suite->cases[r->reported];
        const bool is_searched = needs_search(r, c);
        if (is_searched && !jobs_are_interrupted()) {
            err = search(r, c, errmsg);
        }
        if (jobs_are_interrupted() && (is_searched || c->done < c->runs)) {
            mark_interrupted(c);
        }
        if (err == ERR_OK) {
            finish_case(r, c);
        }
    }
    return err;
}

enum err suite_run(struct suite *s, const struct suite_options *options,
                   const struct suite_observer *observer, struct errmsg *errmsg)
{
    struct clock_port clock = loop_clock();
    uint64_t start_us = clock_now_us(&clock);
    struct runner r = {.suite = s, .options = options, .observer = observer};
    struct jobs_options o = {
        .jobs = count_jobs(options),
        .limit_ms = time_limit_ms(options),
        .work = run_job,
        .on_finish = on_job_finished,
        .ctx = &r,
    };
    for (uint32_t i = 0; i < s->cases_count; i++) {
        o.count += s->cases[i].runs;
    }
    enum err err = jobs_run(&o, errmsg);
    if (err == ERR_OK) {
        err = finish_remaining_cases(&r, errmsg);
    }
    s->duration_us = clock_now_us(&clock) - start_us;
    return err;
}
