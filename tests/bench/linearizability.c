/* Benchmarks the linearizability checker.
 *
 *     bench_linearizability [--json]
 *
 * Workloads:
 *   kv                50 clients, 10 keys, 7,500 events; get, put and append
 *   kv_illegal        kv with one stale read
 *   kv_one_key        50 clients appending to one key
 *   register          50 clients, one register, unique values
 *   register_illegal  register with one stale read
 *   register_few      20 clients, one register, five values, compare-and-set
 *   long              50 clients, 100 keys, 200,000 events */
#include <time.h>

#include "../lib/generated_history.h"
#include "checker/linearizability.h"

struct row {
    const char *name;
    const struct lin_model *model;
    const struct generator_options *options;
    bool stale_read;
};

static const struct generator_options kv = {
    .clients = 50,
    .operations = 3750,
    .keys = 10,
    .reads = 0.45,
    .appends = 0.5,
    .unknown = 0.02,
    .failed = 0.02,
    .late = 0.01,
};

static const struct generator_options kv_one_key = {
    .clients = 50,
    .operations = 3750,
    .keys = 1,
    .reads = 0.45,
    .appends = 0.55,
    .unknown = 0.02,
    .failed = 0.02,
    .late = 0.01,
};

static const struct generator_options written_once = {
    .clients = 50,
    .operations = 3750,
    .keys = 1,
    .reads = 0.5,
    .unknown = 0.05,
    .failed = 0.02,
    .late = 0.01,
};

static const struct generator_options few_values = {
    .clients = 20,
    .operations = 3750,
    .keys = 1,
    .values = 5,
    .reads = 0.4,
    .compares = 0.3,
    .unknown = 0.05,
    .failed = 0.02,
    .late = 0.01,
};

static const struct generator_options many_keys = {
    .clients = 50,
    .operations = 100000,
    .keys = 100,
    .reads = 0.6,
    .appends = 0.05,
    .unknown = 0.01,
    .failed = 0.02,
    .late = 0.01,
};

static const struct row rows[] = {
    {"kv", &lin_kv, &kv, false},
    {"kv_illegal", &lin_kv, &kv, true},
    {"kv_one_key", &lin_kv, &kv_one_key, false},
    {"register", &lin_register, &written_once, false},
    {"register_illegal", &lin_register, &written_once, true},
    {"register_few", &lin_register, &few_values, false},
    {"long", &lin_kv, &many_keys, false},
};

static double now(void)
{
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return (double)t.tv_sec + (double)t.tv_nsec / 1e9;
}

/* Makes a read near the end of the history return the initial value. */
static void inject_stale_read(struct generated_history *h)
{
    uint32_t i = h->count * 9 / 10;
    while (h->operations[i].function != HISTORY_READ || h->operations[i].outcome != HISTORY_OK ||
           h->operations[i].value == NULL) {
        i++;
    }
    free(h->operations[i].value);
    h->operations[i].value = NULL;
}

static void run(const struct row *row, bool json, bool first)
{
    static const char *const verdicts[] = {
        [LIN_LEGAL] = "legal", [LIN_ILLEGAL] = "illegal", [LIN_GAVE_UP] = "gave up"};
    struct generator_options options = *row->options;
    options.seed = 1;
    struct generated_history generated = generate_history(&options);
    if (row->stale_read) {
        inject_stale_read(&generated);
    }
    struct history *h = convert_history(&generated);
    struct lin_verdict v;
    double start = now();
    enum err e = linearizable_check(h, row->model, NULL, &v);
    double seconds = now() - start;
    ASSERT(e == ERR_OK);
    if (json) {
        printf("%s\"%s_ms\":%.1f", first ? "{" : ",", row->name, seconds * 1e3);
    } else {
        printf("%-18s %8u events  %-8s %10.1f ms  %11llu steps\n", row->name, generated.events,
               verdicts[v.result], seconds * 1e3, (unsigned long long)v.steps);
    }
    fflush(stdout);
    ASSERT(v.result == (row->stale_read ? LIN_ILLEGAL : LIN_LEGAL));
    lin_verdict_close(&v);
    history_free(h);
    generated_history_free(&generated);
}

int main(int argc, char **argv)
{
    bool json = argc > 1 && strcmp(argv[1], "--json") == 0;
    for (size_t i = 0; i < sizeof rows / sizeof rows[0]; i++) {
        run(&rows[i], json, i == 0);
    }
    if (json) {
        puts("}");
    }
    return 0;
}
