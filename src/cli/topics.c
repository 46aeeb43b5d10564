#include "cli/topics.h"

#include <stdio.h>
#include <string.h>

#include "auth/permissions.h"
#include "base/bytes.h"
#include "base/err.h"
#include "cli/cli.h"
#include "cli/client/client.h"
#include "cli/help.h"
#include "config/schema.h"
#include "daemon/clients.h"
#include "daemon/http.h"
#include "node/api/methods.h"
#include "script/hooks/event_kinds.h"
#include "wire/problem.h"
#include "wire/reason.h"
#include "wire/writer.h"

/* ---- the topics ----------------------------------------------------------------------------- */

static void list_events(struct topic_rows *rows)
{
    for (const struct event_kind *kind = event_kinds; kind->name != NULL; kind++) {
        char name[64];
        const bool can_be_replayed = kind->state != STATE_NONE;
        snprintf(name, sizeof name, "%s%s", kind->name, can_be_replayed ? " *" : "");
        topic_row(rows, name, kind->fields, kind->when);
    }
}

static void list_errors(struct topic_rows *rows)
{
    for (unsigned i = ERR_OK + 1; i < ERR_COUNT; i++) {
        topic_row(rows, err_name((enum err)i), "", err_message((enum err)i));
    }
}

static void list_reasons(struct topic_rows *rows)
{
    for (const struct reason *r = reasons; r->name != NULL; r++) {
        topic_row(rows, r->name, err_name(r->code), r->help);
    }
}

/* Lists the settings recursively. path is the prefix of their keys, such as "members[].". */
static void list_settings(struct topic_rows *rows, const struct setting *settings, const char *path)
{
    for (const struct setting *s = settings; s->key != NULL; s++) {
        char key[64];
        snprintf(key, sizeof key, "%s%s", path, s->key);
        const char *default_text = s->def != NULL ? s->def : "";
        topic_row(rows, key, s->required ? "required" : default_text, s->help);
        if (s->settings != NULL) {
            snprintf(key, sizeof key, "%s%s%s", path, s->key,
                     s->kind == SETTING_LIST ? "[]." : ".");
            list_settings(rows, s->settings, key);
        }
    }
}

static void list_config(struct topic_rows *rows)
{
    list_settings(rows, config_schema, "");
}

static void list_method_table(struct topic_rows *rows, const struct node_method *methods,
                              bool wants_internal)
{
    for (const struct node_method *m = methods; m->name != NULL; m++) {
        const bool is_internal = (m->flags & METHOD_INTERNAL) != 0;
        if (is_internal != wants_internal) {
            continue;
        }
        char detail[256], help[1024];
        snprintf(detail, sizeof detail, "%s -> %s", m->params, m->reply);
        snprintf(help, sizeof help, "%s. Permission: %s", m->help,
                 m->permission != NULL ? m->permission : "none");
        topic_row(rows, m->name, detail, help);
    }
}

static void list_methods(struct topic_rows *rows)
{
    list_method_table(rows, node_methods, false);
    list_method_table(rows, daemon_methods, false);
}

static void list_internal_methods(struct topic_rows *rows)
{
    list_method_table(rows, node_methods, true);
    list_method_table(rows, daemon_methods, true);
}

static void list_path(void *ctx, const struct daemon_http_path *path)
{
    char help[1024];
    snprintf(help, sizeof help, "%s. Permission: %s", path->help,
             path->permission != NULL ? path->permission : "none");
    topic_row(ctx, path->path, "", help);
}

static void list_http(struct topic_rows *rows)
{
    daemon_http_list(list_path, rows);
}

static void list_permissions(struct topic_rows *rows)
{
    for (const struct permission_info *r = permission_table; r->name != NULL; r++) {
        char name[64];
        snprintf(name, sizeof name, "%s %s", r->name, r->argument);
        topic_row(rows, name, "", r->help);
    }
}

