/* Measures leader failover time, reproducing Figure 16 of the Raft paper (thesis §9.3).
 *
 *     bench_elections [--json] [--trials N] [--seed N] [--svg FILE] [--nodes N]
 *                     [--whole-logs N] [--message-us MIN MAX]
 *
 * The leader broadcasts a heartbeat and crashes at a uniformly random point in the heartbeat
 * interval, which is half the minimum election timeout. A trial measures the time from the crash
 * until a new leader is elected. By default there are five nodes, and the half of the survivors
 * with the higher IDs have shorter logs and cannot win.
 *
 * One-way latency includes the receiver's disk write and defaults to a uniform 1.5 to 5.5 ms, which
 * corresponds to the paper's broadcast time of 15 ms.
 *
 * Modes:
 *     paper    the published algorithm, without pre-vote, leases or exit proofs
 *     host     host failure, with pre-vote and leases
 *     process  process crash; the guardian's exit proofs arrive after one message delay
 *
 * Time is simulated, so the results are deterministic for a given seed. */
#include <inttypes.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/rng.h"
#include "lib/elections_plot.h"
#include "raft/raft.h"

enum {
    SURVIVORS_MAX = RAFT_MEMBERS_MAX - 1,
    IN_FLIGHT_MAX = 4096, /* per trial */
    GIVE_UP_US = 60 * 1000 * 1000,
};

/* Timeout ranges with the results from Figure 16. Zero means that no value was published. */
static const struct row {
    uint64_t min_ms, max_ms;
    uint64_t published_median_ms, published_mean_ms;
} rows[] = {
    {150, 150, 0, 0},     {150, 151, 1198, 1536}, {150, 155, 287, 345}, {150, 170, 0, 0},
    {150, 175, 141, 164}, {150, 200, 146, 156},   {150, 300, 171, 181}, {100, 200, 120, 126},
    {50, 100, 67, 71},    {25, 50, 43, 48},       {12, 24, 30, 35},
};
enum { ROWS = sizeof rows / sizeof *rows, COMPARED_FROM = 4 };

static const struct mode {
    const char *name;
    const char *title;
    bool extensions, exit_proofs;
} modes[] = {
    {"paper", "as published: no pre-vote, leases or exit proofs", false, false},
    {"host", "moonkeeper: leader host failure", true, false},
    {"process", "moonkeeper: leader process crash", true, true},
};
enum { MODES = sizeof modes / sizeof *modes };

/* Parameters shared by all trials. */
struct model {
    uint32_t nodes;      /* cluster size; the highest ID is the leader */
    uint32_t whole_logs; /* number of survivors with a complete log */
    uint64_t message_min_us, message_max_us;
};

/* A message or exit proof in flight. */
struct delivery {
    uint64_t at_us;
    uint64_t sequence;
    bool is_exit_proof;
    struct raft_message message; /* `to` is also set for exit proofs */
};

struct trial {
    const struct model *model;
    const struct row *row;
    const struct mode *mode;
    struct rng rng;
    uint64_t now_us;
    uint64_t sequence;
    struct raft *cores[SURVIVORS_MAX]; /* indexed by node ID - 1 */
    struct delivery deliveries[IN_FLIGHT_MAX];
    uint32_t deliveries_count;
    struct raft_effects effects;
};

static const struct raft_incarnation dead_process = {.hash = {1}};

/* ---- messages ------------------------------------------------------------------------------ */

static raft_id leader_id(const struct trial *t)
{
    return t->model->nodes;
}

static uint32_t survivor_count(const struct trial *t)
{
    return t->model->nodes - 1;
}

static struct delivery *schedule_delivery(struct trial *t, uint64_t from_us, raft_id to)
{
    ASSERT(t->deliveries_count < IN_FLIGHT_MAX);
    struct delivery *f = &t->deliveries[t->deliveries_count++];
    uint64_t latency_us = rng_range(&t->rng, t->model->message_min_us, t->model->message_max_us);
    *f = (struct delivery){.at_us = from_us + latency_us,
                           .sequence = t->sequence++,
                           .message = {.to = to, .from = leader_id(t)}};
    return f;
}

