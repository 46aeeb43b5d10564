/* moonkeeper test: runs Lua tests against simulated clusters or real processes. */
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/json_text.h"
#include "cli/cli.h"
#include "os/loop.h"
#include "scenario/jobs.h"
#include "scenario/report.h"
#include "scenario/report_page.h"
#include "scenario/suite.h"
#include "wire/view.h"
#include "wire/writer.h"

enum { SEEDS_MAX = 1000000000, TIMEOUT_SCALE_MAX = 100, PROGRESS_INTERVAL_US = 5000000 };

#define ERASE_LINE "\r\033[K"

enum format { FORMAT_TEXT, FORMAT_TAP, FORMAT_JUNIT };

struct test {
    struct cli *cli;
    const char *seed_text, *seeds_text, *runs_text, *jobs_text, *timeout_scale_text, *format_name;
    const char *coverage_path, *report_path;
    const char *last_filter, *last_filter_out; /* These may come from the environment. */
    bool coverage, coverage_builtin;
    bool list, shows_output;
    bool shows_progress;      /* the terminal displays a progress line */
    uint64_t progress_due_us; /* time of the next progress line in a log; 0 before a search */
    uint64_t seed;
    enum format format;
    struct suite_options options;
    struct report_style style;
};

/* ---- arguments ------------------------------------------------------------------------------- */

static void add_filter(struct suite_filter *filter, const char *text)
{
    filter->texts = alloc_resize(filter->texts, filter->count + 1, sizeof *filter->texts);
    filter->texts[filter->count++] = text;
}

/* Collects the values of the flags that can be repeated. */
static void on_flag(void *ctx, const char *name, const char *value)
{
    struct suite_options *o = ctx;
    if (strcmp(name, "filter") == 0) {
        add_filter(&o->filter, value);
    } else if (strcmp(name, "filter-out") == 0) {
        add_filter(&o->filter_out, value);
    }
}

/* Adds the filters that come from environment variables, which on_flag() does not receive. */
static void add_environment_filters(struct test *t)
{
    if (t->last_filter != NULL && t->options.filter.count == 0) {
        add_filter(&t->options.filter, t->last_filter);
    }
    if (t->last_filter_out != NULL && t->options.filter_out.count == 0) {
        add_filter(&t->options.filter_out, t->last_filter_out);
    }
}

static bool parse_positive(const char *text, uint64_t max, uint64_t *out)
{
    return cli_parse_number(text, max, out) && *out > 0;
}

static int parse_numeric_flags(struct test *t)
{
    if (t->seed_text != NULL) {
        if (!cli_parse_number(t->seed_text, INT64_MAX, &t->seed)) {
            return cli_usage_error(t->cli, "invalid --seed \"%s\": must be a non-negative integer",
                                   t->seed_text);
        }
        t->options.seed = &t->seed;
    }
    if (t->seeds_text != NULL && !parse_positive(t->seeds_text, SEEDS_MAX, &t->options.seeds)) {
        return cli_usage_error(t->cli, "invalid --seeds \"%s\": must be a positive integer",
                               t->seeds_text);
    }
    if (t->runs_text != NULL && !cli_parse_number(t->runs_text, INT64_MAX, &t->options.runs_max)) {
        return cli_usage_error(t->cli, "invalid --max-runs \"%s\": must be a non-negative integer",
                               t->runs_text);
    }
    uint64_t jobs = 0, timeout_scale = 0;
    if (t->jobs_text != NULL && !parse_positive(t->jobs_text, JOBS_MAX, &jobs)) {
        return cli_usage_error(t->cli, "invalid --jobs \"%s\": must be between 1 and %d",
                               t->jobs_text, JOBS_MAX);
    }
    t->options.jobs = (uint32_t)jobs;
    if (t->timeout_scale_text != NULL &&
        !parse_positive(t->timeout_scale_text, TIMEOUT_SCALE_MAX, &timeout_scale)) {
        return cli_usage_error(t->cli, "invalid --timeout-scale \"%s\": must be between 1 and %d",
                               t->timeout_scale_text, TIMEOUT_SCALE_MAX);
    }
    if (timeout_scale > 0 && !t->options.real) {
        return cli_usage_error(t->cli, "--timeout-scale requires --real");
    }
    t->options.timeout_scale = (uint32_t)timeout_scale;
    return EXIT_OK;
}