/* Appends a sentence that names the problems that replace or hide this one, if there are any. */
static void describe_successors(enum problem_code code, struct buffer *out)
{
    bool is_first = true;
    for (enum problem_code later = 0; later < PROBLEM_COUNT; later++) {
        if (problem_is_successor(later, code)) {
            buffer_add_format(out, "%s`%s`", is_first ? "Succeeded by " : ", ",
                              problem_kinds[later].code);
            is_first = false;
        }
    }
    if (!is_first) {
        buffer_add_format(out, ". ");
    }
}

static void list_problems(struct topic_rows *rows)
{
    for (enum problem_code i = 0; i < PROBLEM_COUNT; i++) {
        const struct problem_kind *kind = &problem_kinds[i];
        const char *impact = "";
        if ((kind->flags & PROBLEM_FLAG_REDUNDANCY) != 0) {
            impact = " Only redundancy is lost.";
        } else if ((kind->flags & PROBLEM_FLAG_LOCAL) != 0) {
            impact = " Node-local.";
        }
        struct buffer help = {0};
        buffer_add_format(&help, "%s.%s ", kind->description, impact);
        describe_successors(i, &help);
        buffer_add_format(&help, "%s", kind->remedy);
        topic_row(rows, kind->code, severity_name(kind->severity), buffer_text(&help));
        buffer_close(&help);
    }
}

const struct topic topics[] = {
    {"config", "node settings and their defaults", list_config, NULL},
    {"hook-events", "hook events (* can be replayed)", list_events, NULL},
    {"errors", "error codes (err.code) for Lua and clients", list_errors, NULL},
    {"error-reasons", "values of err.reason in Lua", list_reasons, NULL},
    {"problems", "health problems and their remedies", list_problems,
     "A node-local problem on a follower costs only redundancy."},
    {"http", "HTTP endpoints", list_http, NULL},
    {"permissions", "user permissions", list_permissions, NULL},
    {"methods", "MessagePack-RPC methods", list_methods, NULL},
};
const size_t topics_count = sizeof topics / sizeof topics[0];

/* Not listed anywhere, because only moonkeeper's own CLI, dashboard and nodes may call these. */
static const struct topic internal_methods = {
    "internal-methods", "RPC methods that may change in any release", list_internal_methods, NULL};

const struct topic *topic_find(const char *name)
{
    for (size_t i = 0; i < topics_count; i++) {
        if (strcmp(topics[i].name, name) == 0) {
            return &topics[i];
        }
    }
    return strcmp(internal_methods.name, name) == 0 ? &internal_methods : NULL;
}

/* ---- printing ------------------------------------------------------------------------------- */

struct topic_rows {
    struct buffer encoded; /* MessagePack arrays of three strings */
    uint32_t count;
    bool as_text; /* Rows are printed at once instead of being encoded. */
};

void topic_row(struct topic_rows *rows, const char *name, const char *detail,
               const char *description)
{
    if (rows->as_text) {
        if (*detail == 0) {
            help_row(name, description);
        } else {
            printf("  %s  %s\n", name, detail);
            help_row("", description);
        }
        return;
    }
    rows->count++;
    write_array(&rows->encoded, 3);
    write_text(&rows->encoded, name);
    write_text(&rows->encoded, detail);
    write_text(&rows->encoded, description);
}

void topic_encode(const struct topic *topic, struct buffer *out)
{
    struct topic_rows rows = {.as_text = false};
    topic->list(&rows);
    write_array(out, rows.count);
    buffer_add_bytes(out, buffer_bytes(&rows.encoded));
    buffer_close(&rows.encoded);
}

int topic_print(const struct cli *cli, const struct topic *topic)
{
    if (cli->output != OUTPUT_JSON) {
        printf("moonkeeper help %s: %s\n\n", topic->name, topic->summary);
        if (topic->legend != NULL) {
            printf("%s\n\n", topic->legend);
        }
        topic->list(&(struct topic_rows){.as_text = true});
        return EXIT_OK;
    }
    struct buffer rows = {0};
    topic_encode(topic, &rows);
    int exit_code = client_print(cli, buffer_bytes(&rows));
    buffer_close(&rows);
    return exit_code;
}
