#include "cli/dev/check_apps.h"

#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>

#include "base/alloc.h"
#include "base/text.h"
#include "config/settings_file.h"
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
    buffer_add_format(&text, "%s: app %s: %.*s", path, app, (int)line.size,
                      (const char *)line.data);
    cli_fail(cli, e, buffer_text(&text), NULL);
    buffer_close(&text);
}

void check_report_errors(const struct cli *cli, enum err e, const char *path, const char *app,
                         const char *lines)
{
    while (lines != NULL) {
        const char *end = strchr(lines, '\n');
        size_t size = end != NULL ? (size_t)(end - lines) : strlen(lines);
        report_error(cli, e, path, app, bytes_of(lines, size));
        lines = end != NULL ? end + 1 : NULL;
    }
}

/* Appends a line to notes if the script declared no schema during the check, and its settings may
 * therefore contain errors. */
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

/* ---- dry runs -------------------------------------------------------------------------------- */

/* Copies value, unless it is NULL, into a text that is still empty. */
static void copy_if_empty(char *text, size_t capacity, const char *value)
{
    if (text[0] == 0 && value != NULL) {
        text_copy(text, capacity, value);
    }
}

/* The node and the cluster that a main chunk sees. A zeroed environment has only placeholders. */
struct environment {
    char id[SCRIPT_NAME_MAX], addr[SCRIPT_ADDRESS_MAX], cluster[SCRIPT_NAME_MAX];
    uint64_t election_ms;
    uint64_t stall_tolerance_ms;
    struct script_limits limits;
    struct script_view view;
};

static void add_voter(struct script_view *view, const struct config_member *member)
{
    struct script_peer *peer = &view->peers[view->peers_count++];
    *peer = (struct script_peer){.voter = true, .online = true, .reachable = true};
    text_copy(peer->id, sizeof peer->id, member->id);
    text_copy(peer->addr, sizeof peer->addr, member->peer);
    view->quorum = view->peers_count / 2 + 1;
}

/* Fills in the view from the "status" and "members" of an encoded environment. Omits the readiness
 * and the lease of a leader, because a check must not act as one. */
static void decode_view(struct bytes encoded, struct script_view *view)
{
    const struct bytes status = view_get(encoded, "status"), members = view_get(encoded, "members");
    char role[SCRIPT_NAME_MAX];
    view_text(status, "role", role, sizeof role);
    for (enum script_role known = SCRIPT_FOLLOWER; known <= SCRIPT_LEARNER; known++) {
        if (strcmp(role, script_role_name(known)) == 0) {
            view->role = known;
        }
    }
    view_text(status, "leader_id", view->leader_id, sizeof view->leader_id);
    view_text(status, "leader_addr", view->leader_addr, sizeof view->leader_addr);
    view->term = view_u64(status, "term");
    view->commit_index = view_u64(status, "commit_index");
    view->last_applied = view_u64(status, "last_applied");
    view->last_index = view_u64(status, "last_index");
    view->quorum = (uint32_t)view_u64(status, "quorum");
    for (uint32_t i = 0; i < view_count(members) && i < SCRIPT_PEERS_MAX; i++) {
        const struct bytes member = view_at(members, i);
        struct script_peer *peer = &view->peers[view->peers_count++];
        view_text(member, "id", peer->id, sizeof peer->id);
        view_text(member, "addr", peer->addr, sizeof peer->addr);
        view_text(member, "http", peer->http, sizeof peer->http);
        peer->voter = view_bool(member, "voter");
        peer->online = peer->reachable = view_bool(member, "online");
    }
}

/* Fills the gaps in env, because a real node always has a name and an address, and is a member of
 * its cluster. */
static void complete_environment(struct environment *env)
{
    copy_if_empty(env->id, sizeof env->id, "n1");
    copy_if_empty(env->addr, sizeof env->addr, "127.0.0.1:7118");
    copy_if_empty(env->cluster, sizeof env->cluster, "moonkeeper");
    if (env->view.peers_count == 0) {
        add_voter(&env->view, &(struct config_member){.id = env->id, .peer = env->addr});
    }
}

