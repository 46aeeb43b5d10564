#include "cli/dev/test_swarm.h"

#include <inttypes.h>
#include <stdio.h>

#include "os/loop.h"

enum { PROGRESS_US = 2000000 };

struct progress {
    const struct cli *cli;
    const struct swarm_suite_options *options;
    struct clock_port clock;
    uint64_t reported_us; /* time of the last progress report */
};

static void print_rerun(const struct progress *progress, uint64_t seed)
{
    printf("run again: %s test --swarm%s%s --seed %" PRIu64 "%s --trace swarm-%" PRIu64 ".txt\n\n",
           progress->cli->program, progress->options->liveness ? " --liveness" : "",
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

int test_swarm(struct cli *cli, const struct swarm_suite_options *options, bool knobs)
{
    struct progress progress = {.cli = cli, .clock = loop_clock()};
    progress.reported_us = clock_now_us(&progress.clock);
    struct swarm_suite_options o = *options;
    progress.options = &o;
    o.fails_max = TEST_SWARM_FAILS_MAX;
    o.done = on_done;
    o.ctx = &progress;
    struct swarm_suite s;
    struct errmsg errmsg = {""};
    enum err err = swarm_suite_run(&o, &s, &errmsg);
    if (err != ERR_OK) {
        return cli_fail(cli, err, errmsg.text, NULL);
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
