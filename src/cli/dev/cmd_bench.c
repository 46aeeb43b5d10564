/* moonkeeper bench: measures throughput, latency and failover time on a temporary cluster or the
 * cluster at --endpoints. */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "cli/cli.h"
#include "cli/client/client.h"
#include "cli/dev/load.h"
#include "cli/dev/local_cluster.h"
#include "cli/interrupt.h"
#include "daemon/addresses.h"
#include "os/loop.h"
#include "wire/view.h"
#include "wire/writer.h"

enum {
    NODES = 3,
    NO_LEADER = NODES, /* in place of the index of a node */
    WARM_UP_US = 300000,
    FAILOVER_RUNS = 7, /* the median is reported */
    STEP_TIMEOUT_US = 10000000,
    PUMP_MS = 2,
    DELETE_BATCH_KEYS = 1000,
    CONNECTIONS_MAX = 1000,
    DEPTH_MAX = 4096,
    VALUE_BYTES_MAX = 1000000,
};

struct bench {
    struct cli *cli;
    struct clock_port clock;
    struct local_cluster *cluster; /* NULL for an external cluster */
    char leader[ADDRESS_TEXT_MAX]; /* client address in the temporary cluster */
    uint64_t duration_ms;
    uint32_t connections;
    uint32_t depth; /* requests in flight per connection */
    uint32_t value_bytes;
    char prefix[32];    /* of the keys; in an external cluster, no other client uses it */
    bool has_written;   /* a key may exist */
    bool has_unsettled; /* a write may still take effect */

    struct load_result saturated, sequential;
    double failover_ms[FAILOVER_RUNS]; /* sorted once the runs have ended */
    unsigned failovers;                /* number of completed runs */
};

static uint64_t now_us(const struct bench *b)
{
    return clock_now_us(&b->clock);
}

static void print_progress(const struct bench *b, const char *what)
{
    if (b->cli->output == OUTPUT_TABLE) {
        fprintf(stderr, "%s\n", what);
    }
}

/* ---- load ----------------------------------------------------------------------------------- */

/* Uses fewer keys for large values, so that the data fits the default state quota. */
static uint32_t key_count(const struct bench *b)
{
    enum { KEYS_MAX = 10000, DATA_BYTES_MAX = 16 << 20 };
    return b->value_bytes > DATA_BYTES_MAX / KEYS_MAX ? DATA_BYTES_MAX / b->value_bytes : KEYS_MAX;
}

static enum err run_load(struct bench *b, uint32_t connections, uint32_t depth,
                         uint64_t duration_us, struct load_result *out, struct errmsg *errmsg)
{
    const struct load_options options = {
        .endpoints = b->cluster == NULL ? b->cli->endpoints : b->leader,
        .cli = b->cluster == NULL ? b->cli : NULL,
        .connections = connections,
        .depth = depth,
        .duration_us = duration_us,
        .value_bytes = b->value_bytes,
        .prefix = b->prefix,
        .keys = key_count(b),
    };
    if (interrupt_count() > 0) {
        return ERR_CANCELED;
    }
    enum err e = load_run(&options, out, errmsg);
    b->has_written |= out->done > 0 || out->unsettled > 0;
    b->has_unsettled |= out->unsettled > 0;
    if (e != ERR_OK || out->done > 0) {
        return e;
    }
    const bool is_rejected = out->errors > 0;
    return err_format(errmsg, is_rejected ? ERR_REJECTED : ERR_TIMEOUT, "no write succeeded%s%s",
                      is_rejected ? ": " : "", out->first_error);
}