/* Returns the earliest delivery by (time, sequence), or NULL. */
static const struct delivery *next_delivery(const struct trial *t)
{
    const struct delivery *next = NULL;
    for (uint32_t i = 0; i < t->deliveries_count; i++) {
        const struct delivery *f = &t->deliveries[i];
        if (next == NULL || f->at_us < next->at_us ||
            (f->at_us == next->at_us && f->sequence < next->sequence)) {
            next = f;
        }
    }
    return next;
}

static void send_heartbeat(struct trial *t, uint64_t sent_us, raft_id to)
{
    struct raft_message *m = &schedule_delivery(t, sent_us, to)->message;
    m->type = RAFT_MESSAGE_APPEND;
    m->term = 1;
    m->append.prev = (struct raft_pos){.index = 1, .term = 1};
    m->append.commit_index = 1;
    m->append.lease_us = t->mode->extensions ? t->row->min_ms * 1000 : 0;
    m->append.round = 1;
    m->append.sent_us = sent_us;
}

/* ---- nodes --------------------------------------------------------------------------------- */

static struct raft_options make_options(const struct trial *t, raft_id self, uint64_t seed)
{
    bool extensions = t->mode->extensions;
    uint64_t min_us = t->row->min_ms * 1000;
    return (struct raft_options){
        .self = self,
        .seed = seed,
        .election_min_us = min_us,
        .election_max_us = t->row->max_ms * 1000,
        .heartbeat_us = min_us / 2,
        .lease_us = extensions ? min_us : 0,
        .drift_permille = 100,
        .window_entries = 64,
        .window_bytes = 1 << 20,
        .append_entries_max = 64,
        .append_bytes_max = 1 << 20,
        .uncommitted_bytes_max = 1 << 20,
        .transfer_timeout_us = min_us,
        .prevote = extensions,
        .check_quorum = extensions,
        .fast_failover = extensions,
    };
}

/* Creates a survivor. Nodes with an ID above whole_logs lack the leader's last entry. */
static struct raft *new_core(const struct trial *t, raft_id self, uint64_t seed)
{
    struct raft_options options = make_options(t, self, seed);
    struct raft_boot boot = {
        .term = 1, .recorded_us = options.lease_us, .members = {.count = t->model->nodes}};
    for (uint32_t i = 0; i < t->model->nodes; i++) {
        boot.members.at[i] = (struct raft_member){.id = i + 1, .voter = true};
    }
    struct raft *core = raft_new(&options, &boot);
    for (int entries = self <= t->model->whole_logs ? 2 : 1; entries > 0; entries--) {
        raft_restore(core, (struct raft_entry){.term = 1, .size_bytes = 100}, NULL);
    }
    return core;
}

/* Steps the core, sends its messages and completes its writes immediately. */
static void step(struct trial *t, struct raft *core, struct raft_event event)
{
    struct raft_effects *fx = &t->effects;
    event.now_us = t->now_us;
    raft_step(core, &event, fx);
    while (true) {
        for (uint32_t i = 0; i < fx->messages_count; i++) {
            if (fx->messages[i].to != leader_id(t)) {
                schedule_delivery(t, t->now_us, fx->messages[i].to)->message = fx->messages[i];
            }
        }
        if (fx->persist.write_seq == 0) {
            return;
        }
        struct raft_event durable = {.type = RAFT_EVENT_PERSISTED,
                                     .now_us = t->now_us,
                                     .persisted = {.write_seq = fx->persist.write_seq}};
        if (fx->persist.hi > fx->persist.lo) {
            raft_index last = fx->persist.hi - 1;
            durable.persisted.last =
                (struct raft_pos){.index = last, .term = raft_term_at(core, last)};
        }
        raft_step(core, &durable, fx);
    }
}

static void deliver(struct trial *t, struct delivery f)
{
    struct raft *core = t->cores[f.message.to - 1];
    if (f.is_exit_proof) {
        step(t, core,
             (struct raft_event){
                 .type = RAFT_EVENT_EXIT_PROOF,
                 .exit_proof = {.node_id = leader_id(t), .incarnation = dead_process}});
        return;
    }
    struct raft_event event = {.type = RAFT_EVENT_RECEIVE, .receive = {.message = &f.message}};
    if (f.message.from == leader_id(t)) {
        event.receive.sender = dead_process;
    }
    step(t, core, event);
}

/* ---- trials -------------------------------------------------------------------------------- */

static bool has_leader(const struct trial *t)
{
    for (uint32_t i = 0; i < survivor_count(t); i++) {
        if (raft_role(t->cores[i]) == RAFT_LEADER) {
            return true;
        }
    }
    return false;
}