/* Runs the main chunk of an app in a complete environment, and prints any warnings. */
static enum err dry_run(const struct script_app *app, struct environment *env,
                        struct script_check_result *out)
{
    const struct clock_port clock = loop_clock();
    const struct script_check check = {
        .app = *app,
        .node = {.id = env->id,
                 .addr = env->addr,
                 .version = MK_VERSION,
                 .cluster = env->cluster,
                 .election_ms = env->election_ms,
                 .stall_tolerance_ms = env->stall_tolerance_ms},
        .view = &env->view,
        .limits = env->limits,
        .clock = &clock,
        .entropy = system_entropy(),
        .zones = system_zones(),
    };
    const enum err e = script_check_app(&check, out);
    fputs(buffer_text(&out->warnings), stderr);
    return e;
}

enum err check_app(const struct script_app *app, struct bytes environment,
                   struct script_check_result *out)
{
    struct environment env = {.election_ms = view_u64(environment, "election_ms"),
                              .stall_tolerance_ms = view_u64(environment, "stall_tolerance_ms"),
                              .limits = {.memory_bytes = view_u64(environment, "memory_bytes")}};
    view_text(environment, "node", env.id, sizeof env.id);
    view_text(environment, "addr", env.addr, sizeof env.addr);
    view_text(environment, "cluster", env.cluster, sizeof env.cluster);
    decode_view(environment, &env.view);
    complete_environment(&env);
    return dry_run(app, &env, out);
}

/* Writes the MessagePack map that check_bundle() returns on stdout. */
static void print_findings(const struct script_check_result *checked)
{
    struct buffer out = {0};
    bool has_policy = checked->policy.size > 0;
    write_map(&out, has_policy ? 4 : 3);
    write_bool_field(&out, "has_rejected_settings", checked->config_rejected);
    if (has_policy) {
        write_text(&out, "policy");
        buffer_add_bytes(&out, buffer_bytes(&checked->policy));
    }
    write_text(&out, "work");
    write_array(&out, checked->work.count);
    buffer_add_bytes(&out, buffer_bytes(&checked->work.values));
    write_text(&out, "filters");
    write_array(&out, checked->filters.count);
    buffer_add_bytes(&out, buffer_bytes(&checked->filters.values));
    fwrite(out.data, 1, out.size, stdout);
    buffer_close(&out);
}

int check_bundle(const struct cli *cli)
{
    struct buffer input = {0};
    int exit_code = cli_read_argument(cli, "-", &input);
    if (exit_code == EXIT_OK) {
        struct bytes bundle = buffer_bytes(&input);
        char name[SCRIPT_NAME_MAX], path[PATH_MAX];
        const struct script_app app = {.name = view_text(bundle, "name", name, sizeof name),
                                       .kind = SCRIPT_APP_DEPLOYED,
                                       .path = view_text(bundle, "path", path, sizeof path),
                                       .secrets =
                                           view_bool(bundle, "has_secrets") ? "a secret" : NULL,
                                       .files = view_get(bundle, "files"),
                                       .config = view_get(bundle, "config")};
        struct script_check_result checked;
        /* The same map also has the fields of the environment. */
        exit_code = cli_exit_code(check_app(&app, bundle, &checked));
        fputs(buffer_text(&checked.error), stderr);
        print_findings(&checked);
        script_check_result_close(&checked);
    }
    buffer_close(&input);
    return exit_code;
}

/* ---- configuration files --------------------------------------------------------------------- */

static void init_environment(struct environment *env, const struct config *config)
{
    *env = (struct environment){.election_ms = config_election_ms(config),
                                .stall_tolerance_ms = config->stall_tolerance_ms,
                                .limits = config_script_limits(config)};
    copy_if_empty(env->id, sizeof env->id, config->id);
    copy_if_empty(env->addr, sizeof env->addr, config->address);
    copy_if_empty(env->cluster, sizeof env->cluster, config->cluster);
    for (uint32_t i = 0; i < config->members_count && i < SCRIPT_PEERS_MAX; i++) {
        add_voter(&env->view, &config->members[i]);
    }
    complete_environment(env);
}

int check_apps(const struct cli *cli, const char *path, const struct config *config, bool is_strict,
               struct buffer *notes)
{
    struct environment env;
    init_environment(&env, config);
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
        enum err e = dry_run(&spec, &env, &checked);
        if (e == ERR_OK) {
            add_unchecked_note(app, &checked, notes);
        } else {
            check_report_errors(cli, e, path, app->name, buffer_text(&checked.error));
            int code = checked.config_invalid ? EXIT_USAGE : EXIT_ERROR;
            if (exit_code == EXIT_OK) {
                exit_code = code;
            }
        }
        script_check_result_close(&checked);
    }
    return exit_code;
}

