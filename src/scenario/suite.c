#include "scenario/suite.h"

#include <dirent.h>
#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "base/alloc.h"
#include "os/loop.h"
#include "scenario/jobs.h"

enum { LIMIT_MS = 600000 };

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
        scenario_result_close(&s->cases[i].result);
    }
    free(s->files);
    free(s->cases);
    coverage_close(&s->coverage);
    *s = (struct suite){0};
}

/* ---- files ----------------------------------------------------------------------------------- */

static enum err add_file(struct suite *s, const char *path, struct errmsg *errmsg)
{
    s->files = alloc_resize(s->files, s->files_count + 1, sizeof *s->files);
    return scenario_file_load(path, &s->files[s->files_count++], errmsg);
}

static int is_lua(const struct dirent *entry)
{
    size_t size = strlen(entry->d_name);
    return entry->d_name[0] != '.' && size > 4 && strcmp(entry->d_name + size - 4, ".lua") == 0;
}

static enum err add_dir(struct suite *s, const char *path, struct errmsg *errmsg)
{
    struct dirent **entries;
    int count = scandir(path, &entries, is_lua, alphasort);
    if (count < 0) {
        return err_format(errmsg, err_from_errno(errno), "%s: %s", path, strerror(errno));
    }
    enum err err =
        count > 0 ? ERR_OK : err_format(errmsg, ERR_NOT_FOUND, "%s: no .lua files found", path);
    size_t size = strlen(path);
    for (int i = 0; i < count; i++) {
        char file[4096];
        snprintf(file, sizeof file, "%s%s%s", path, path[size - 1] == '/' ? "" : "/",
                 entries[i]->d_name);
        if (err == ERR_OK) {
            err = add_file(s, file, errmsg);
        }
        free(entries[i]);
    }
    free(entries);
    return err;
}

enum err suite_add(struct suite *s, const char *path, struct errmsg *errmsg)
{
    struct stat info;
    if (path[0] != 0 && stat(path, &info) == 0 && S_ISDIR(info.st_mode)) {
        return add_dir(s, path, errmsg);
    }
    return add_file(s, path, errmsg);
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
}

static void select_case(struct suite *s, const struct suite_options *o,
                        const struct scenario_file *file, uint32_t number)
{
    const struct scenario_case *c = &file->cases[number];
    if (o->filter != NULL && strstr(c->name, o->filter) == NULL) {
        return;
    }
    s->cases = alloc_resize(s->cases, s->cases_count + 1, sizeof *s->cases);
    struct suite_case *chosen = &s->cases[s->cases_count++];
    *chosen = (struct suite_case){.file = file, .number = number};
    if (o->real ? c->real : c->sim) {
        choose_seeds(chosen, o);
    } else {
        buffer_add_format(&chosen->result.message, "needs mode \"%s\"", o->real ? "sim" : "real");
        chosen->result.outcome = SCENARIO_SKIPPED;
        chosen->skipped = 1;
    }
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
    void (*done)(void *ctx, const struct suite *s, const struct suite_case *c);
    void *ctx;
    uint32_t reported; /* number of cases reported */
};

/* Maps a job number to its case and run index. */
static struct suite_case *find_job_case(struct suite *s, uint64_t job, uint64_t *run)
{
    uint32_t i = 0;
    while (job >= s->cases[i].runs) {
        job -= s->cases[i++].runs;
    }
    *run = job;
    return &s->cases[i];
}

static void write_line(void *ctx, const char *line)
{
    fputs(line, ctx);
}

/* Runs in the child process. */
static int run_job(void *ctx, uint64_t job, int pipe_end)
{
    const struct runner *r = ctx;
    uint64_t number;
    const struct suite_case *c = find_job_case(r->suite, job, &number);
    struct scenario_run run = {
        .file = c->file,
        .number = c->number,
        .real = r->options->real,
        .seed = c->first_seed + number,
        .program = r->options->program,
        .tmp_dir = r->options->tmp_dir,
        .timeout_scale = r->options->timeout_scale,
        .coverage = r->options->coverage,
    };
    FILE *trace = r->options->trace != NULL ? fopen(r->options->trace, "a") : NULL;
    if (trace != NULL) {
        fprintf(trace, "# %s: %s, seed %" PRIu64 "\n", c->file->path,
                suite_case_definition(c)->name, run.seed);
        run.live = write_line;
        run.live_ctx = trace;
    }
    struct scenario_result result;
    scenario_run(&run, &result);
    struct buffer out = {0};
    scenario_result_encode(&result, &out);
    bool written = jobs_write(pipe_end, buffer_bytes(&out));
    if (trace != NULL) {
        fclose(trace);
    }
    return written ? 0 : 1;
}

