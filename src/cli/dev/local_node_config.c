/* Generates the configuration file of a node in a local cluster. */
#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>

#include "base/bytes.h"
#include "cli/dev/app_settings.h"
#include "cli/dev/local_cluster_internal.h"
#include "config/config.h"
#include "scenario/lua_text.h"
#include "wire/reader.h"

void local_node_data_dir(const struct local_cluster *c, const struct local_node *n,
                         char out[PATH_MAX])
{
    snprintf(out, PATH_MAX, "%s/%s", c->data_dir, n->id);
}

/* Sets every address, because a base configuration must not move the peer port off loopback. */
static void add_addresses(const struct local_node *n, bool is_published, struct buffer *out)
{
    const char *host = is_published ? "0.0.0.0" : "127.0.0.1";
    buffer_add_format(out, "  peer = \"%s\", client = \"%s%s\", http = \"%s%s\",\n", n->peer, host,
                      strchr(n->client, ':'), host, strchr(n->http, ':'));
    buffer_add_format(out, "  advertise = { peer = \"%s\", client = \"%s\", http = \"%s\" },\n",
                      n->peer, n->client, n->http);
    if (is_published) {
        /* A browser would reject the generated certificate, so only TLS is turned off. */
        buffer_add_format(out, "  insecure = true, tokens = true,\n");
    }
}

static void add_apps(const struct local_options *o, struct buffer *out)
{
    for (unsigned i = 0; i < o->scripts_count; i++) {
        buffer_add_format(out, "    { script = ");
        config_add_quoted(out, o->scripts[i]);
        if (o->names != NULL) {
            buffer_add_format(out, ", name = ");
            config_add_quoted(out, o->names[i]);
        }
        if (o->settings != NULL) {
            struct reader settings = reader_of(buffer_bytes(&o->settings->resolved));
            buffer_add_format(out, ", config = ");
            lua_text_value(out, &settings);
        }
        buffer_add_format(out, " },\n");
    }
}

/* Appends the Lua source of a node's configuration. If there is a base configuration, the node
 * loads this one as an overlay, whose settings take precedence. */
static void add_config(const struct local_cluster *c, const struct local_node *n,
                       struct buffer *out)
{
    const struct local_options *o = &c->options;
    buffer_add_format(out,
                      "-- Written by moonkeeper dev.\nreturn {\n  cluster = \"dev\", id = \"%s\","
                      "\n  members = {\n",
                      n->id);
    for (unsigned i = 0; i < o->nodes; i++) {
        buffer_add_format(out, "    { id = \"%s\", peer = \"%s\", client = \"%s\" },\n",
                          c->nodes[i].id, c->nodes[i].peer, c->nodes[i].client);
    }
    buffer_add_format(out, "  },\n");
    add_addresses(n, o->is_published, out);
    buffer_add_format(out, "  data_dir = ");
    char data[PATH_MAX];
    local_node_data_dir(c, n, data);
    config_add_quoted(out, data);
    buffer_add_format(out, ",\n  log = { format = \"json\"");
    if (o->log_level != NULL) {
        buffer_add_format(out, ", level = \"%s\"", o->log_level);
    }
    buffer_add_format(out, " },\n");
    if (o->config == NULL) { /* Otherwise, the user's stop_ms would be overridden. */
        buffer_add_format(out, "  stop_ms = 2000,\n");
    }
    buffer_add_format(out, "  apps = {\n");
    add_apps(o, out);
    buffer_add_format(out, "  },\n}\n");
}

enum err local_node_write_config(const struct local_cluster *c, const struct local_node *n,
                                 struct errmsg *errmsg)
{
    struct buffer text = {0};
    add_config(c, n, &text);
    FILE *file = fopen(n->config_path, "we");
    /* The settings of an app can contain secrets, because their references have been resolved. */
    bool is_private = file != NULL && fchmod(fileno(file), S_IRUSR | S_IWUSR) == 0;
    bool written = is_private && fwrite(text.data, 1, text.size, file) == text.size;
    if (file != NULL && fclose(file) != 0) {
        written = false;
    }
    buffer_close(&text);
    if (!written) {
        return err_format(errmsg, ERR_IO, "cannot write %s: %s", n->config_path, strerror(errno));
    }
    return ERR_OK;
}
