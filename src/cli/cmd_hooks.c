/* moonkeeper hooks: lists script hooks and their statistics. */
#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "cli/apps.h"
#include "cli/cli.h"
#include "cli/client.h"
#include "cli/table.h"
#include "wire/view.h"

struct listing {
    struct table *table;
    uint32_t hooks, apps, nodes;
    struct buffer names;    /* nodes that replied: "n1, n2" */
    struct buffer statuses; /* concatenated status replies */
};

static void add_rows(struct listing *l, const char *node, struct bytes hooks)
{
    for (uint32_t i = 0; i < view_count(hooks); i++) {
        struct bytes h = view_at(hooks, i);
        static const char *const texts[] = {"app", "event", "name"};
        struct table *t = l->table;
        char text[128];
        l->hooks++;
        table_cell(t, TABLE_PLAIN, "%s", node);
        for (size_t j = 0; j < 3; j++) {
            table_cell(t, TABLE_PLAIN, "%s", view_text(h, texts[j], text, sizeof text));
        }
        bool is_while_leader =
            strcmp(view_text(h, "event", text, sizeof text), "while_leader") == 0;
        bool on = strcmp(view_text(h, "state", text, sizeof text), "on") == 0;
        uint64_t errors = view_u64(h, "errors");
        table_cell(t, on ? TABLE_GOOD : TABLE_BAD, "%s", text);
        table_cell(t, TABLE_PLAIN, "%" PRIu64, view_u64(h, "calls"));
        table_cell(t, errors > 0 ? TABLE_WARN : TABLE_PLAIN, "%" PRIu64, errors);
        table_cell(t, TABLE_PLAIN, "%" PRIu64, view_u64(h, "lag"));
        if (is_while_leader) { /* This hook runs for the whole leadership, so it has no latency. */
            table_cell(t, TABLE_PLAIN, "-");
        } else {
            table_cell(t, TABLE_PLAIN, "%.1f", (double)view_u64(h, "p99_us") / 1e3);
        }
        table_cell(t, TABLE_PLAIN, "%" PRIu64, view_u64(h, "dropped"));
    }
}

/* Explains why the list is empty and how to add a hook. */
static void print_empty_hint(struct listing *l)
{
    if (l->apps == 0) {
        printf("%s run%s no scripts. Add one under apps in the configuration file:\n"
               "    apps = { { name = \"demo\", script = \"demo.lua\" } },\n"
               "or try one in a local cluster: moonkeeper dev demo.lua\n",
               buffer_text(&l->names), l->nodes == 1 ? "s" : "");
    } else {
        printf("The scripts have no hooks. A script adds one with mk.on:\n"
               "    local mk = require \"moonkeeper\"\n"
               "    mk.on(\"leader_elected\", function(ev) mk.log.info(ev.leader_id) end)\n");
    }
}

static int query_node(void *ctx, const struct cli *cli, const char *id)
{
    struct listing *l = ctx;
    struct buffer hooks = {0};
    int exit_code = client_request(cli, "hooks", bytes_of(NULL, 0), &hooks);
    if (exit_code == EXIT_OK) {
        add_rows(l, id, buffer_bytes(&hooks));
        struct buffer status = {0};
        exit_code = client_request(cli, "status", bytes_of(NULL, 0), &status);
        if (exit_code == EXIT_OK) {
            l->apps += view_count(view_get(buffer_bytes(&status), "apps"));
            buffer_add_bytes(&l->statuses, buffer_bytes(&status));
            buffer_add_format(&l->names, "%s%s", l->nodes++ > 0 ? ", " : "", id);
        }
        buffer_close(&status);
    }
    buffer_close(&hooks);
    return exit_code;
}

static int print_all(const struct cli *cli)
{
    struct listing l = {
        .table = table_new("NODE|APP|EVENT|HOOK|STATE|>CALLS|>ERRORS|>LAG|>P99 MS|>DROPPED",
                           cli->color)};
    int exit_code = client_each_member(cli, query_node, &l);
    if (l.hooks > 0) {
        table_print(l.table, stdout);
    } else if (l.nodes > 0) {
        print_empty_hint(&l);
    }
    apps_print_failed(cli, buffer_bytes(&l.statuses));
    table_free(l.table);
    buffer_close(&l.names);
    buffer_close(&l.statuses);
    return exit_code;
}

int cmd_hooks(struct cli *cli, int argc, char **argv)
{
    const struct usage usage = {
        .synopsis = "hooks",
        .description =
            "List the script hooks on all nodes, with call and error counts. With -o json,\n"
            "list only the hooks on the contacted node.",
    };
    int exit_code;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    if (cli->output == OUTPUT_TABLE) {
        return print_all(cli);
    }
    struct buffer result = {0};
    exit_code = client_request(cli, "hooks", bytes_of(NULL, 0), &result);
    if (exit_code == EXIT_OK) {
        exit_code = client_print(cli, buffer_bytes(&result));
    }
    buffer_close(&result);
    return exit_code;
}