static int parse_format_flag(struct test *t)
{
    if (t->format_name == NULL && t->cli->output == OUTPUT_JSON) {
        return cli_usage_error(t->cli,
                               "test has no JSON output; use --format tap or --format junit");
    }
    if (t->format_name == NULL) {
        t->format = FORMAT_TEXT;
    } else if (strcmp(t->format_name, "tap") == 0) {
        t->format = FORMAT_TAP;
    } else if (strcmp(t->format_name, "junit") == 0) {
        t->format = FORMAT_JUNIT;
    } else {
        return cli_usage_error(t->cli, "invalid --format \"%s\": must be tap or junit",
                               t->format_name);
    }
    return EXIT_OK;
}

static int parse_coverage_flags(struct test *t)
{
    if (!t->coverage && !t->coverage_builtin && t->coverage_path == NULL) {
        return EXIT_OK;
    }
    if (t->coverage_path == NULL) {
        t->coverage_path = "lcov.info";
    }
    if (t->options.real) {
        return cli_usage_error(t->cli, "--coverage works only in simulation; remove --real");
    }
    t->options.coverage = t->coverage_builtin ? LINE_COVERAGE_BUILTIN : LINE_COVERAGE_SCRIPTS;
    return EXIT_OK;
}

/* Validates the flags, and derives t->options and t->style from them. Returns the exit code. */
static int apply_flags(struct test *t)
{
    struct cli *cli = t->cli;
    add_environment_filters(t);
    if (parse_numeric_flags(t) != EXIT_OK || parse_format_flag(t) != EXIT_OK ||
        parse_coverage_flags(t) != EXIT_OK) {
        return EXIT_USAGE;
    }
    if (t->options.schedule != NULL && t->options.real) {
        return cli_usage_error(cli, "--schedule works only in simulation; remove --real");
    }
    if (t->shows_output && t->format != FORMAT_TEXT) {
        return cli_usage_error(cli, "--show-output cannot be combined with --format");
    }
    t->options.records = t->report_path != NULL;
    t->options.tmp_dir = getenv("TMPDIR");
    t->style = (struct report_style){.color = cli->color,
                                     .real = t->options.real,
                                     .timeout_scale = t->options.timeout_scale,
                                     .hashes = t->options.trace != NULL,
                                     .shows_output = t->shows_output,
                                     .program = cli->program};
    return EXIT_OK;
}

/* ---- running --------------------------------------------------------------------------------- */

static void flush_text(struct buffer *text)
{
    if (text->size > 0) { /* An empty buffer has no data pointer. */
        fwrite(text->data, 1, text->size, stdout);
    }
    fflush(stdout);
    buffer_clear(text);
}

/* Returns true if a log should get another progress line. */
static bool is_progress_due(struct test *t)
{
    struct clock_port clock = loop_clock();
    uint64_t now_us = clock_now_us(&clock);
    if (t->progress_due_us != 0 && now_us < t->progress_due_us) {
        return false;
    }
    /* The first call only starts the interval, so that a short search prints nothing. */
    const bool is_first = t->progress_due_us == 0;
    t->progress_due_us = now_us + PROGRESS_INTERVAL_US;
    return !is_first;
}

/* Overwrites the previous progress line on a terminal. A log gets an occasional line instead. */
static void on_progress(void *ctx, const struct suite_case *c, const char *text)
{
    struct test *t = ctx;
    struct buffer name = {0};
    text_add_printable(&name, bytes_of_string(suite_case_definition(c)->name), TEXT_ONE_LINE);
    if (isatty(STDERR_FILENO)) {
        /* A line that wrapped could not be overwritten, so the name is abbreviated. */
        fprintf(stderr, ERASE_LINE "  exploring %.24s: %s", buffer_text(&name), text);
        t->shows_progress = true;
    } else if (is_progress_due(t)) {
        fprintf(stderr, "  exploring %s: %s\n", buffer_text(&name), text);
    }
    buffer_close(&name);
}