static enum err measure_load(struct bench *b, struct errmsg *errmsg)
{
    struct load_result warm;
    uint64_t each_us = b->duration_ms * 1000 / 2;
    print_progress(b, "measuring throughput ...");
    enum err e = run_load(b, b->connections, b->depth, WARM_UP_US, &warm, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = run_load(b, b->connections, b->depth, each_us, &b->saturated, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    print_progress(b, "measuring sequential write latency ...");
    return run_load(b, 1, 1, each_us, &b->sequential, errmsg);
}

/* ---- external cluster ----------------------------------------------------------------------- */

static void choose_unique_prefix(struct bench *b)
{
    char id[CLIENT_ID_BYTES];
    client_make_id(id);
    snprintf(b->prefix, sizeof b->prefix, "bench/%.12s/", id);
}

static enum err delete_keys(const struct bench *b, struct errmsg *errmsg)
{
    struct buffer params = {0}, reply = {0};
    write_array(&params, 3);
    write_text(&params, "kv");
    write_text(&params, "delete_range");
    write_map(&params, 2);
    write_text_field(&params, "prefix", b->prefix);
    write_u64_field(&params, "limit", DELETE_BATCH_KEYS);
    enum err e;
    do {
        buffer_clear(&reply);
        e = client_try(b->cli, "propose", buffer_bytes(&params), &reply, errmsg);
    } while (e == ERR_OK && view_bool(buffer_bytes(&reply), "more"));
    buffer_close(&params);
    buffer_close(&reply);
    return e;
}

/* Deletes the keys of the benchmark, or prints the command that does. Returns the exit code. */
static int clean_up(const struct bench *b)
{
    if (!b->has_written) {
        return EXIT_OK;
    }
    struct errmsg cause = {""};
    enum err e = delete_keys(b, &cause);
    if (e == ERR_OK && b->has_unsettled) {
        e = err_format(&cause, ERR_OUTCOME_UNKNOWN, "some writes may still take effect");
    }
    if (e == ERR_OK) {
        return EXIT_OK;
    }
    struct buffer message = {0}, hint = {0};
    buffer_add_format(&message, "keys of the benchmark may remain: %s", cause.text);
    buffer_add_format(&hint, "To delete them, run moonkeeper kv delete --prefix %s --endpoints %s",
                      b->prefix, b->cli->endpoints);
    const int exit_code = cli_fail(b->cli, e, buffer_text(&message), buffer_text(&hint));
    buffer_close(&message);
    buffer_close(&hint);
    return exit_code;
}

/* ---- temporary cluster ---------------------------------------------------------------------- */

static void on_line(void *ctx, unsigned node, const char *text)
{
    (void)ctx;
    (void)node;
    fprintf(stderr, "%s\n", text); /* The nodes log only errors. */
}

static void on_node_exit(void *ctx, unsigned node, int exit_status)
{
    (void)ctx;
    (void)node;
    (void)exit_status;
}

/* Waits until all nodes follow one leader, so that each failover starts from a healthy cluster.
 * Returns the leader, or NO_LEADER after a timeout or an interrupt. */
static unsigned wait_until_healthy(struct bench *b)
{
    uint64_t until_us = now_us(b) + STEP_TIMEOUT_US;
    while (now_us(b) < until_us && interrupt_count() == 0) {
        unsigned followers = 0, leader = local_cluster_leader(b->cluster, &followers);
        if (leader < NODES && followers == NODES - 1) {
            return leader;
        }
        local_cluster_pump(b->cluster, PUMP_MS);
    }
    return NO_LEADER;
}

/* Starts the temporary cluster and selects its leader as the endpoint. The caller must close
 * b->cluster, even on failure. */
static enum err open_cluster(struct bench *b, unsigned base_port, const char *data_dir,
                             struct errmsg *errmsg)
{
    const struct local_options options = {
        .nodes = NODES,
        .base_port = (uint16_t)base_port,
        .data_dir = data_dir,
        .log_level = "error",
        .on_line = on_line,
        .on_exit = on_node_exit,
    };
    enum err e = local_cluster_open(&options, &b->cluster, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    for (unsigned i = 0; i < NODES; i++) {
        e = local_cluster_start(b->cluster, i, errmsg);
        if (e != ERR_OK) {
            return e;
        }
    }
    unsigned leader = wait_until_healthy(b);
    if (leader == NO_LEADER) {
        return err_format(errmsg, ERR_TIMEOUT, "no leader was elected");
    }
    /* Connect to the leader to exclude forwarding overhead. */
    snprintf(b->leader, sizeof b->leader, "%s", local_cluster_client(b->cluster, leader));
    return ERR_OK;
}

/* ---- failover ------------------------------------------------------------------------------- */

static bool write_via_node(const struct bench *b, unsigned node)
{
    return local_cluster_write(b->cluster, node, "bench/failover", b->failovers, STEP_TIMEOUT_US);
}

static int compare_doubles(const void *a, const void *b)
{
    double x = *(const double *)a, y = *(const double *)b;
    return (x > y) - (x < y);
}

/* Measures the time from killing the leader to the next successful write. The guardian of the
 * killed node restarts it for the next run. */
static enum err measure_failover(struct bench *b, struct errmsg *errmsg)
{
    print_progress(b, "measuring failover ...");
    while (b->failovers < FAILOVER_RUNS && interrupt_count() == 0) {
        unsigned leader = wait_until_healthy(b);
        unsigned survivor = (leader + 1) % NODES;
        if (leader == NO_LEADER || !write_via_node(b, survivor)) {
            return err_format(errmsg, ERR_TIMEOUT, "the cluster did not recover");
        }
        uint64_t killed_us = now_us(b);
        local_cluster_kill(b->cluster, leader, false);
        if (!write_via_node(b, survivor)) {
            return err_format(errmsg, ERR_TIMEOUT,
                              "no write succeeded after the leader was killed");
        }
        b->failover_ms[b->failovers++] = (double)(now_us(b) - killed_us) / 1e3;
    }
    qsort(b->failover_ms, b->failovers, sizeof b->failover_ms[0], compare_doubles);
    return ERR_OK;
}

/* ---- results -------------------------------------------------------------------------------- */

static double per_second(const struct load_result *r)
{
    return r->seconds > 0 ? (double)r->done / r->seconds : 0;
}

static double median_ms(const struct bench *b)
{
    return b->failovers > 0 ? b->failover_ms[b->failovers / 2] : 0;
}

static void print_line(const char *what, const struct load_result *r)
{
    printf("%-24s %10.0f writes/s   p50 %7.2f ms   p99 %7.2f ms   max %7.2f ms\n", what,
           per_second(r), r->p50_us / 1e3, r->p99_us / 1e3, r->max_us / 1e3);
    if (r->errors > 0) {
        printf("%-24s %10" PRIu64 " errors, first: %s\n", "", r->errors, r->first_error);
    }
}

static void print_table(const struct bench *b)
{
    char many[40];
    snprintf(many, sizeof many, "%" PRIu32 " clients x %" PRIu32, b->connections, b->depth);
    print_line(many, &b->saturated);
    print_line("1 client", &b->sequential);
    if (b->failovers > 0) {
        printf("%-24s %10.1f ms from kill -9 of the leader to the next write (median of %u)\n",
               "failover", median_ms(b), b->failovers);
    }
}

static void write_load(struct buffer *out, const char *name, const struct load_result *r)
{
    const struct {
        const char *key;
        double value;
    } metrics[] = {{"writes_per_s", per_second(r)}, {"p50_ms", r->p50_us / 1e3},
                   {"p90_ms", r->p90_us / 1e3},     {"p99_ms", r->p99_us / 1e3},
                   {"max_ms", r->max_us / 1e3},     {"errors", (double)r->errors}};
    write_text(out, name);
    write_map(out, sizeof metrics / sizeof metrics[0]);
    for (size_t i = 0; i < sizeof metrics / sizeof metrics[0]; i++) {
        write_text(out, metrics[i].key);
        write_f64(out, metrics[i].value);
    }
}

static int print_json(const struct bench *b)
{
    struct buffer out = {0};
    write_map(&out, 3);
    write_load(&out, "many_clients", &b->saturated);
    write_load(&out, "one_client", &b->sequential);
    write_text(&out, "failover_ms_median");
    if (b->failovers > 0) {
        write_f64(&out, median_ms(b));
    } else {
        write_nil(&out);
    }
    int exit_code = client_print(b->cli, buffer_bytes(&out));
    buffer_close(&out);
    return exit_code;
}

/* ---- subcommand ------------------------------------------------------------------------------ */

/* The caller must close b->cluster, even on failure. */
static enum err measure_temporary_cluster(struct bench *b, unsigned base_port, const char *data_dir,
                                          struct errmsg *errmsg)
{
    print_progress(b, "starting three local nodes ...");
    enum err e = open_cluster(b, base_port, data_dir, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = measure_load(b, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    return measure_failover(b, errmsg);
}

static int print_outcome(const struct bench *b, enum err e, const struct errmsg *errmsg)
{
    if (interrupt_count() > 0) {
        return cli_fail(b->cli, ERR_CANCELED, "interrupted", NULL);
    }
    if (e != ERR_OK) {
        return cli_fail(b->cli, e, errmsg->text, NULL);
    }
    if (b->cli->output == OUTPUT_TABLE) {
        print_table(b);
        return EXIT_OK;
    }
    return print_json(b);
}

static int run(struct bench *b, unsigned base_port, const char *data_dir)
{
    struct errmsg errmsg = {""};
    interrupt_watch();
    if (b->cli->endpoints == NULL) {
        const enum err e = measure_temporary_cluster(b, base_port, data_dir, &errmsg);
        local_cluster_close(b->cluster);
        return print_outcome(b, e, &errmsg);
    }
    choose_unique_prefix(b);
    const int exit_code = print_outcome(b, measure_load(b, &errmsg), &errmsg);
    const int cleanup_exit_code = clean_up(b);
    return exit_code != EXIT_OK ? exit_code : cleanup_exit_code;
}

/* Leaves *out unchanged if text is NULL. */
static bool parse_count(const char *text, uint32_t max, uint32_t *out)
{
    uint64_t value;
    if (text == NULL) {
        return true;
    }
    if (!cli_parse_number(text, max, &value) || value == 0) {
        return false;
    }
    *out = (uint32_t)value;
    return true;
}

int cmd_bench(struct cli *cli, int argc, char **argv)
{
    const char *duration = NULL, *port = NULL, *data_dir = NULL;
    const char *connections = NULL, *depth = NULL, *value = NULL;
    const struct flag flags[] = {
        {"for", 0, "TIME", "write duration (default: 10s)", &duration, NULL},
        {"clients", 0, "N", "number of connections (default: 16)", &connections, NULL},
        {"depth", 0, "N", "in-flight requests per connection (default: 64)", &depth, NULL},
        {"value-bytes", 0, "N", "value size in bytes (default: 256)", &value, NULL},
        {"port", 'p', "PORT", "first port of the temporary cluster (default: 7117)", &port, NULL},
        {"data-dir", 0, "DIR",
         "data directory of the temporary cluster; disk speed affects results", &data_dir, NULL},
    };
    const struct usage usage = {
        .synopsis = "bench [--endpoints HOST:PORT,...]",
        .description =
            "Measure write throughput, latency and failover time after kill -9. By default,\n"
            "starts a temporary three-node cluster on this host. With --endpoints, skips the\n"
            "failover test, and writes keys under a new prefix in bench/, which it deletes\n"
            "at the end. The load will affect other clients.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
    };
    struct bench b = {.cli = cli,
                      .clock = loop_clock(),
                      .duration_ms = 10000,
                      .connections = 16,
                      .depth = 64,
                      .value_bytes = 256,
                      .prefix = "bench/"};
    unsigned base_port = DEFAULT_CLIENT_PORT;
    int exit_code;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    if (cli->endpoints != NULL) {
        exit_code = client_check_endpoints(cli);
        if (exit_code != EXIT_OK) {
            return exit_code;
        }
    }
    if (cli_parse_duration(cli, "for", duration, &b.duration_ms) != EXIT_OK) {
        return EXIT_USAGE;
    }
    if (b.duration_ms == 0) {
        return cli_usage_error(cli, "--for must be at least 1ms");
    }
    if (port != NULL && !local_cluster_parse_port(port, &base_port)) {
        return cli_usage_error(cli, "invalid --port \"%s\": must be between %d and %d", port,
                               LOCAL_BASE_PORT_MIN, LOCAL_BASE_PORT_MAX);
    }
    if (!parse_count(connections, CONNECTIONS_MAX, &b.connections) ||
        !parse_count(depth, DEPTH_MAX, &b.depth) ||
        !parse_count(value, VALUE_BYTES_MAX, &b.value_bytes)) {
        return cli_usage_error(cli,
                               "--clients (max %d), --depth (max %d) and --value-bytes "
                               "(max %d) must be positive integers",
                               CONNECTIONS_MAX, DEPTH_MAX, VALUE_BYTES_MAX);
    }
    return run(&b, base_port, data_dir);
}
