#include "daemon/diagnostics.h"

#include <sys/utsname.h>

#include "config/schema.h"
#include "os/backtrace.h"
#include "wire/map.h"
#include "wire/writer.h"

static void write_settings(const struct setting *settings, const void *object, struct buffer *out);

static void write_setting(const struct setting *s, const void *object, struct buffer *out)
{
    const void *value = setting_value(s, object);
    switch (s->kind) {
    case SETTING_TEXT:
    case SETTING_ADDRESS:
    case SETTING_NAMES: {
        const char *text = *(char *const *)value;
        if (text != NULL) {
            write_text_field(out, s->key, s->is_secret ? "(omitted)" : text);
        }
        break;
    }
    case SETTING_BOOL:
        write_bool_field(out, s->key, *(const bool *)value);
        break;
    case SETTING_INTEGER:
        write_u64_field(out, s->key, *(const uint64_t *)value);
        break;
    case SETTING_RANGE:
        write_text(out, s->key);
        write_array(out, 2);
        write_u64(out, ((const uint64_t *)value)[0]);
        write_u64(out, ((const uint64_t *)value)[1]);
        break;
    case SETTING_GROUP:
        write_text(out, s->key);
        write_settings(s->settings, object, out);
        break;
    case SETTING_LIST:
    case SETTING_DATA:
        /* These are omitted. The status already lists the current members and apps, and any setting
         * of an app can be a secret. */
        break;
    }
}

static void write_settings(const struct setting *settings, const void *object, struct buffer *out)
{
    struct open_map map = map_begin(out);
    for (const struct setting *s = settings; s->key != NULL; s++) {
        write_setting(s, object, out);
    }
    map_end(map);
}

static void write_text_field_take(struct buffer *out, const char *key, struct buffer *text)
{
    write_text_field(out, key, buffer_text(text));
    buffer_close(text);
}

void daemon_diagnostics_write(const struct config *config,
                              const struct daemon_metrics_sources *sources, struct buffer *out)
{
    struct buffer build_id = {0}, system = {0};
    backtrace_format_build_id(&build_id);
    write_text_field_take(out, "build_id", &build_id);

    struct utsname host = {0};
    uname(&host);
    buffer_add_format(&system, "%s %s %s", host.sysname, host.release, host.machine);
    write_text_field_take(out, "system", &system);

    write_text(out, "settings");
    write_settings(config_schema, config, out);

    struct metrics page = {.prefix = "moonkeeper_"};
    daemon_metrics_write(sources, &page);
    write_text_field_take(out, "metrics", &page.out);
}
