/* moonkeeper dev: runs a local cluster in one terminal for script development. */
#include <stdio.h>
#include <string.h>

#include "cli/cli.h"
#include "cli/client/client.h"
#include "cli/client/retry.h"
#include "cli/dev/app_settings.h"
#include "cli/dev/check_apps.h"
#include "cli/dev/local_cluster.h"
#include "cli/dev/log_line.h"
#include "cli/dev/script_watch.h"
#include "cli/interrupt.h"
#include "cli/output.h"
#include "config/config.h"
#include "daemon/addresses.h"
#include "os/loop.h"
#include "script/script.h"
#include "wire/reason.h"

/* The restart delay is long enough to observe how the other nodes react. */
enum { PUMP_MS = 200, SCRIPTS_MAX = 16, RESTART_DELAY_US = 2000000 };

/* The routine messages of a node that are shown without --log-level. */
static const char *const milestones[] = {"ready", "stopped", "became leader", NULL};

/* State of the suggestion to type "reset", which is printed once per conflict. */
enum reset_offer { RESET_OFFER_NONE, RESET_OFFER_DUE, RESET_OFFER_PRINTED };

struct dev {
    struct cli *cli;
    struct local_cluster *cluster;
    struct script_watch watch;
    struct app_source sources[SCRIPTS_MAX];
    struct app_settings settings; /* The path is NULL unless --config belongs to the script. */
    enum reset_offer reset_offer;
    bool should_reset; /* The user has typed "reset". */
    bool raw;          /* pass log lines through unchanged (--log-format json) */
    bool stopping;     /* All nodes are being stopped, for a reset or for the exit. */
    int exit_code;     /* Any value other than EXIT_OK ends the main loop. */
    uint64_t restart_at_us[LOCAL_NODES_MAX]; /* scheduled restart time, or 0 */
    bool is_down[LOCAL_NODES_MAX];           /* not restarted until the user types "start" */
};

/* ---- events of the cluster ------------------------------------------------------------------- */

static bool quotes_machine_conflict(const char *line)
{
    const char *reason = reason_of(ERR_CONFLICT, line);
    return reason != NULL && strcmp(reason, "source_changed") == 0;
}

static void on_line(void *ctx, unsigned node, const char *text)
{
    struct dev *d = ctx;
    if (d->reset_offer == RESET_OFFER_NONE && quotes_machine_conflict(text)) {
        d->reset_offer = RESET_OFFER_DUE;
    }
    if (d->raw) {
        puts(text);
        return;
    }
    const char *id = local_cluster_id(d->cluster, node);
    const char *color = d->cli->color ? local_cluster_color(node) : NULL;
    struct log_line *line = log_line_parse(text);
    if (line == NULL) {
        printf("%s%s%s ", color != NULL ? color : "", id, color != NULL ? "\033[0m" : "");
        output_text(stdout, bytes_of_string(text));
        putchar('\n');
    } else if (d->cli->log_level != NULL || log_line_is_notable(line, milestones)) {
        log_line_print(line, id, color, NULL, stdout);
    }
    log_line_free(line);
}

/* Schedules a restart of a node that was stopped or killed. A node that has failed by itself ends
 * the session. */
static void on_node_exit(void *ctx, unsigned node, int exit_status)
{
    struct dev *d = ctx;
    if (d->stopping || d->is_down[node]) {
        return;
    }
    const char *id = local_cluster_id(d->cluster, node);
    if (exit_status > 0) {
        char errmsg[128];
        snprintf(errmsg, sizeof errmsg, "%s exited with status %d; see its log above", id,
                 exit_status);
        d->exit_code = cli_fail(d->cli, ERR_IO, errmsg, NULL);
        return;
    }
    fflush(stdout);
    fprintf(stderr, "moonkeeper dev: %s was %s; restarting in %d s\n", id,
            exit_status == 0 ? "stopped" : "killed along with its guardian",
            RESTART_DELAY_US / 1000000);
    d->restart_at_us[node] = retry_now_us() + RESTART_DELAY_US;
}

static void on_token(void *ctx, const char *token)
{
    (void)ctx;
    fflush(stdout);
    fprintf(stderr,
            "moonkeeper dev: clients need this token; in a browser, enter it as the password:\n"
            "  export MOONKEEPER_TOKEN=%s\n",
            token);
}

/* ---- typed commands -------------------------------------------------------------------------- */

static void start_node(struct dev *d, unsigned node)
{
    struct errmsg errmsg = {""};
    d->restart_at_us[node] = 0;
    d->is_down[node] = false;
    if (local_cluster_start(d->cluster, node, &errmsg) != ERR_OK) {
        d->exit_code = cli_fail(d->cli, ERR_IO, errmsg.text, NULL);
    }
}

enum fault { FAULT_KILL, FAULT_DOWN, FAULT_PAUSE };

