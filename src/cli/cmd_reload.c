/* moonkeeper reload: reloads a node's scripts. */
#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "cli/cli.h"
#include "cli/client.h"
#include "cli/table.h"
#include "wire/view.h"

static bool has_failed(struct bytes app)
{
    char outcome[16];
    return strcmp(view_text(app, "outcome", outcome, sizeof outcome), "failed") == 0;
}

static void add_rows(const char *node, struct bytes apps, struct table *t)
{
    for (uint32_t i = 0; i < view_count(apps); i++) {
        struct bytes app = view_at(apps, i);
        char text[64];
        uint64_t generation = view_u64(app, "generation");
        table_cell(t, TABLE_PLAIN, "%s", node);
        table_cell(t, TABLE_PLAIN, "%s", view_text(app, "app", text, sizeof text));
        table_cell(t, has_failed(app) ? TABLE_BAD : TABLE_GOOD, "%s",
                   view_text(app, "outcome", text, sizeof text));
        if (generation > 0) {
            table_cell(t, TABLE_PLAIN, "%" PRIu64, generation);
        } else {
            table_cell(t, TABLE_PLAIN, "-");
        }
    }
}

static void print_restart(struct bytes keys)
{
    if (view_count(keys) == 0) {
        return;
    }
    printf("Changed settings that require a restart: ");
    for (uint32_t i = 0; i < view_count(keys); i++) {
        char key[64];
        printf("%s%s", i > 0 ? ", " : "", view_as_text(view_at(keys, i), key, sizeof key));
    }
    printf("\n");
}

/* Reports applications that failed to reload. Returns the exit code. */
static int report_failures(const struct cli *cli, struct bytes apps)
{
    int exit_code = EXIT_OK;
    for (uint32_t i = 0; i < view_count(apps); i++) {
        struct bytes app = view_at(apps, i);
        char name[64], error[1024];
        struct buffer text = {0};
        if (!has_failed(app)) {
            continue;
        }
        view_text(app, "app", name, sizeof name);
        view_text(app, "error", error, sizeof error);
        if (view_u64(app, "generation") > 0) {
            buffer_add_format(&text,
                              "application \"%s\": %s; generation %" PRIu64 " is still running",
                              name, error, view_u64(app, "generation"));
        } else {
            buffer_add_format(&text, "application \"%s\" is not running: %s", name, error);
        }
        exit_code = cli_fail(cli, ERR_INVALID, buffer_text(&text), NULL);
        buffer_close(&text);
    }
    return exit_code == EXIT_OK ? EXIT_OK : EXIT_ERROR;
}

static int reload_node(void *ctx, const struct cli *cli, const char *id)
{
    (void)ctx;
    struct buffer result = {0};
    int exit_code = client_request(cli, "reload", bytes_of(NULL, 0), &result);
    struct bytes reply = buffer_bytes(&result), apps = view_get(reply, "apps");
    if (exit_code == EXIT_OK && cli->output != OUTPUT_TABLE) {
        exit_code = client_print(cli, reply);
    } else if (exit_code == EXIT_OK && view_count(apps) > 0) {
        struct table *t = table_new("NODE|APP|OUTCOME|>GENERATION", cli->color);
        add_rows(id, apps, t);
        table_print(t, stdout);
        table_free(t);
        print_restart(view_get(reply, "restart"));
    } else if (exit_code == EXIT_OK) {
        printf("%s runs no scripts; its configuration file lists none under apps.\n", id);
        print_restart(view_get(reply, "restart"));
    }
    if (exit_code == EXIT_OK) {
        exit_code = report_failures(cli, apps);
    }
    buffer_close(&result);
    return exit_code;
}

/* Reloads the first reachable endpoint. */
static int reload_one(const struct cli *cli)
{
    char id[64];
    struct buffer status = {0};
    int exit_code = client_request(cli, "status", bytes_of(NULL, 0), &status);
    if (exit_code == EXIT_OK) {
        view_text(buffer_bytes(&status), "id", id, sizeof id);
        exit_code = reload_node(NULL, cli, id);
    }
    buffer_close(&status);
    return exit_code;
}

int cmd_reload(struct cli *cli, int argc, char **argv)
{
    bool all = false;
    const struct flag flags[] = {
        {"all", 'a', NULL, "reload every node, one at a time", NULL, &all},
    };
    const struct usage usage = {
        .synopsis = "reload [--all]",
        .description =
            "Reread the contacted node's configuration file and reload its scripts, like SIGHUP.\n"
            "If a script fails to load, the old version keeps running and the exit code is 1.\n"
            "Waits up to --timeout for work in progress. See lua/REFERENCE.md for the state\n"
            "that is preserved across a reload.",
        .flags = flags,
        .flags_count = 1,
    };
    int exit_code;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    /* Reloading a slow script can take several seconds; see script/reload.c. */
    enum { TIMEOUT_MS = 30000 };
    cli->timeout_ms = cli->timeout_ms < TIMEOUT_MS ? TIMEOUT_MS : cli->timeout_ms;
    return all ? client_each_member(cli, reload_node, NULL) : reload_one(cli);
}
