/* moonkeeper demo: a narrated three-node cluster on loopback. It deploys scripts/demo.lua, crashes
 * the leader while that script's job runs, and deploys a broken version that is rolled back. */
#include <inttypes.h>
#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#include "cli/cli.h"
#include "cli/client/client.h"
#include "cli/dev/local_cluster.h"
#include "cli/dev/log_line.h"
#include "cli/interrupt.h"
#include "daemon/addresses.h"
#include "os/loop.h"
#include "wire/view.h"
#include "wire/writer.h"

enum {
    NODES = 3,
    NO_LEADER = NODES, /* in place of the index of a node */
    STEP_TIMEOUT_US = 15000000,
    REQUEST_TIMEOUT_US = 300000,
    PUMP_MS = 2,       /* wait for node output between two checks of a condition */
    IDLE_PUMP_MS = 20, /* the same, when no duration is being measured */
    POLL_MS = 50,
    SETTLE_MS = 350,  /* time for the nodes' log lines to arrive */
    READ_MS = 4000,   /* pause that lets the user read the output of each step on a terminal */
    PORTS_STEP = 100, /* distance between the base ports that are tried */
    PORT_MAX = 65000,
    ROLE_BYTES = 32,
    ARGUMENTS_MAX = 7, /* of an example command */
};

/* The error is delayed so that the script passes the checks that precede a rollout. */
static const char broken_script[] = "local mk = require \"moonkeeper\"\n"
                                    "mk.task.spawn(function()\n"
                                    "  mk.task.sleep(300)\n"
                                    "  error(\"this version has a bug\")\n"
                                    "end)\n";

struct demo {
    struct cli *cli;
    struct local_cluster *cluster;
    struct clock_port clock;
    bool stopping;                       /* the final shutdown has begun */
    bool exit_expected[LOCAL_NODES_MAX]; /* the demo killed this node's guardian */
    const char *failure;                 /* first failure, or NULL */
    bool completed;                      /* all steps were shown */
    uint64_t writes;                     /* number of successful write_via_node() calls */
};

/* ---- output ---------------------------------------------------------------------------------- */

static const char *color_code(const struct demo *d, const char *color)
{
    return d->cli->color ? color : "";
}