/* An empty ID selects the leader. */
static void begin_fault(struct dev *d, enum fault fault, const char *id)
{
    struct local_cluster *c = d->cluster;
    unsigned followers;
    unsigned node = id[0] == 0 ? local_cluster_leader(c, &followers) : local_cluster_find(c, id);
    if (node == local_cluster_size(c) || !local_cluster_is_running(c, node)) {
        fprintf(stderr, "moonkeeper dev: %s is running\n",
                id[0] != 0 ? "no such node" : "no leader");
        return;
    }
    id = local_cluster_id(c, node);
    if (fault == FAULT_KILL) {
        fprintf(stderr, "moonkeeper dev: sending SIGKILL to %s\n", id);
        local_cluster_kill(c, node, false);
    } else if (fault == FAULT_DOWN) {
        fprintf(stderr, "moonkeeper dev: %s is down until you type \"start\"\n", id);
        d->is_down[node] = true;
        local_cluster_kill(c, node, true);
    } else {
        fprintf(stderr, "moonkeeper dev: %s is paused until you type \"resume\"\n", id);
        local_cluster_pause(c, node, true);
    }
}

/* Resumes nodes after FAULT_PAUSE, or starts them after FAULT_DOWN. An empty ID selects all nodes. */
static void end_fault(struct dev *d, enum fault fault, const char *id)
{
    struct local_cluster *c = d->cluster;
    const unsigned named = local_cluster_find(c, id);
    if (id[0] != 0 && named == local_cluster_size(c)) {
        fprintf(stderr, "moonkeeper dev: there is no such node\n");
        return;
    }
    for (unsigned node = 0; node < local_cluster_size(c); node++) {
        if (id[0] != 0 && node != named) {
            continue;
        }
        if (fault == FAULT_PAUSE) {
            local_cluster_pause(c, node, false);
        } else if (local_cluster_is_running(c, node)) {
            d->is_down[node] = false; /* If it is still exiting, on_node_exit() restarts it. */
        } else {
            start_node(d, node);
        }
    }
}

static void on_input(void *ctx, const char *text)
{
    struct dev *d = ctx;
    char command[16] = "", id[16] = "";
    /* A node that was paused or started during a shutdown would never exit. */
    if (d->stopping || sscanf(text, "%15s %15s", command, id) < 1) {
        return;
    }
    if (strcmp(command, "kill") == 0) {
        begin_fault(d, FAULT_KILL, id);
    } else if (strcmp(command, "down") == 0) {
        begin_fault(d, FAULT_DOWN, id);
    } else if (strcmp(command, "pause") == 0) {
        begin_fault(d, FAULT_PAUSE, id);
    } else if (strcmp(command, "start") == 0) {
        end_fault(d, FAULT_DOWN, id);
    } else if (strcmp(command, "resume") == 0) {
        end_fault(d, FAULT_PAUSE, id);
    } else if (strcmp(text, "reset") == 0) {
        d->should_reset = true;
    } else {
        fprintf(stderr, "moonkeeper dev: type reset, or kill, down, start, pause or resume and "
                        "optionally a node\n");
    }
}

/* ---- main loop ------------------------------------------------------------------------------- */

static void restart_due_nodes(struct dev *d)
{
    for (unsigned i = 0; i < local_cluster_size(d->cluster); i++) {
        if (d->restart_at_us[i] != 0 && retry_now_us() >= d->restart_at_us[i]) {
            start_node(d, i);
        }
    }
}

static void print_banner(const struct dev *d, const struct local_options *o)
{
    const struct local_cluster *c = d->cluster;
    unsigned size = local_cluster_size(c);
    const char *program = d->cli->program;
    printf("moonkeeper dev: %u node%s, data in %s\n", size, size == 1 ? "" : "s",
           local_cluster_data_dir(c));
    if (o->data_dir == NULL) {
        printf("(deleted on exit; use --data-dir to keep it)\n");
    }
    for (unsigned i = 0; i < size; i++) {
        printf("  %s  client %s  http://%s\n", local_cluster_id(c, i), local_cluster_client(c, i),
               local_cluster_http(c, i));
    }
    if (o->is_published) {
        printf("These ports listen on all addresses, without TLS. Their token follows below.\n");
    }
    if (o->settings != NULL) {
        printf("%s has the settings of %s.\n", o->settings->path, o->scripts[0]);
    } else if (o->config != NULL && o->scripts_count > 0) {
        printf("%s configures the nodes, not an app.\n", o->config);
    }
    const char *client = local_cluster_client(c, 0);
    char flag[ADDRESS_TEXT_MAX + 8] = ""; /* The default endpoint needs no flag. */
    if (strcmp(client, CLIENT_DEFAULT_ENDPOINT) != 0) {
        snprintf(flag, sizeof flag, " -e %s", client);
    }
    printf("\n"
           "In another terminal:\n"
           "  %s status%s\n"
           "  %s kv set greeting hello%s\n"
           "  %s kv get greeting%s\n"
           "and in a browser: http://%s\n"
           "Type \"kill\" to kill the leader or \"kill n2\" to kill n2. Likewise, \"down\" fails a "
           "host\n"
           "until \"start\", and \"pause\" suspends a node until \"resume\". Ctrl-C stops all "
           "nodes.\n\n",
           program, flag, program, flag, program, flag, local_cluster_http(c, 0));
    fflush(stdout);
}

