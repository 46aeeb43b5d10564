#include "cli/apps.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>

#include "base/alloc.h"
#include "wire/reader.h"
#include "wire/view.h"

/* A message and the nodes that reported it. */
struct app_message {
    struct buffer nodes; /* "n1, n2" */
    struct buffer text;
    bool is_warning;
};

struct app_messages {
    struct app_message *all;
    size_t count;
};

/* Records a message from a node. Closes text. */
static void add_message(struct app_messages *c, const char *node, bool is_warning,
                        struct buffer *text)
{
    size_t i = 0;
    while (i < c->count && !bytes_equal(buffer_bytes(&c->all[i].text), buffer_bytes(text))) {
        i++;
    }
    if (i == c->count) {
        c->all = alloc_resize(c->all, ++c->count, sizeof *c->all);
        c->all[i] = (struct app_message){.is_warning = is_warning};
        buffer_add_bytes(&c->all[i].text, buffer_bytes(text));
    }
    buffer_add_format(&c->all[i].nodes, "%s%s", c->all[i].nodes.size > 0 ? ", " : "", node);
    buffer_close(text);
}

static void collect_messages(struct app_messages *c, const char *node, struct bytes app)
{
    char name[64], error[1024], reload_error[1024];
    view_text(app, "app", name, sizeof name);
    view_text(app, "error", error, sizeof error);
    view_text(app, "reload_error", reload_error, sizeof reload_error);
    struct buffer text = {0};
    if (reload_error[0] != 0) {
        buffer_add_format(
            &text, "cannot reload application \"%s\", generation %" PRIu64 " is still running: %s",
            name, view_u64(app, "generation"), reload_error);
        add_message(c, node, true, &text);
    }
    struct bytes alerts = view_get(app, "alerts");
    for (uint32_t i = 0; i < view_count(alerts); i++) {
        char alert[512];
        buffer_add_format(&text, "application \"%s\": %s", name,
                          view_as_text(view_at(alerts, i), alert, sizeof alert));
        add_message(c, node, true, &text);
    }
    if (error[0] != 0) {
        buffer_add_format(&text, "application \"%s\" failed: %s", name, error);
        add_message(c, node, false, &text);
    }
}

void apps_print_failed(const struct cli *cli, struct bytes statuses)
{
    struct app_messages c = {NULL, 0};
    struct reader r = reader_of(statuses);
    while (reader_peek(&r) == WIRE_MAP) {
        char node[64];
        struct bytes status = read_raw(&r), apps = view_get(status, "apps");
        view_text(status, "id", node, sizeof node);
        for (uint32_t i = 0; i < view_count(apps); i++) {
            collect_messages(&c, node, view_at(apps, i));
        }
    }
    for (size_t i = 0; i < c.count; i++) {
        printf("%s%s: %s%s\n",
               !cli->color           ? ""
               : c.all[i].is_warning ? "\033[33m"
                                     : "\033[31m",
               buffer_text(&c.all[i].nodes), buffer_text(&c.all[i].text),
               cli->color ? "\033[0m" : "");
        buffer_close(&c.all[i].nodes);
        buffer_close(&c.all[i].text);
    }
    free(c.all);
}