static void on_case_done(void *ctx, const struct suite *s, const struct suite_case *c)
{
    struct test *t = ctx;
    struct buffer text = {0};
    t->progress_due_us = 0;
    if (t->shows_progress) {
        fputs(ERASE_LINE, stderr);
        t->shows_progress = false;
    }
    if (t->format == FORMAT_TEXT) {
        report_case(s, c, &t->style, &text);
    } else if (t->format == FORMAT_TAP) {
        report_tap_case(s, c, &t->style, &text);
    }
    flush_text(&text);
    buffer_close(&text);
}

/* Returns the exit code. */
static int list_cases(struct cli *cli, const struct suite *s)
{
    int exit_code = EXIT_OK;
    for (uint32_t i = 0; i < s->cases_count; i++) {
        const struct scenario_file *file = s->cases[i].file;
        if (file->load_error != NULL) {
            const char *where =
                file->load_error_where[0] != 0 ? file->load_error_where : file->path;
            struct errmsg errmsg;
            err_format(&errmsg, ERR_INVALID, "%s: %s", where, file->load_error);
            cli_fail(cli, ERR_INVALID, errmsg.text, NULL);
            exit_code = EXIT_ERROR;
            continue;
        }
        const struct scenario_case *c = suite_case_definition(&s->cases[i]);
        struct buffer line = {0};
        text_add_printable(&line, bytes_of_string(file->path), TEXT_ONE_LINE);
        buffer_add_format(&line, ":%u: ", c->line);
        text_add_printable(&line, bytes_of_string(c->name), TEXT_ONE_LINE);
        printf("%s (%s%s%s)\n", buffer_text(&line), c->sim ? "sim" : "",
               c->sim && c->real ? ", " : "", c->real ? "real" : "");
        buffer_close(&line);
    }
    return exit_code;
}

static bool any_failed(const struct suite *s)
{
    for (uint32_t i = 0; i < s->cases_count; i++) {
        if (s->cases[i].failed > 0) {
            return true;
        }
    }
    return false;
}

static bool any_explored(const struct suite *s)
{
    for (uint32_t i = 0; i < s->cases_count; i++) {
        if (s->cases[i].exploration.size > 0) {
            return true;
        }
    }
    return false;
}

/* Returns true if every test was skipped because of the presence or absence of --real. The reasons
 * are worded by scenario/suite.c and moonkeeper/test/cases.lua. */
static bool all_need_other_mode(const struct suite *s)
{
    for (uint32_t i = 0; i < s->cases_count; i++) {
        const struct bytes reason = buffer_bytes(&s->cases[i].skip_reason);
        if (!bytes_is(reason, "needs mode \"sim\"") && !bytes_is(reason, "needs mode \"real\"")) {
            return false;
        }
    }
    return true;
}

/* Truncates an output file, so that a bad path is reported before the tests run. Accepts NULL. */
static int truncate_output(const struct test *t, const char *path)
{
    if (path == NULL) {
        return EXIT_OK;
    }
    /* In `--report *_test.lua`, the first test would become the output file. */
    const char *extension = strrchr(path, '.');
    if (extension != NULL && strcmp(extension, ".lua") == 0) {
        return cli_usage_error(
            t->cli, "cannot use %s as an output file; specify a file that is not Lua source", path);
    }
    FILE *file = fopen(path, "w");
    if (file == NULL) {
        struct errmsg errmsg;
        enum err err = err_format(&errmsg, err_from_errno(errno), "%s: %s", path, strerror(errno));
        return cli_fail(t->cli, err, errmsg.text, NULL);
    }
    fclose(file);
    return EXIT_OK;
}

static int write_coverage(const struct test *t, const struct suite *s)
{
    struct buffer summary = {0};
    struct errmsg errmsg = {""};
    enum err err = line_coverage_write(&s->coverage, t->coverage_path, &summary, &errmsg);
    if (err == ERR_OK) {
        /* Keep machine-readable output intact. */
        fprintf(t->format == FORMAT_TEXT ? stdout : stderr, "\n%s", buffer_text(&summary));
    }
    buffer_close(&summary);
    return err == ERR_OK ? EXIT_OK : cli_fail(t->cli, err, errmsg.text, NULL);
}