static void start_nodes(struct dev *d)
{
    d->stopping = false;
    for (unsigned i = 0; i < local_cluster_size(d->cluster); i++) {
        start_node(d, i);
    }
}

static void stop_nodes(struct dev *d)
{
    d->stopping = true;
    local_cluster_stop(d->cluster);
    /* A second interrupt ends the wait. */
    while (local_cluster_running(d->cluster) > 0 && interrupt_count() < 2) {
        local_cluster_pump(d->cluster, PUMP_MS);
        fflush(stdout);
    }
}

static void reset_cluster(struct dev *d)
{
    fprintf(stderr, "moonkeeper dev: starting again with empty data\n");
    stop_nodes(d);
    d->should_reset = false;
    d->reset_offer = RESET_OFFER_NONE;
    if (interrupt_count() == 0) {
        local_cluster_erase(d->cluster);
        start_nodes(d);
    }
}

/* If the settings have become invalid, the nodes keep running with the previous ones. */
static void reload_scripts(struct dev *d)
{
    fprintf(stderr, "moonkeeper dev: a file has changed; reloading\n");
    d->reset_offer = RESET_OFFER_NONE;
    int exit_code = EXIT_OK;
    if (d->settings.path != NULL) {
        exit_code = app_settings_load(d->cli, &d->settings);
        if (exit_code == EXIT_OK) {
            exit_code = app_settings_check(d->cli, &d->settings);
        }
    }
    /* This is needed even after an error, so that a correction in a new file is noticed. */
    script_watch_update(&d->watch);
    struct errmsg errmsg = {""};
    if (exit_code == EXIT_OK && local_cluster_reload(d->cluster, &errmsg) != ERR_OK) {
        d->exit_code = cli_fail(d->cli, ERR_IO, errmsg.text, NULL);
    }
}

static void run(struct dev *d)
{
    start_nodes(d);
    while (d->exit_code == EXIT_OK && interrupt_count() == 0) {
        local_cluster_pump(d->cluster, PUMP_MS);
        fflush(stdout);
        if (script_watch_poll(&d->watch)) {
            reload_scripts(d);
        }
        restart_due_nodes(d);
        if (d->should_reset) {
            reset_cluster(d);
        } else if (d->reset_offer == RESET_OFFER_DUE) {
            fprintf(stderr, "moonkeeper dev: a state machine has changed without a new version; "
                            "type \"reset\" to delete all data and start again with it\n");
            d->reset_offer = RESET_OFFER_PRINTED;
        }
    }
    stop_nodes(d);
}

/* ---- subcommand ------------------------------------------------------------------------------ */

/* Validates the configuration file, ignoring its data_dir. */
static int check_node_config(const struct cli *cli, const char *path)
{
    const bool for_dev = true;
    struct buffer notes = {0};
    int exit_code = check_config(cli, path, for_dev, &notes);
    buffer_close(&notes);
    return exit_code;
}

static int check_files(const struct cli *cli, const struct local_options *o)
{
    if (o->config != NULL) {
        int exit_code = check_node_config(cli, o->config);
        if (exit_code != EXIT_OK) {
            return exit_code;
        }
    }
    for (unsigned i = 0; i < o->scripts_count; i++) {
        struct errmsg errmsg = {""};
        enum err e = script_check(o->scripts[i], &errmsg);
        if (e == ERR_OK) {
            e = settings_file_check_is_script(o->scripts[i], &errmsg);
        }
        if (e != ERR_OK) {
            return cli_fail(cli, e, errmsg.text, NULL);
        }
    }
    return EXIT_OK;
}

/* Decides whether the --config file configures the nodes or the only script. In the latter case,
 * moves it from o->config to o->settings and checks it. */
static int adopt_settings(struct dev *d, struct local_options *o)
{
    if (o->config == NULL || o->scripts_count != 1) {
        return EXIT_OK;
    }
    d->settings = (struct app_settings){.source = &d->sources[0], .path = o->config};
    int exit_code = app_settings_load(d->cli, &d->settings);
    if (exit_code != EXIT_OK || app_settings_are_for_nodes(&d->settings)) {
        d->settings.path = NULL;
        return exit_code;
    }
    o->config = NULL;
    o->settings = &d->settings;
    return app_settings_check(d->cli, &d->settings);
}