/* Settings that `dev` overrides. */
static const char dev_overrides[] =
    "return { cluster = 'dev', id = 'n1', client = '127.0.0.1:7117',\n"
    "  members = { { id = 'n1', peer = '127.0.0.1:7118' } } }";

static enum err load_dev_config(const char *path, struct config *out, struct errmsg *errmsg)
{
    enum err e = config_load_partial(path, out, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    return config_overlay_text(path, bytes_of_string(dev_overrides), out, errmsg);
}

/* Fills in placeholders for settings that normally come from flags or the data directory. */
static enum err complete_config(struct config *c, struct errmsg *errmsg)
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
    if (e != ERR_OK) {
        return e;
    }
    return config_set(c, "data_dir", ".", errmsg);
}

int check_config(const struct cli *cli, const char *path, bool for_dev, struct buffer *notes)
{
    struct config config;
    struct errmsg errmsg = {""};
    int exit_code;
    enum err e =
        for_dev ? load_dev_config(path, &config, &errmsg) : config_load(path, &config, &errmsg);
    if (e != ERR_OK) {
        goto fail;
    }
    e = complete_config(&config, &errmsg);
    if (e != ERR_OK) {
        goto fail;
    }
    e = config_check(&config, &errmsg);
    if (e != ERR_OK) {
        goto fail;
    }
    exit_code = check_apps(cli, path, &config, true, notes);
    config_close(&config);
    return exit_code;

fail:
    exit_code = cli_fail(cli, e, errmsg.text, settings_file_suggest_commands(path));
    config_close(&config);
    return e == ERR_INVALID ? EXIT_USAGE : exit_code;
}

/* ---- single scripts -------------------------------------------------------------------------- */

static int report_script_error(const struct cli *cli, enum err e, const char *path,
                               const char *error, bool lacks_module)
{
    struct buffer text = {0};
    if (strncmp(error, path, strlen(path)) != 0) {
        buffer_add_format(&text, "%s: ", path);
    }
    buffer_add_format(&text, "%s", error);
    const char *hint = NULL;
    if (lacks_module) {
        hint = "Add the module to the app. If a node's lua_path provides it, pass the node's "
               "configuration with -c FILE";
    }
    int exit_code = cli_fail(cli, e, buffer_text(&text), hint);
    buffer_close(&text);
    return exit_code;
}

static bool is_same_file(const char *path, const char *other)
{
    struct stat a, b;
    return stat(path, &a) == 0 && stat(other, &b) == 0 && a.st_dev == b.st_dev &&
           a.st_ino == b.st_ino;
}

static const char *find_lua_path(const struct config *config, const char *script)
{
    for (uint32_t i = 0; i < config->apps_count; i++) {
        if (is_same_file(config->apps[i].script, script)) {
            return config->apps[i].lua_path;
        }
    }
    return NULL;
}

int check_script(const struct cli *cli, const struct app_source *source, const char *node_config,
                 struct buffer *notes)
{
    const char *path = source->script;
    struct errmsg errmsg = {""};
    enum err e = script_check(path, &errmsg);
    if (e == ERR_OK) {
        e = settings_file_check_is_script(path, &errmsg);
    }
    if (e != ERR_OK) {
        return cli_fail(cli, e, errmsg.text, NULL);
    }
    struct config config = {0};
    const char *lua_path = NULL;
    if (node_config != NULL && config_load(node_config, &config, NULL) == ERR_OK) {
        lua_path = find_lua_path(&config, path);
    }
    const struct script_app app = {.name = source->name,
                                   .path = path,
                                   .lua_path_extra = lua_path,
                                   .files = buffer_bytes(&source->files),
                                   .lint = true,
                                   .lint_strictly = true};
    struct script_check_result checked;
    e = check_app(&app, (struct bytes){0}, &checked);
    const char *error = buffer_text(&checked.error);
    const bool lacks_module = checked.missing_module[0] != 0;
    int exit_code = EXIT_OK;
    /* The script runs without settings here, so an error that follows the use of an absent setting
     * is only a note. A missing module is the exception, because it is an error with any
     * settings. */
    if (e != ERR_OK && checked.config_incomplete && !lacks_module) {
        buffer_add_format(notes, "%s", error);
    } else if (e != ERR_OK) {
        exit_code = report_script_error(cli, e, path, error, lacks_module);
    }
    config_close(&config);
    script_check_result_close(&checked);
    return exit_code;
}