static int write_report(const struct test *t, const struct suite *s)
{
    struct errmsg errmsg = {""};
    enum err err = report_page_write(s, &t->style, t->report_path, &errmsg);
    return err == ERR_OK ? EXIT_OK : cli_fail(t->cli, err, errmsg.text, NULL);
}

/* Returns the exit code of a finished suite. A run that has not tested what the user asked for is
 * reported as a usage error, so that it cannot be mistaken for a success. */
static int judge_results(const struct test *t, const struct suite *s)
{
    if (any_failed(s)) {
        return EXIT_ERROR;
    }
    if (t->options.schedule != NULL && !any_explored(s) && !jobs_are_interrupted()) {
        return cli_usage_error(t->cli,
                               "--schedule had no effect: no selected test calls c:explore");
    }
    if (all_need_other_mode(s)) {
        return cli_usage_error(t->cli, "all tests were skipped: they require %s --real",
                               t->options.real ? "a run without" : "a run with");
    }
    return EXIT_OK;
}

static int run_suite(struct test *t, struct suite *s)
{
    struct buffer text = {0};
    struct errmsg errmsg = {""};
    if (truncate_output(t, t->options.trace) != EXIT_OK ||
        truncate_output(t, t->coverage_path) != EXIT_OK ||
        truncate_output(t, t->report_path) != EXIT_OK) {
        return EXIT_USAGE;
    }
    if (t->format == FORMAT_TAP) {
        report_tap_plan(s, &text);
        flush_text(&text);
    }
    const struct suite_observer observer = {
        .done = on_case_done, .progress = on_progress, .ctx = t};
    enum err err = suite_run(s, &t->options, &observer, &errmsg);
    if (err != ERR_OK) {
        return cli_fail(t->cli, err, errmsg.text, NULL);
    }
    if (t->format == FORMAT_TEXT) {
        report_summary(s, &t->style, &text);
    } else if (t->format == FORMAT_JUNIT) {
        report_junit(s, &t->style, &text);
    }
    flush_text(&text);
    buffer_close(&text);
    if ((t->report_path != NULL && write_report(t, s) != EXIT_OK) ||
        (t->coverage_path != NULL && write_coverage(t, s) != EXIT_OK)) {
        return EXIT_USAGE;
    }
    return judge_results(t, s);
}

/* Adds a file, or the test files below a directory, to the suite. Reports any error, and then
 * returns false. */
static bool load_path(struct cli *cli, struct suite *s, const char *path)
{
    struct buffer argument = {0}, result = {0};
    write_text(&argument, path);
    const struct cli_lua_call call = {.module = "moonkeeper.cli.scenarios",
                                      .function = "list",
                                      .argument = buffer_bytes(&argument),
                                      .result = &result};
    const bool is_loaded = cli_call_lua(cli, call) == EXIT_OK;
    const struct bytes files = buffer_bytes(&result);
    for (uint32_t i = 0; is_loaded && i < view_count(files); i++) {
        char file[PATH_MAX];
        suite_add(s, view_as_text(view_at(files, i), file, sizeof file));
    }
    buffer_close(&argument);
    buffer_close(&result);
    return is_loaded;
}

static int report_no_tests(const struct test *t, const char *path)
{
    if (t->options.filter.count > 1 || t->last_filter_out != NULL) {
        return cli_usage_error(t->cli, "no test passes the filters; see --list");
    }
    if (t->last_filter != NULL) {
        return cli_usage_error(t->cli, "no test has \"%s\" in its name", t->last_filter);
    }
    return cli_usage_error(t->cli, "no tests found in %s", path);
}