/* Builds a failure result for a child that exited without reporting. */
static void describe_abnormal_exit(const struct jobs_result *end, uint64_t limit_ms,
                                   struct scenario_result *out)
{
    *out = (struct scenario_result){.outcome = SCENARIO_FAILED};
    if (end->timed_out) {
        buffer_add_format(&out->message, "test was killed after %" PRIu64 " s of real time",
                          limit_ms / 1000);
    } else if (end->signal != 0) {
        buffer_add_format(&out->message, "test process was terminated by signal %d (%s)",
                          end->signal, strsignal(end->signal));
    } else {
        buffer_add_format(&out->message, "test process exited with code %d", end->exit_code);
    }
    buffer_add_bytes(&out->log, end->errors);
}

static void add_failure(struct suite_case *c, uint64_t seed, struct scenario_result *result)
{
    if (c->failed < SUITE_FAILED_SEEDS) {
        c->failed_seeds[c->failed] = seed;
    }
    c->failed++;
    if (c->failed == 1 || seed < c->seed) {
        scenario_result_close(&c->result);
        c->seed = seed;
        c->result = *result;
        *result = (struct scenario_result){0};
    }
}

static uint64_t time_limit_ms(const struct suite_options *o)
{
    uint64_t limit_ms = o->limit_ms > 0 ? o->limit_ms : LIMIT_MS;
    return o->timeout_scale > 0 ? o->timeout_scale * limit_ms : limit_ms;
}

static bool on_job_finished(void *ctx, const struct jobs_result *end)
{
    struct runner *r = ctx;
    uint64_t run;
    struct suite_case *c = find_job_case(r->suite, end->number, &run);
    struct scenario_result result;
    if (end->signal != 0 || end->timed_out ||
        scenario_result_decode(end->result, &result) != ERR_OK) {
        describe_abnormal_exit(end, time_limit_ms(r->options), &result);
    }
    c->done++;
    c->duration_us += end->duration_us;
    c->simulated_us += result.simulated_us;
    c->trace_hash += result.trace_hash;
    line_coverage_merge(&r->suite->coverage, buffer_bytes(&result.coverage));
    switch (result.outcome) {
    case SCENARIO_PASSED:
        c->passed++;
        break;
    case SCENARIO_FAILED:
        add_failure(c, c->first_seed + run, &result);
        break;
    case SCENARIO_SKIPPED:
        c->skipped++;
        if (c->failed == 0) {
            buffer_clear(&c->result.message);
            buffer_add_bytes(&c->result.message, buffer_bytes(&result.message));
        }
        break;
    }
    scenario_result_close(&result);
    while (r->reported < r->suite->cases_count &&
           r->suite->cases[r->reported].done == r->suite->cases[r->reported].runs) {
        r->done(r->ctx, r->suite, &r->suite->cases[r->reported++]);
    }
    return true;
}

enum err suite_run(struct suite *s, const struct suite_options *options,
                   void (*done)(void *ctx, const struct suite *s, const struct suite_case *c),
                   void *ctx, struct errmsg *errmsg)
{
    struct clock_port clock = loop_clock();
    uint64_t start_us = clock_now_us(&clock);
    struct runner r = {.suite = s, .options = options, .done = done, .ctx = ctx};
    uint32_t jobs = options->real || options->trace != NULL ? 1 : jobs_cpu_count();
    struct jobs_options o = {
        .jobs = options->jobs > 0 ? options->jobs : jobs,
        .limit_ms = time_limit_ms(options),
        .work = run_job,
        .on_finish = on_job_finished,
        .ctx = &r,
    };
    for (uint32_t i = 0; i < s->cases_count; i++) {
        o.count += s->cases[i].runs;
    }
    enum err err = jobs_run(&o, errmsg);
    while (err == ERR_OK && r.reported < s->cases_count) { /* trailing skipped cases */
        done(ctx, s, &s->cases[r.reported++]);
    }
    s->duration_us = clock_now_us(&clock) - start_us;
    return err;
}