static void print_heading(const struct demo *d, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

static void print_heading(const struct demo *d, const char *format, ...)
{
    va_list args;
    va_start(args, format);
    printf("\n%s== ", color_code(d, "\033[1m"));
    vprintf(format, args);
    printf("%s\n", color_code(d, "\033[0m"));
    va_end(args);
    fflush(stdout);
}

static void print_result(const struct demo *d, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

static void print_result(const struct demo *d, const char *format, ...)
{
    va_list args;
    va_start(args, format);
    printf("%s   -> ", color_code(d, "\033[1;32m"));
    vprintf(format, args);
    printf("%s\n", color_code(d, "\033[0m"));
    va_end(args);
    fflush(stdout);
}

static void on_line(void *ctx, unsigned node, const char *text)
{
    struct demo *d = ctx;
    const char *id = local_cluster_id(d->cluster, node);
    const char *color = d->cli->color ? local_cluster_color(node) : NULL;
    static const char *const milestones[] = {"election started",
                                             "granted its vote",
                                             "became leader",
                                             "stepped down",
                                             "stopped",
                                             "ready",
                                             NULL};
    static const char *const omitted[] = {
        "app",          "hook",    "client", "peer",      "http", "data_dir",
        "votes_needed", "attempt", "remedy", "traceback", NULL};
    struct log_line *line = log_line_parse(text);
    if (line == NULL) {
        printf("   %s %s\n", id, text);
    } else if (log_line_is_notable(line, milestones)) {
        fputs("   ", stdout);
        log_line_print(line, id, color, omitted, stdout);
    }
    log_line_free(line);
}

/* Records the first failure. From then on should_stop() is true, so all waits and commands return
 * at once, and a step need not check the result of each of them. */
static void fail(struct demo *d, const char *failure)
{
    if (d->failure == NULL) {
        d->failure = failure;
    }
}

static void on_node_exit(void *ctx, unsigned node, int exit_status)
{
    struct demo *d = ctx;
    (void)exit_status;
    if (!d->stopping && !d->exit_expected[node]) {
        fail(d, "a node exited unexpectedly");
    }
}

/* ---- polling --------------------------------------------------------------------------------- */

static uint64_t now_us(const struct demo *d)
{
    return clock_now_us(&d->clock);
}

static bool should_stop(const struct demo *d)
{
    return d->failure != NULL || interrupt_count() > 0;
}

static void pause_ms(struct demo *d, uint64_t ms)
{
    uint64_t until_us = now_us(d) + ms * 1000;
    while (!should_stop(d) && now_us(d) < until_us) {
        local_cluster_pump(d->cluster, IDLE_PUMP_MS);
        fflush(stdout);
    }
}

static void pause_for_reader(struct demo *d)
{
    pause_ms(d, isatty(STDOUT_FILENO) ? READ_MS : SETTLE_MS);
}

/* Fetches a node's role, or "" if the node does not respond. */
static void fetch_role(const struct demo *d, unsigned node, char out[ROLE_BYTES])
{
    struct buffer status = {0};
    struct errmsg errmsg;
    out[0] = 0;
    if (client_call(NULL, local_cluster_client(d->cluster, node), "status", bytes_of(NULL, 0),
                    REQUEST_TIMEOUT_US, &status, &errmsg) == ERR_OK) {
        view_text(buffer_bytes(&status), "role", out, ROLE_BYTES);
    }
    buffer_close(&status);
}

/* Waits for a leader with at least this many followers. After a timeout, or if the demo must stop,
 * records a failure and returns NO_LEADER. */
static unsigned wait_for_leader(struct demo *d, unsigned followers_min)
{
    uint64_t until_us = now_us(d) + STEP_TIMEOUT_US;
    while (!should_stop(d) && now_us(d) < until_us) {
        unsigned followers, leader = local_cluster_leader(d->cluster, &followers);
        if (leader < NODES && followers >= followers_min) {
            return leader;
        }
        local_cluster_pump(d->cluster, PUMP_MS);
    }
    fail(d, "no leader was elected");
    return NO_LEADER;
}

static void wait_for_role(struct demo *d, unsigned node, const char *wanted, const char *failure)
{
    uint64_t until_us = now_us(d) + STEP_TIMEOUT_US;
    char role[ROLE_BYTES] = "";
    while (!should_stop(d) && strcmp(role, wanted) != 0) {
        if (now_us(d) > until_us) {
            fail(d, failure);
        }
        local_cluster_pump(d->cluster, PUMP_MS);
        fetch_role(d, node, role);
    }
}

/* Writes one value via a node, waiting for an election if necessary. */
static bool write_via_node(struct demo *d, unsigned node)
{
    bool done = local_cluster_write(d->cluster, node, "demo/last", d->writes, STEP_TIMEOUT_US);
    if (done) {
        d->writes++;
    }
    return done;
}

/* The job's checkpoint; step is 0 if there is none or it cannot be read. */
struct progress {
    uint64_t step;
    char node[32];
};

static struct progress fetch_progress(const struct demo *d, unsigned node)
{
    struct buffer params = {0}, reply = {0};
    struct progress progress = {0};
    struct errmsg errmsg;
    write_array(&params, 3);
    write_text(&params, "kv");
    write_text(&params, "get");
    write_map(&params, 1);
    write_text_field(&params, "key", "demo/progress");
    if (client_call(NULL, local_cluster_client(d->cluster, node), "query", buffer_bytes(&params),
                    REQUEST_TIMEOUT_US, &reply, &errmsg) == ERR_OK) {
        struct bytes value = view_get(buffer_bytes(&reply), "value");
        progress.step = view_u64(value, "step");
        view_text(value, "node", progress.node, sizeof progress.node);
    }
    buffer_close(&params);
    buffer_close(&reply);
    return progress;
}

/* Waits until the job completes another step, reading through the given node. The first checkpoint
 * that can be read is the baseline. */
static struct progress wait_for_step(struct demo *d, unsigned node)
{
    uint64_t until_us = now_us(d) + STEP_TIMEOUT_US;
    struct progress first = {0}, latest = {0};
    while (!should_stop(d) && latest.step <= first.step) {
        if (now_us(d) > until_us) {
            fail(d, "the job made no progress");
        }
        pause_ms(d, POLL_MS);
        latest = fetch_progress(d, node);
        if (first.step == 0) {
            first = latest;
        }
    }
    return latest;
}

/* ---- example commands ------------------------------------------------------------------------ */

/* Prints and runs "moonkeeper ARGS..." with inherited output, and checks its exit status. */
static void run_command(struct demo *d, const char *const *args, int expected, const char *failure)
{
    if (should_stop(d)) {
        return;
    }
    const char *argv[ARGUMENTS_MAX + 4] = {"moonkeeper"}; /* also -e, its value and NULL */
    int count = 1;
    printf("%s   $ moonkeeper", color_code(d, "\033[1m"));
    for (int i = 0; i < ARGUMENTS_MAX && args[i] != NULL; i++) {
        argv[count++] = args[i];
        printf(" %s", args[i]);
    }
    printf("%s\n", color_code(d, "\033[0m"));
    fflush(stdout);
    argv[count++] = "-e";
    argv[count++] = local_cluster_client(d->cluster, 0);
    pid_t child = fork();
    if (child == 0) {
        execv("/proc/self/exe", (char *const *)argv); /* execv() does not modify argv. */
        _exit(EXIT_ERROR);
    }
    int status = -1;
    waitpid(child, &status, 0);
    if (interrupt_count() == 0 && (!WIFEXITED(status) || WEXITSTATUS(status) != expected)) {
        fail(d, failure);
    }
}

#define ARGS(...) ((const char *const[]){__VA_ARGS__, NULL})

/* ---- demo steps ------------------------------------------------------------------------------ */

static void show_election(struct demo *d)
{
    struct errmsg errmsg = {""};
    uint64_t started_us = now_us(d);
    print_heading(d, "starting three nodes");
    for (unsigned i = 0; i < NODES; i++) {
        if (local_cluster_start(d->cluster, i, &errmsg) != ERR_OK) {
            fail(d, "cannot start a node");
        }
    }
    /* Until the loser of a close election follows the winner, it can still replace the winner. */
    unsigned leader = wait_for_leader(d, NODES - 1);
    if (leader != NO_LEADER && write_via_node(d, leader)) {
        uint64_t took_us = now_us(d) - started_us;
        pause_ms(d, SETTLE_MS);
        print_result(d, "%s is the leader; the first write committed %.0f ms after startup",
                     local_cluster_id(d->cluster, leader), (double)took_us / 1e3);
    } else {
        fail(d, "no command was committed");
    }
    pause_for_reader(d);
}

static void show_deployment(struct demo *d)
{
    print_heading(d, "deploying a script with three hooks and a leader-only job");
    run_command(d, ARGS("apps", "deploy", "demo", "bundled:demo", "--trial", "1s"), EXIT_OK,
                "the deployment failed");
    pause_for_reader(d);
}

static void show_commit_hook(struct demo *d)
{
    print_heading(d, "any node accepts a write, and the commit hook fires on every node");
    run_command(d, ARGS("kv", "set", "greeting", "hello"), EXIT_OK, "kv set failed");
    pause_for_reader(d);
}

/* Kills the leader, optionally with its guardian, and times the failover. Returns the new leader,
 * or NO_LEADER on failure. */
static unsigned kill_leader(struct demo *d, unsigned leader, bool whole_host)
{
    const char *id = local_cluster_id(d->cluster, leader);
    unsigned survivor = (leader + 1) % NODES;
    if (whole_host) {
        print_heading(d, "kill -9 %s and its guardian, simulating a power failure", id);
    } else {
        print_heading(d, "kill -9 %s, the leader, while it runs the job", id);
    }
    d->exit_expected[leader] = whole_host;
    uint64_t killed_us = now_us(d);
    local_cluster_kill(d->cluster, leader, whole_host);
    bool written = write_via_node(d, survivor);
    uint64_t written_us = now_us(d);
    unsigned next = wait_for_leader(d, 0);
    if (!written || next == NO_LEADER) {
        fail(d, "no write succeeded after the leader was killed");
        return NO_LEADER;
    }
    pause_ms(d, SETTLE_MS);
    if (should_stop(d)) {
        return next;
    }
    print_result(d, "%s is the leader; the next write committed %.1f ms after the kill",
                 local_cluster_id(d->cluster, next), (double)(written_us - killed_us) / 1e3);
    return next;
}

static void wait_for_rejoin(struct demo *d, unsigned node)
{
    wait_for_role(d, node, "follower", "the old leader did not rejoin as a follower");
}

/* Starts a node that was killed together with its guardian. */
static void show_host_restart(struct demo *d, unsigned node)
{
    struct errmsg errmsg = {""};
    const char *id = local_cluster_id(d->cluster, node);
    uint64_t started_us = now_us(d);
    print_heading(d, "restarting %s", id);
    while (!should_stop(d) && local_cluster_is_running(d->cluster, node)) {
        local_cluster_pump(d->cluster, PUMP_MS);
    }
    d->exit_expected[node] = false;
    if (local_cluster_start(d->cluster, node, &errmsg) != ERR_OK) {
        fail(d, "cannot restart the old leader");
    }
    wait_for_rejoin(d, node);
    if (!should_stop(d)) {
        uint64_t took_us = now_us(d) - started_us;
        pause_ms(d, SETTLE_MS);
        print_result(d, "%s rejoined as a follower after %.0f ms", id, (double)took_us / 1e3);
    }
}

static void show_restart_by_guardian(struct demo *d, unsigned node)
{
    wait_for_rejoin(d, node);
    if (!should_stop(d)) {
        print_result(d, "%s rejoined as a follower, restarted by its guardian",
                     local_cluster_id(d->cluster, node));
    }
}

static void show_failover(struct demo *d, bool whole_host)
{
    struct progress before = wait_for_step(d, 0);
    pause_ms(d, SETTLE_MS); /* Let the next step start. */
    unsigned old = wait_for_leader(d, 0);
    if (should_stop(d)) {
        return;
    }
    unsigned next = kill_leader(d, old, whole_host);
    struct progress after = next != NO_LEADER ? wait_for_step(d, next) : before;
    if (!should_stop(d)) {
        print_result(d, "the job continued: %s completed step %" PRIu64 ", and %s step %" PRIu64,
                     before.node, before.step, after.node, after.step);
    }
    /* A node that its guardian has restarted can win the election, and then does not follow. */
    if (should_stop(d) || next == old) {
        return;
    }
    if (whole_host) {
        show_host_restart(d, old);
    } else {
        show_restart_by_guardian(d, old);
    }
    pause_for_reader(d);
}

static void show_crash(struct demo *d)
{
    show_failover(d, false);
}

static void show_host_failure(struct demo *d)
{
    show_failover(d, true);
}

static bool write_text_file(const char *path, const char *text)
{
    FILE *file = fopen(path, "we");
    if (file == NULL) {
        return false;
    }
    bool written = fputs(text, file) >= 0;
    return fclose(file) == 0 && written;
}

static void show_rollback(struct demo *d)
{
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/broken.lua", local_cluster_data_dir(d->cluster));
    print_heading(d, "deploying a version that fails shortly after it starts");
    if (!write_text_file(path, broken_script)) {
        fail(d, "cannot write the broken script");
    }
    run_command(d, ARGS("apps", "deploy", "demo", path), EXIT_ERROR,
                "the broken version was not rolled back");
    run_command(d, ARGS("apps", "history", "demo"), EXIT_OK, "apps history failed");
    struct progress progress = wait_for_step(d, 0);
    if (!should_stop(d)) {
        print_result(d, "the cluster rolled back by itself, and %s completed step %" PRIu64,
                     progress.node, progress.step);
    }
    pause_for_reader(d);
}

static void show_status(struct demo *d)
{
    print_heading(d, "checking the health of the cluster");
    run_command(d, ARGS("status"), EXIT_OK, "status command failed");
    pause_for_reader(d);
}

static void stop_nodes(struct demo *d)
{
    print_heading(d, "stopping all nodes");
    d->stopping = true;
    local_cluster_stop(d->cluster);
    uint64_t deadline_us = now_us(d) + STEP_TIMEOUT_US;
    while (local_cluster_running(d->cluster) > 0 && now_us(d) < deadline_us) {
        local_cluster_pump(d->cluster, IDLE_PUMP_MS);
    }
    if (local_cluster_running(d->cluster) > 0) {
        fail(d, "the nodes did not stop");
    }
}

/* Shows all steps, keeps killing leaders until until_us, and stops the nodes. */
static void run_demo(struct demo *d, uint64_t until_us)
{
    static void (*const steps[])(struct demo *d) = {
        show_election,     show_deployment, show_commit_hook, show_crash,
        show_host_failure, show_rollback,   show_status,
    };
    for (size_t i = 0; i < sizeof steps / sizeof steps[0] && !should_stop(d); i++) {
        steps[i](d);
    }
    d->completed = !should_stop(d);
    for (unsigned round = 0; !should_stop(d) && now_us(d) < until_us; round++) {
        show_failover(d, round % 2 == 1);
    }
    stop_nodes(d);
}

/* ---- subcommand ------------------------------------------------------------------------------ */

/* Skips the ports that another cluster uses. */
static unsigned find_free_base_port(void)
{
    unsigned port = DEFAULT_CLIENT_PORT;
    while (port < PORT_MAX && !local_cluster_ports_are_free(port, NODES)) {
        port += PORTS_STEP;
    }
    return port;
}

static int report_outcome(const struct demo *d)
{
    if (d->failure != NULL) {
        return cli_fail(d->cli, ERR_IO, d->failure, "Run moonkeeper dev to investigate manually");
    }
    if (!d->completed) {
        printf("\n"
               "Interrupted; the remaining steps were skipped.\n");
        return EXIT_ERROR;
    }
    printf("\n"
           "Demo completed successfully. Next: moonkeeper dev my_script.lua\n");
    return EXIT_OK;
}

int cmd_demo(struct cli *cli, int argc, char **argv)
{
    const char *duration = NULL, *port = NULL;
    const struct flag flags[] = {
        {"port", 'p', "PORT",
         "first client port, +10 per node (default: 7117 or the next free range)", &port, NULL},
        {"for", 0, "TIME", "keep killing leaders for this long, e.g. 1m (default: two kills)",
         &duration, NULL},
    };
    const struct usage usage = {
        .synopsis = "demo [--for TIME] [SCRIPT.lua]",
        .description =
            "Start a local three-node cluster, deploy a script, crash the leader while it\n"
            "runs a job, and roll back a broken deployment. SCRIPT.lua runs as an additional\n"
            "app. Exits with status 1 if any step fails.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
        .arguments_max = 1,
    };
    int exit_code;
    unsigned base_port = DEFAULT_CLIENT_PORT;
    uint64_t duration_ms = 0;
    int count = cli_parse(cli, argc, argv, &usage, &exit_code);
    if (count < 0) {
        return exit_code;
    }
    if (cli_parse_duration(cli, "for", duration, &duration_ms) != EXIT_OK) {
        return EXIT_USAGE;
    }
    if (port != NULL && !local_cluster_parse_port(port, &base_port)) {
        return cli_usage_error(cli, "invalid --port \"%s\": must be between %d and %d", port,
                               LOCAL_BASE_PORT_MIN, LOCAL_BASE_PORT_MAX);
    }
    if (port == NULL) {
        base_port = find_free_base_port();
    }
    struct demo d = {.cli = cli, .clock = loop_clock()};
    const struct local_options options = {
        .nodes = NODES,
        .base_port = (uint16_t)base_port,
        .scripts = argv,
        .scripts_count = (unsigned)count,
        .log_level = "info",
        .on_line = on_line,
        .on_exit = on_node_exit,
        .ctx = &d,
    };
    struct errmsg errmsg = {""};
    uint64_t until_us = clock_now_us(&d.clock) + duration_ms * 1000;
    interrupt_watch();
    if (local_cluster_open(&options, &d.cluster, &errmsg) != ERR_OK) {
        return cli_fail(cli, ERR_IO, errmsg.text, NULL);
    }
    run_demo(&d, until_us);
    local_cluster_close(d.cluster);
    return report_outcome(&d);
}