static int load_and_run(struct test *t, struct suite *s, int count, char **paths)
{
    for (int i = 0; i < count; i++) {
        if (!load_path(t->cli, s, paths[i])) {
            return EXIT_USAGE;
        }
    }
    suite_select(s, &t->options);
    if (s->cases_count == 0) {
        return report_no_tests(t, paths[0]);
    }
    if (t->list) {
        return list_cases(t->cli, s);
    }
    jobs_catch_interrupts();
    int exit_code = run_suite(t, s);
    jobs_release_interrupts();
    return exit_code;
}

static int run_command(struct test *t, int count, char **argv)
{
    if (apply_flags(t) != EXIT_OK) {
        return EXIT_USAGE;
    }
    struct suite suite = {0};
    int exit_code = load_and_run(t, &suite, count, argv);
    suite_close(&suite);
    return exit_code;
}

int cmd_test(struct cli *cli, int argc, char **argv)
{
    struct test t = {.cli = cli};
    const struct flag flags[] = {
        {"seed", 's', "N", "run with this seed only", &t.seed_text, NULL},
        {"seeds", 0, "N", "multiply each test's seed count by N", &t.seeds_text, NULL},
        {"max-runs", 0, "N", NULL, &t.runs_text, NULL}, /* See tests/README.md. */
        {"omit-first-seed", 0, NULL, NULL, NULL, &t.options.omits_first_seed}, /* Likewise. */
        {"schedule", 0, "FAULTS", "make c:explore inject these faults instead of searching",
         &t.options.schedule, NULL},
        {"real", 'r', NULL, "use real processes instead of simulation", NULL, &t.options.real},
        {"filter", 'f', "TEXT", "run only tests whose name contains TEXT; can be repeated",
         &t.last_filter, NULL},
        {"filter-out", 0, "TEXT", "omit tests whose name contains TEXT; can be repeated",
         &t.last_filter_out, NULL},
        {"show-output", 0, NULL, "show what a passing test prints with its first seed", NULL,
         &t.shows_output},
        {"trace", 0, "FILE", "write every step to a file, and print trace hashes", &t.options.trace,
         NULL},
        {"report", 0, "FILE", "write an HTML page with a timeline of each node", &t.report_path,
         NULL},
        {"coverage", 0, NULL, "list the lines of scripts that never ran, and write lcov.info", NULL,
         &t.coverage},
        {"coverage-file", 0, "FILE", "like --coverage, but write this file", &t.coverage_path,
         NULL},
        {"coverage-builtin", 0, NULL, "like --coverage, but include moonkeeper's own Lua modules",
         NULL, &t.coverage_builtin},
        {"jobs", 'j', "N", "number of parallel processes (default: one per CPU)", &t.jobs_text,
         NULL},
        {"timeout-scale", 0, "N", "with --real, multiply timeouts by N for slow hosts",
         &t.timeout_scale_text, NULL},
        {"format", 0, "FORMAT", "machine-readable output: tap or junit", &t.format_name, NULL},
        {"list", 'l', NULL, "list tests without running them", NULL, &t.list},
    };
    const struct usage usage = {
        .synopsis = "test FILE|DIR... [--seed N] [--seeds N] [--real]",
        .description =
            "Run cluster and script tests written in Lua (see lua/guide/testing.md). Simulated "
            "runs are\n"
            "deterministic. A failure prints the seed, the last events and a command to reproduce "
            "it.\n\n"
            "DIR is searched recursively, except for hidden directories and lua_modules. A file\n"
            "in it runs if it is named *_test.lua, or if it requires moonkeeper.test, directly or\n"
            "through a helper. Helpers do not run by themselves.\n\n"
            "Exit code: 0 all passed, 1 a test failed or a file cannot be loaded, 2 usage error or "
            "no\n"
            "test for this mode.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
        .repeatable = (const char *const[]){"filter", "filter-out", NULL},
        .on_flag = on_flag,
        .on_flag_ctx = &t.options,
        .arguments_min = 1,
        .arguments_max = 1000,
    };
    int exit_code;
    int count = cli_parse(cli, argc, argv, &usage, &exit_code);
    if (count >= 0) {
        exit_code = run_command(&t, count, argv);
    }
    free(t.options.filter.texts);
    free(t.options.filter_out.texts);
    return exit_code;
}
