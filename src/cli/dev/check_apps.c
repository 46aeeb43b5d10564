#include "cli/dev/check_apps.h"

#include <limits.h>
#include <stdio.h>
#include <string.h>

#include "base/alloc.h"
#include "node/options.h"
#include "os/loop.h"
#include "os/system_entropy.h"
#include "os/system_zones.h"
#include "wire/view.h"
#include "wire/writer.h"

static void report_error(const struct cli *cli, enum err e, const char *path, const char *app,
                         struct bytes line)
{
    struct buffer text = {0};
    buffer_add_format(&text, "%s: application %s: %.*s", path, app, (int)line.size,
                      (const char *)line.data);
    cli_fail(cli, e, buffer_text(&text), NULL);
    buffer_close(&text);
}

/* Reports each line as a separate error. */
static void report_errors(const struct cli *cli, enum err e, const char *path, const char *app,
                          const char *lines)
{
    while (lines != NULL) {
        const char *end = strchr(lines, '\n');
        size_t size = end != NULL ? (size_t)(end - lines) : strlen(lines);
        report_error(cli, e, path, app, bytes_of(lines, size));
        lines = end != NULL ? end + 1 : NULL;
    }
}

static void add_unchecked_note(const struct config_app *app,
                               const struct script_check_result *checked, struct buffer *notes)
{
    if (checked->declared) {
        return;
    }
    if (checked->blocked) {
        buffer_add_format(
            notes,
            "  %s: checked up to its first wait%s; settings declared later are not checked\n",
            app->name, checked->location);
    } else if (buffer_bytes(&app->config).size > 0) {
        buffer_add_format(
            notes, "  %s: settings not checked: the script does not call mk.config.declare\n",
            app->name);
    }
}

static const char *text_or(const char *text, const char *placeholder)
{
    return text != NULL && text[0] != 0 ? text : placeholder;
}

/* Runs the main chunk of an app. Placeholders replace the missing fields of node, because
 * mk.info() always has them on a real node. */
static enum err dry_run(const struct script_app *app, const struct script_node *node,
                        const struct script_limits *limits, struct script_check_result *out)
{
    const struct clock_port clock = loop_clock();
    const struct script_check check = {
        .app = *app,
        .node = {.id = text_or(node->id, "n1"),
                 .addr = text_or(node->addr, "127.0.0.1:7118"),
                 .version = MK_VERSION,
                 .cluster = text_or(node->cluster, "moonkeeper"),
                 .election_ms = node->election_ms},
        .limits = *limits,
        .clock = &clock,
        .entropy = system_entropy(),
        .zones = system_zones(),
    };
    return script_check_app(&check, out);
}

enum err check_app(const struct script_app *app, struct script_check_result *out)
{
    return dry_run(app, &(struct script_node){0}, &(struct script_limits){0}, out);
}

static void print_findings(const struct script_check_result *checked)
{
    struct buffer out = {0};
    bool has_policy = checked->policy.size > 0;
    write_map(&out, has_policy ? 2 : 1);
    if (has_policy) {
        write_text(&out, "policy");
        buffer_add_bytes(&out, buffer_bytes(&checked->policy));
    }
    write_text(&out, "work");
    write_array(&out, checked->work.count);
    buffer_add_bytes(&out, buffer_bytes(&checked->work.values));
    fwrite(out.data, 1, out.size, stdout);
    buffer_close(&out);
}

int check_bundle(const struct cli *cli)
{
    struct buffer input = {0};
    int exit_code = cli_read_argument(cli, "-", &input);
    if (exit_code == EXIT_OK) {
        struct bytes bundle = buffer_bytes(&input);
        char name[SCRIPT_NAME_MAX], id[SCRIPT_NAME_MAX], cluster[SCRIPT_NAME_MAX], path[PATH_MAX];
        const struct script_node node = {.id = view_text(bundle, "node", id, sizeof id),
                                         .cluster =
                                             view_text(bundle, "cluster", cluster, sizeof cluster),
                                         .election_ms = view_u64(bundle, "election_ms")};
        const struct script_app app = {.name = view_text(bundle, "name", name, sizeof name),
                                       .kind = SCRIPT_APP_DEPLOYED,
                                       .path = view_text(bundle, "path", path, sizeof path),
                                       .files = view_get(bundle, "files"),
                                       .config = view_get(bundle, "config")};
        struct script_check_result checked;
        const struct script_limits limits = {.memory_bytes = view_u64(bundle, "memory_bytes")};
        exit_code = cli_exit_code(dry_run(&app, &node, &limits, &checked));
        fputs(buffer_text(&checked.error), stderr);
        print_findings(&checked);
        script_check_result_close(&checked);
    }
    buffer_close(&input);
    return exit_code;
}