static int open_and_run(struct dev *d, const struct local_options *o)
{
    interrupt_watch();
    struct errmsg errmsg = {""};
    enum err e = local_cluster_open(o, &d->cluster, &errmsg);
    if (e != ERR_OK) {
        return cli_fail(d->cli, e, errmsg.text, "Specify a different --data-dir");
    }
    if (!d->raw) {
        print_banner(d, o);
    }
    script_watch_init(&d->watch, o);
    run(d);
    script_watch_close(&d->watch);
    local_cluster_close(d->cluster);
    return d->exit_code;
}

/* Opens the sources that the arguments name, checks all files, and runs the cluster. */
static int check_and_run(struct dev *d, struct local_options options, char **arguments)
{
    char *scripts[SCRIPTS_MAX];
    const char *names[SCRIPTS_MAX];
    for (unsigned i = 0; i < options.scripts_count; i++) {
        int exit_code = app_source_open(d->cli, arguments[i], &d->sources[i]);
        if (exit_code != EXIT_OK) {
            return exit_code;
        }
        scripts[i] = d->sources[i].script;
        names[i] = d->sources[i].name;
    }
    options.scripts = scripts;
    options.names = names;
    int exit_code = adopt_settings(d, &options);
    if (exit_code != EXIT_OK) {
        return exit_code;
    }
    exit_code = check_files(d->cli, &options);
    if (exit_code != EXIT_OK) {
        return exit_code;
    }
    return open_and_run(d, &options);
}

int cmd_dev(struct cli *cli, int argc, char **argv)
{
    const char *nodes = NULL, *port = NULL, *data_dir = NULL, *config = NULL;
    bool is_published = false;
    const struct flag flags[] = {
        {"config", 'c', "FILE", "settings of the only script, or a node configuration", &config,
         NULL},
        {"nodes", 'n', "N", "number of nodes (default: 3)", &nodes, NULL},
        {"port", 'p', "PORT", "first client port, +10 per node (default: 7117)", &port, NULL},
        {"data-dir", 0, "DIR", "persistent data directory (default: temporary)", &data_dir, NULL},
        {"publish", 0, NULL,
         "accept clients on all addresses, with a token but without TLS (for containers)", NULL,
         &is_published},
    };
    const struct usage usage = {
        .synopsis = "dev [--nodes N] [-c FILE] [SCRIPT.lua|DIR|bundled:NAME ...]",
        .description =
            "Run a local cluster in the foreground, with the given scripts on every node. A script "
            "is reloaded when it, one of its modules or the configuration file changes. The IDs, "
            "addresses and data_dir of a node configuration are ignored.\n\n"
            "The terminal shows the output of apps, warnings, errors and a few milestones. To see "
            "all messages of the nodes, pass --log-level info.\n\n"
            "An app in DIR has the NAME of that directory. Its main script is init.lua, main.lua "
            "or NAME.lua.\n\n"
            "Type \"kill\" to crash the leader, which restarts at once. \"down\" imitates the "
            "failure of its host until you type \"start\", and \"pause\" suspends it until you "
            "type \"resume\". To select another node, add its ID, as in \"down n2\".\n\n"
            "Type \"reset\" to start again with empty data, for example after editing a state "
            "machine without changing its version.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
        .arguments_max = SCRIPTS_MAX,
    };
    int exit_code;
    int count = cli_parse(cli, argc, argv, &usage, &exit_code);
    if (count < 0) {
        return exit_code;
    }
    unsigned nodes_count = 3, base_port = DEFAULT_CLIENT_PORT;
    if (nodes != NULL && !local_cluster_parse_nodes(nodes, &nodes_count)) {
        return cli_usage_error(cli, "invalid --nodes \"%s\": must be between 1 and %d", nodes,
                               LOCAL_NODES_MAX);
    }
    if (port != NULL && !local_cluster_parse_port(port, &base_port)) {
        return cli_usage_error(cli, "invalid --port \"%s\": must be between %d and %d", port,
                               LOCAL_BASE_PORT_MIN, LOCAL_BASE_PORT_MAX);
    }
    struct dev d = {.cli = cli,
                    .raw = cli->log_format != NULL && strcmp(cli->log_format, "json") == 0};
    const struct local_options options = {
        .nodes = nodes_count,
        .base_port = (uint16_t)base_port,
        .data_dir = data_dir,
        .config = config,
        .scripts_count = (unsigned)count,
        .log_level = cli->log_level,
        .is_published = is_published,
        .on_token = on_token,
        .on_line = on_line,
        .on_exit = on_node_exit,
        .on_input = on_input,
        .ctx = &d,
    };
    exit_code = check_and_run(&d, options, argv);
    app_settings_close(&d.settings);
    for (int i = 0; i < count; i++) {
        app_source_close(&d.sources[i]);
    }
    return exit_code;
}
