/* Command line, progress and results of the swarm tests. See README.md. */
#include <errno.h>
#include <getopt.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/hash.h"
#include "cli/cli.h"
#include "os/loop.h"
#include "os/system_entropy.h"
#include "scenario/jobs.h"
#include "swarm/suite.h"

enum { DEFAULT_SEEDS = 500, SEEDS_MAX = 1000000000, FAILS_MAX = 10, PROGRESS_US = 2000000 };

static const char USAGE[] = "Usage: swarm [OPTION...]\n"
                            "  --seed N      first seed (default: 1)\n"
                            "  --seeds N     number of seeds (default: 500, or 1 with --seed)\n"
                            "  --jobs N      number of parallel processes (default: one per CPU)\n"
                            "  --liveness    check that delays do not interrupt work\n"
                            "  --operations  check cron, worker, tasks and their commands\n"
                            "  --twice       run each seed twice, and compare the traces\n"
                            "  --knobs       print the generated parameters\n"
                            "  --trace FILE  write every step to a file\n"
                            "Exit code: 0 all passed, 1 failures, 2 usage error.\n";

struct progress {
    const struct swarm_suite_options *options;
    struct clock_port clock;
    uint64_t reported_us; /* time of the last progress report */
};

static void print_rerun(const struct progress *progress, uint64_t seed)
{
    printf("run again: %s%s%s --seed %" PRIu64 "%s --trace swarm-%" PRIu64 ".txt\n\n",
           program_invocation_name, progress->options->liveness ? " --liveness" : "",
           progress->options->operations ? " --operations" : "", seed,
           progress->options->twice ? " --twice" : "", seed);
}

static void on_done(void *ctx, const struct swarm_suite *s, uint64_t seed, struct bytes report)
{
    struct progress *progress = ctx;
    if (report.size > 0) {
        printf("%.*s", (int)report.size, (const char *)report.data);
        print_rerun(progress, seed);
        fflush(stdout);
    }
    uint64_t now_us = clock_now_us(&progress->clock);
    if (now_us - progress->reported_us >= PROGRESS_US) {
        progress->reported_us = now_us;
        fprintf(stderr, "swarm: %" PRIu64 " of %" PRIu64 " seeds, %" PRIu64 " failed\n", s->done,
                progress->options->seeds, s->failed);
    }
}

static void print_knobs(const struct swarm_suite *s)
{
    printf("%8s %12s\n", "seeds", "times");
    for (unsigned i = 0; i < SWARM_KNOBS; i++) {
        printf("%8" PRIu64 " %12" PRIu64 "  %s%s\n", s->knobs[i].seeds, s->knobs[i].times,
               i < SWARM_FAULTS ? "" : "fault: ", swarm_knob_text(i));
    }
}

static uint64_t count_faults(const struct swarm_suite *s)
{
    uint64_t faults = 0;
    for (unsigned i = SWARM_FAULTS; i < SWARM_KNOBS; i++) {
        faults += s->knobs[i].times;
    }
    return faults;
}

static void print_summary(const struct swarm_suite *s, const struct swarm_suite_options *o)
{
    printf("swarm: %" PRIu64 " seeds from %" PRIu64 "%s: %" PRIu64 " passed, %" PRIu64 " failed",
           s->done, o->first_seed, o->twice ? ", each twice" : "", s->passed, s->failed);
    if (s->inconclusive > 0) {
        printf(", %" PRIu64 " histories inconclusive", s->inconclusive);
    }
    printf("; trace hash %016" PRIx64 "\n", s->trace_hash);
    printf("       %.0f s simulated, %" PRIu64 " faults, %" PRIu64 " elections, %" PRIu64
           " configurations, %" PRIu64 " snapshots installed, %" PRIu64 " operations",
           (double)s->simulated_us / 1e6, count_faults(s), s->knobs[SWARM_ELECTIONS].times,
           s->knobs[SWARM_CONFIGS].times, s->knobs[SWARM_INSTALLS].times,
           s->knobs[SWARM_SETS].times + s->knobs[SWARM_GETS].times);
    if (!o->liveness && !o->operations) {
        printf("; slowest recovery %.2f s", (double)s->recovery_max_us / 1e6);
    }
    printf("\n");
    fflush(stdout);
    fprintf(stderr, "swarm: %.1f s, %.1f ms per seed\n", (double)s->duration_us / 1e6,
            (double)s->duration_us / 1e3 / (double)(s->done > 0 ? s->done : 1));
}