int check_apps(const struct cli *cli, const char *path, const struct config *config, bool is_strict,
               struct buffer *notes)
{
    const struct script_node node = {.id = config->id,
                                     .addr = config->address,
                                     .cluster = config->cluster,
                                     .election_ms = config_election_ms(config)};
    const struct script_limits limits = config_script_limits(config);
    int exit_code = EXIT_OK;
    for (uint32_t i = 0; i < config->apps_count; i++) {
        const struct config_app *app = &config->apps[i];
        const struct script_app spec = {.name = app->name,
                                        .path = app->script,
                                        .config = buffer_bytes(&app->config),
                                        .lua_path_extra = app->lua_path,
                                        .lint = true,
                                        .lint_strictly = is_strict};
        struct script_check_result checked;
        enum err e = dry_run(&spec, &node, &limits, &checked);
        if (e == ERR_OK) {
            add_unchecked_note(app, &checked, notes);
        } else {
            report_errors(cli, e, path, app->name, buffer_text(&checked.error));
            int code = checked.config_invalid ? EXIT_USAGE : EXIT_ERROR;
            exit_code = exit_code != EXIT_OK ? exit_code : code;
        }
        script_check_result_close(&checked);
    }
    return exit_code;
}

/* Settings that `dev` overrides. */
static const char dev_overrides[] =
    "return { cluster = 'dev', id = 'n1', client = '127.0.0.1:7117',\n"
    "  members = { { id = 'n1', peer = '127.0.0.1:7118' } } }";

/* Fills in placeholders for settings that normally come from flags or the data directory. */
static enum err fill_placeholders(struct config *c, struct errmsg *errmsg)
{
    enum err e = ERR_OK;
    if (c->cluster == NULL) {
        c->cluster = alloc_string("lint");
    }
    if (c->id == NULL) {
        e = config_set(c, "id", c->members_count > 0 ? c->members[0].id : "n1", errmsg);
    }
    if (e == ERR_OK && c->peer == NULL && c->members_count == 0) {
        e = config_set(c, "peer", "127.0.0.1:7118", errmsg);
    }
    return e != ERR_OK ? e : config_set(c, "data_dir", ".", errmsg);
}

int check_config(const struct cli *cli, const char *path, bool for_dev, struct buffer *notes)
{
    struct config config;
    struct errmsg errmsg = {""};
    enum err e = (for_dev ? config_load_partial : config_load)(path, &config, &errmsg);
    if (e == ERR_OK && for_dev) {
        e = config_overlay_text(path, bytes_of_string(dev_overrides), &config, &errmsg);
    }
    e = e != ERR_OK ? e : fill_placeholders(&config, &errmsg);
    e = e != ERR_OK ? e : config_check(&config, &errmsg);
    int exit_code = e == ERR_OK ? check_apps(cli, path, &config, true, notes)
                                : cli_fail(cli, e, errmsg.text, NULL);
    config_close(&config);
    return e == ERR_INVALID ? EXIT_USAGE : exit_code;
}

enum err check_script(const char *path, struct buffer *notes, struct errmsg *errmsg)
{
    enum err e = script_check(path, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    char name[SCRIPT_NAME_MAX];
    script_default_name(path, name);
    const struct script_app app = {.name = name, .path = path, .lint = true, .lint_strictly = true};
    struct script_check_result checked;
    e = check_app(&app, &checked);
    if (e != ERR_OK && checked.config_incomplete) {
        buffer_add_format(notes, "%s", buffer_text(&checked.error));
        e = ERR_OK;
    }
    if (e != ERR_OK) {
        const char *text = buffer_text(&checked.error);
        bool named = strncmp(text, path, strlen(path)) == 0;
        err_format(errmsg, e, "%s%s%s", named ? "" : path, named ? "" : ": ", text);
    }
    script_check_result_close(&checked);
    return e;
}