/* Processes the next timeout or delivery. */
static void advance(struct trial *t)
{
    struct raft *core = NULL;
    uint64_t at_us = UINT64_MAX;
    for (uint32_t i = 0; i < survivor_count(t); i++) {
        if (raft_deadline(t->cores[i]) < at_us) {
            at_us = raft_deadline(t->cores[i]);
            core = t->cores[i];
        }
    }
    const struct delivery *next = next_delivery(t);
    if (next != NULL && next->at_us <= at_us) {
        struct delivery f = *next;
        t->deliveries[next - t->deliveries] = t->deliveries[--t->deliveries_count];
        t->now_us = f.at_us;
        deliver(t, f);
    } else {
        ASSERT(core != NULL);
        t->now_us = at_us > t->now_us ? at_us : t->now_us;
        step(t, core, (struct raft_event){.type = RAFT_EVENT_TIMEOUT});
    }
}

/* Returns the failover time in microseconds. */
static uint64_t run_trial(struct trial *t, const struct row *row, const struct mode *mode,
                          uint64_t seed)
{
    *t = (struct trial){.model = t->model, .row = row, .mode = mode};
    rng_seed(&t->rng, seed);
    uint64_t interval_us = row->min_ms * 1000 / 2;
    uint64_t crashed_us = interval_us + rng_range(&t->rng, 0, interval_us);
    for (raft_id id = 1; id <= survivor_count(t); id++) {
        t->cores[id - 1] = new_core(t, id, rng_next(&t->rng));
        send_heartbeat(t, 0, id); /* Establish the leader before its final heartbeat. */
        send_heartbeat(t, interval_us, id);
        if (mode->exit_proofs) {
            schedule_delivery(t, crashed_us, id)->is_exit_proof = true;
        }
    }
    while (!has_leader(t) && t->now_us < GIVE_UP_US) {
        advance(t);
    }
    for (uint32_t i = 0; i < survivor_count(t); i++) {
        raft_free(t->cores[i]);
    }
    return t->now_us - crashed_us;
}

static int compare_samples(const void *a, const void *b)
{
    uint64_t x = *(const uint64_t *)a, y = *(const uint64_t *)b;
    return x < y ? -1 : x > y;
}

static void run_row(struct trial *t, const struct row *row, const struct mode *mode, uint64_t seed,
                    uint32_t trials, struct election_curve *out)
{
    uint64_t sum_us = 0;
    out->times_us = alloc_zeroed(trials, sizeof *out->times_us);
    out->count = trials;
    for (uint32_t i = 0; i < trials; i++) {
        out->times_us[i] = run_trial(t, row, mode, seed * 1000003 + i);
        sum_us += out->times_us[i];
    }
    qsort(out->times_us, trials, sizeof *out->times_us, compare_samples);
    out->median_ms = (double)out->times_us[trials / 2] / 1000;
    out->mean_ms = (double)sum_us / trials / 1000;
    snprintf(out->label, sizeof out->label, "%" PRIu64 "-%" PRIu64 " ms", row->min_ms, row->max_ms);
    out->published_median_ms = (double)row->published_median_ms;
}

/* ---- output -------------------------------------------------------------------------------- */

static double deviation(const struct row *row, const struct election_curve *curve)
{
    return 100 * (curve->median_ms / (double)row->published_median_ms - 1);
}

static void print_table(const struct mode *mode, const struct election_curve *curves)
{
    printf("\n%s\n", mode->title);
    printf("  %-12s %10s %10s %10s %10s", "timeout", "median", "mean", "99 %", "max");
    printf(mode->extensions ? "\n" : " %12s %10s %9s\n", "published", "mean", "median");
    for (int i = 0; i < ROWS; i++) {
        const struct row *row = &rows[i];
        const struct election_curve *c = &curves[i];
        printf("  %-12s %10.1f %10.1f %10.1f %10.1f", c->label, c->median_ms, c->mean_ms,
               (double)c->times_us[c->count * 99 / 100] / 1000,
               (double)c->times_us[c->count - 1] / 1000);
        if (!mode->extensions && row->published_median_ms == 0) {
            printf(" %12s", row->min_ms == row->max_ms ? ">10000" : "-");
        } else if (!mode->extensions) {
            printf(" %12" PRIu64 " %10" PRIu64 " %+8.1f%%", row->published_median_ms,
                   row->published_mean_ms, deviation(row, c));
        }
        printf("\n");
    }
}