static int run(struct swarm_suite_options o, bool knobs)
{
    struct progress progress = {.options = &o, .clock = loop_clock()};
    progress.reported_us = clock_now_us(&progress.clock);
    o.fails_max = FAILS_MAX;
    o.done = on_done;
    o.ctx = &progress;
    struct swarm_suite s;
    struct errmsg errmsg = {""};
    if (swarm_suite_run(&o, &s, &errmsg) != ERR_OK) {
        fprintf(stderr, "swarm: %s\n", errmsg.text);
        return EXIT_ERROR;
    }
    if (knobs) {
        print_knobs(&s);
    }
    print_summary(&s, &o);
    if (s.failed >= o.fails_max) {
        printf("       stopped after %" PRIu64 " failures\n", s.failed);
    }
    return s.failed > 0 ? EXIT_ERROR : EXIT_OK;
}

/* Returns the value of the current option. Exits if it is not a number in the range. */
static uint64_t parse_number(const char *flag, uint64_t min, uint64_t max)
{
    uint64_t number;
    if (!cli_parse_number(optarg, max, &number) || number < min) {
        fprintf(stderr, "swarm: invalid %s \"%s\": must be between %" PRIu64 " and %" PRIu64 "\n",
                flag, optarg, min, max);
        exit(EXIT_USAGE);
    }
    return number;
}

/* Returns false after it has reported a usage error. */
static bool parse_arguments(int argc, char **argv, struct swarm_suite_options *o, bool *knobs)
{
    static const struct option options[] = {
        {"seed", required_argument, NULL, 's'},
        {"seeds", required_argument, NULL, 'n'},
        {"jobs", required_argument, NULL, 'j'},
        {"trace", required_argument, NULL, 't'},
        {"liveness", no_argument, NULL, 'l'},
        {"operations", no_argument, NULL, 'o'},
        {"twice", no_argument, NULL, '2'},
        {"knobs", no_argument, NULL, 'k'},
        {0},
    };
    uint64_t default_seeds = DEFAULT_SEEDS;
    for (int option; (option = getopt_long(argc, argv, "", options, NULL)) != -1;) {
        if (option == 's') {
            o->first_seed = parse_number("--seed", 0, INT64_MAX);
            default_seeds = 1;
        } else if (option == 'n') {
            o->seeds = parse_number("--seeds", 1, SEEDS_MAX);
        } else if (option == 'j') {
            o->jobs = (uint32_t)parse_number("--jobs", 1, JOBS_MAX);
        } else if (option == 't') {
            o->trace = optarg;
        } else if (option == '?') {
            fputs(USAGE, stderr);
            return false;
        }
        o->liveness |= option == 'l';
        o->operations |= option == 'o';
        o->twice |= option == '2';
        *knobs |= option == 'k';
    }
    if (optind < argc) {
        fprintf(stderr, "swarm: unexpected argument \"%s\"\n%s", argv[optind], USAGE);
        return false;
    }
    if (o->liveness && o->operations) {
        fputs("swarm: --liveness and --operations cannot be combined\n", stderr);
        return false;
    }
    o->seeds = o->seeds > 0 ? o->seeds : default_seeds;
    return true;
}

int main(int argc, char **argv)
{
    struct swarm_suite_options options = {.first_seed = 1};
    bool knobs = false;
    if (!parse_arguments(argc, argv, &options, &knobs)) {
        return EXIT_USAGE;
    }
    if (options.trace != NULL) { /* The runs append to the file. */
        FILE *file = fopen(options.trace, "w");
        if (file == NULL) {
            fprintf(stderr, "swarm: cannot write %s: %s\n", options.trace, strerror(errno));
            return EXIT_USAGE;
        }
        fclose(file);
    }
    /* A random secret lets same_trace.sh detect a dependence on the order of a hash table. */
    uint8_t secret[HASH_SECRET_BYTES];
    entropy_fill(system_entropy(), secret, sizeof secret);
    hash_set_secret(secret);
    return run(options, knobs);
}
