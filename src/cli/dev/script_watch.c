#include "cli/dev/script_watch.h"

#include <limits.h>
#include <string.h>
#include <sys/stat.h>
#include <xxhash.h>

#include "cli/client/retry.h"
#include "cli/dev/app_settings.h"
#include "cli/dev/check_apps.h"
#include "wire/reader.h"
#include "wire/view.h"

enum { POLL_US = 150000 };

/* Adds the files that a dry run of the app reads or tries to read. */
static void add_app(struct script_watch *watch, const struct script_app *app)
{
    struct script_check_result checked;
    check_app(app, (struct bytes){0}, &checked);
    buffer_add_bytes(&watch->paths, buffer_bytes(&checked.paths));
    script_check_result_close(&checked);
}

/* Adds a node configuration, and the files of its apps if it can be loaded. */
static void add_config(struct script_watch *watch, const char *path)
{
    struct config config;
    struct errmsg errmsg;
    buffer_add(&watch->paths, path, strlen(path) + 1);
    if (config_load_partial(path, &config, &errmsg) == ERR_OK) {
        for (uint32_t i = 0; i < config.apps_count; i++) {
            const struct config_app *app = &config.apps[i];
            add_app(watch, &(struct script_app){.name = "dev",
                                                .path = app->script,
                                                .config = buffer_bytes(&app->config),
                                                .lua_path_extra = app->lua_path});
        }
    }
    config_close(&config);
}

/* Adds a settings file and the files that it loads. */
static void add_settings(struct script_watch *watch, const struct app_settings *settings)
{
    buffer_add(&watch->paths, settings->path, strlen(settings->path) + 1);
    for (uint32_t i = 0; i < view_count(settings->file.paths); i++) {
        struct reader path = reader_of(view_at(settings->file.paths, i));
        buffer_add_bytes(&watch->paths, read_str_or_bin(&path, PATH_MAX));
        buffer_add_u8(&watch->paths, 0);
    }
}

/* Returns a hash that changes when one of the files is written, replaced, created or deleted. */
static uint64_t take_fingerprint(const struct buffer *paths)
{
    uint64_t hash = 0;
    for (size_t at = 0; at < paths->size; at += strlen((const char *)paths->data + at) + 1) {
        struct stat s;
        if (stat((const char *)paths->data + at, &s) == 0) {
            const int64_t fields[] = {(int64_t)s.st_ino, s.st_size, s.st_ctim.tv_sec,
                                      s.st_ctim.tv_nsec};
            hash = XXH3_64bits_withSeed(fields, sizeof fields, hash);
        }
    }
    return hash;
}

void script_watch_update(struct script_watch *watch)
{
    const struct local_options *o = watch->options;
    struct buffer old_paths = watch->paths;
    const uint64_t old_fingerprint = watch->fingerprint;
    watch->paths = (struct buffer){0};
    if (o->config != NULL) {
        add_config(watch, o->config);
    }
    struct bytes config = {0};
    if (o->settings != NULL) {
        add_settings(watch, o->settings);
        config = buffer_bytes(&o->settings->resolved);
    }
    for (unsigned i = 0; i < o->scripts_count; i++) {
        add_app(watch,
                &(struct script_app){.name = "dev", .path = o->scripts[i], .config = config});
    }
    watch->fingerprint = take_fingerprint(&watch->paths);
    /* A file may have been edited since the last poll, after the caller has read it. The new
     * fingerprint already includes that edit, so only the old one can reveal it. */
    watch->is_changing = take_fingerprint(&old_paths) != old_fingerprint;
    buffer_close(&old_paths);
}

void script_watch_init(struct script_watch *watch, const struct local_options *options)
{
    *watch = (struct script_watch){.options = options};
    script_watch_update(watch);
}

void script_watch_close(struct script_watch *watch)
{
    buffer_close(&watch->paths);
}

bool script_watch_poll(struct script_watch *watch)
{
    if (retry_now_us() < watch->next_poll_us) {
        return false;
    }
    watch->next_poll_us = retry_now_us() + POLL_US;
    uint64_t fingerprint = take_fingerprint(&watch->paths);
    bool was_changing = watch->is_changing;
    watch->is_changing = fingerprint != watch->fingerprint;
    watch->fingerprint = fingerprint;
    return was_changing && !watch->is_changing;
}