static void print_json(struct election_curve curves[MODES][ROWS], uint32_t trials)
{
    double worst = 0;
    printf("{\"trials\": %u", trials);
    for (int m = 0; m < MODES; m++) {
        printf(", \"%s\": {", modes[m].name);
        for (int i = 0; i < ROWS; i++) {
            const struct election_curve *c = &curves[m][i];
            printf("%s\"%" PRIu64 "-%" PRIu64 "\": {\"median_ms\": %.1f, \"mean_ms\": %.1f}",
                   i > 0 ? ", " : "", rows[i].min_ms, rows[i].max_ms, c->median_ms, c->mean_ms);
            if (m == 0 && i >= COMPARED_FROM) {
                double d = deviation(&rows[i], c);
                d = d < 0 ? -d : d;
                worst = d > worst ? d : worst;
            }
        }
        printf("}");
    }
    printf(", \"worst_deviation_percent\": %.1f}\n", worst);
}

struct arguments {
    bool json;
    uint32_t trials;
    uint64_t seed;
    const char *svg;
    struct model model;
};

static bool parse(int argc, char **argv, struct arguments *a)
{
    *a = (struct arguments){
        .trials = 1000,
        .seed = 1,
        .model = {.nodes = 5, .whole_logs = 2, .message_min_us = 1500, .message_max_us = 5500},
    };
    for (int i = 1; i < argc; i++) {
        bool more = i + 1 < argc;
        if (strcmp(argv[i], "--json") == 0) {
            a->json = true;
        } else if (strcmp(argv[i], "--trials") == 0 && more) {
            a->trials = (uint32_t)strtoul(argv[++i], NULL, 10);
        } else if (strcmp(argv[i], "--seed") == 0 && more) {
            a->seed = strtoull(argv[++i], NULL, 10);
        } else if (strcmp(argv[i], "--svg") == 0 && more) {
            a->svg = argv[++i];
        } else if (strcmp(argv[i], "--nodes") == 0 && more) {
            a->model.nodes = (uint32_t)strtoul(argv[++i], NULL, 10);
            a->model.whole_logs = (a->model.nodes - 1) / 2;
        } else if (strcmp(argv[i], "--whole-logs") == 0 && more) {
            a->model.whole_logs = (uint32_t)strtoul(argv[++i], NULL, 10);
        } else if (strcmp(argv[i], "--message-us") == 0 && i + 2 < argc) {
            a->model.message_min_us = strtoul(argv[++i], NULL, 10);
            a->model.message_max_us = strtoul(argv[++i], NULL, 10);
        } else {
            return false;
        }
    }
    const struct model *m = &a->model;
    return a->trials > 0 && a->trials <= 1000000 && m->nodes >= 3 && m->nodes <= RAFT_MEMBERS_MAX &&
           m->message_min_us < m->message_max_us;
}

int main(int argc, char **argv)
{
    static struct election_curve curves[MODES][ROWS];
    struct arguments a;
    if (!parse(argc, argv, &a)) {
        fprintf(stderr,
                "usage: %s [--json] [--trials N] [--seed N] [--svg FILE] [--nodes N] "
                "[--whole-logs N] [--message-us MIN MAX]\n",
                argv[0]);
        return 2;
    }
    struct trial *t = NEW(struct trial);
    t->model = &a.model;
    for (int m = 0; m < MODES; m++) {
        for (int i = 0; i < ROWS; i++) {
            run_row(t, &rows[i], &modes[m], a.seed, a.trials, &curves[m][i]);
        }
        if (!a.json) {
            print_table(&modes[m], curves[m]);
        }
    }
    free(t);
    if (a.json) {
        print_json(curves, a.trials);
    }
    int status = 0;
    if (a.svg != NULL) {
        struct election_panel panels[MODES];
        for (int m = 0; m < MODES; m++) {
            panels[m] = (struct election_panel){modes[m].title, curves[m], ROWS};
        }
        status = elections_plot(a.svg, panels, MODES) ? 0 : 1;
    }
    for (int m = 0; m < MODES; m++) {
        for (int i = 0; i < ROWS; i++) {
            free(curves[m][i].times_us);
        }
    }
    return status;
}
