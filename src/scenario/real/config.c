/* Generates configuration files and arguments for real nodes. */
#include <errno.h>
#include <stdio.h>
#include <string.h>

#include "scenario/lua_text.h"
#include "scenario/real/internal.h"
#include "wire/reader.h"

static enum err add_apps(const struct target_options *o, struct buffer *out, struct errmsg *errmsg)
{
    buffer_add_format(out, "  apps = {\n");
    for (uint32_t i = 0; i < o->scripts_count; i++) {
        const struct target_script *script = &o->scripts[i];
        buffer_add_format(out, "    { name = ");
        lua_text_string(out, bytes_of_string(script->name));
        buffer_add_format(out, ", script = ");
        lua_text_string(out, bytes_of_string(script->path));
        if (script->lua_path != NULL) {
            buffer_add_format(out, ", lua_path = ");
            lua_text_string(out, bytes_of_string(script->lua_path));
        }
        if (script->config.size > 0) {
            struct reader r = reader_of(buffer_bytes(&script->config));
            buffer_add_format(out, ", config = ");
            lua_text_value(out, &r);
            if (reader_end(&r) != ERR_OK) {
                return err_format(errmsg, ERR_INVALID, "the config of app %s is not plain data",
                                  script->name);
            }
        }
        buffer_add_format(out, " },\n");
    }
    buffer_add_format(out, "  },\n");
    return ERR_OK;
}

/* Appends the initial members. */
static void add_members(const struct host *h, struct buffer *out)
{
    const struct target_real *t = h->target;
    for (uint32_t i = 0; i < t->options->nodes; i++) {
        const struct host *other = &t->hosts[i];
        char text[ADDRESS_TEXT_MAX];
        buffer_add_format(out, "    { id = \"%s\", peer = \"%s\",", other->name,
                          address_text(&other->peer, text));
        buffer_add_format(out, " client = \"%s\" },\n", address_text(&other->client, text));
    }
}

static enum err add_config(const struct host *h, struct buffer *out, struct errmsg *errmsg)
{
    const struct target_options *o = h->target->options;
    char text[ADDRESS_TEXT_MAX];
    buffer_add_format(out,
                      "return {\n  cluster = \"" TARGET_REAL_CLUSTER "\", id = \"%s\",\n"
                      "  members = {\n",
                      h->name);
    add_members(h, out);
    buffer_add_format(out, "  },\n  peer = \"%s\",", address_text(&h->peer, text));
    buffer_add_format(out, " client = \"%s\",", address_text(&h->client, text));
    buffer_add_format(out, " http = \"%s\",\n  data_dir = ", address_text(&h->http, text));
    lua_text_string(out, bytes_of_string(h->directory));
    buffer_add_format(out,
                      ",\n  stop_ms = 2000, log = { level = \"debug\", format = \"logfmt\" },\n  ");
    buffer_add_format(out, "event_history = %s, ", o->event_history ? "true" : "false");
    /* The test's settings follow the defaults, because the last of two equal keys takes effect. */
    buffer_add_bytes(out, buffer_bytes(&o->settings));
    enum err e = add_apps(h->scripts != NULL ? h->scripts : o, out, errmsg);
    buffer_add_format(out, "}\n");
    return e;
}

static enum err write_file(const char *path, struct bytes text, struct errmsg *errmsg)
{
    FILE *file = fopen(path, "we");
    if (file != NULL) {
        const bool is_written = fwrite(text.data, 1, text.size, file) == text.size;
        const bool is_closed = fclose(file) == 0;
        if (is_written && is_closed) {
            return ERR_OK;
        }
    }
    return err_format(errmsg, ERR_IO, "cannot write %s: %s", path, strerror(errno));
}

enum err target_real_write_config(const struct host *h, struct errmsg *errmsg)
{
    struct buffer text = {0};
    enum err e = add_config(h, &text, errmsg);
    if (e == ERR_OK) {
        e = write_file(h->config, buffer_bytes(&text), errmsg);
    }
    buffer_close(&text);
    return e;
}

void target_real_dial_map(const struct host *h, struct buffer *out)
{
    const struct target_real *t = h->target;
    char text[ADDRESS_TEXT_MAX];
    for (uint32_t to = 0; to < t->nodes; to++) {
        const struct proxy *p = t->proxies[h->node - 1][to];
        if (p != NULL) {
            buffer_add_format(out, "%s%s=%s", out->size > 0 ? "," : "", t->hosts[to].name,
                              address_text(proxy_address(p), text));
        }
    }
}

void target_real_membership(const struct target_real *t, struct membership *out)
{
    *out = (struct membership){.count = t->options->nodes};
    for (uint32_t i = 0; i < out->count; i++) {
        struct membership_member *m = &out->at[i];
        char text[ADDRESS_TEXT_MAX];
        snprintf(m->name, sizeof m->name, "%s", t->hosts[i].name);
        m->id = i + 1;
        snprintf(m->address, sizeof m->address, "%s", address_text(&t->hosts[i].peer, text));
        m->voter = true;
    }
}
