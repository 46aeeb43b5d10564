#include "script/core/app.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <xxhash.h>

#include "base/alloc.h"
#include "script/core/bundled.h"
#include "script/core/report.h"
#include "script/core/secrets.h"
#include "script/core/thread.h"
#include "script/tasks/task.h"

const char *const app_kind_names[] = {"local", "fallback", "deployed", "eval", "manager", NULL};

const char *app_state_name(enum app_state state)
{
    static const char *const names[] = {"starting", "running", "failed"};
    return names[state];
}

struct app *app_find(const struct script_host *host, const char *name)
{
    struct app *app;
    TAILQ_FOREACH (app, &host->apps, link) {
        if (strcmp(app->name, name) == 0) {
            return app;
        }
    }
    return NULL;
}

static void log_failure(struct app *app, const char *message)
{
    if (log_limit_allows(&app->failures, host_now_us(app->host))) {
        log_error(app->host->options.log, "cannot deliver event or reply to app",
                  log_text("app", app->name), log_text("err", message),
                  log_u64("suppressed", app->failures.last_suppressed));
    }
}

/* Describes the error on top of the stack. Unlike report_text(), builds no new string, because the
 * heap may be full. Stack: [-0, +0]. */
static const char *describe_error(lua_State *L)
{
    if (lua_type(L, -1) == LUA_TSTRING) {
        return lua_tostring(L, -1);
    }
    const enum err code = report_code(L, -1);
    return code != ERR_COUNT ? err_message(code) : "unknown error";
}

bool app_protect(struct app *app, lua_CFunction fn, void *arg)
{
    lua_State *L = app->main;
    lua_pushcfunction(L, fn);
    lua_pushlightuserdata(L, arg);
    int status = lua_pcall(L, 1, 0, 0);
    if (status != LUA_OK) {
        log_failure(app, describe_error(L));
    }
    lua_settop(L, 0);
    return status == LUA_OK;
}

static bool is_nearly_full(const struct memory *memory)
{
    enum { FREE_PERCENT_MIN = 2 };
    return memory->used_bytes > memory->limit_bytes - memory->limit_bytes / 100 * FREE_PERCENT_MIN;
}

bool app_protect_start(struct app *app, lua_CFunction fn, void *arg)
{
    if (app->pressure.refuses_starts) {
        log_failure(app, "not enough memory");
        return false;
    }
    const bool has_started = app_protect(app, fn, arg);
    if (!has_started && is_nearly_full(&app->memory)) {
        /* The heap may be full only of the half-built argument of this start. */
        lua_gc(app->main, LUA_GCCOLLECT);
        app->pressure.refuses_starts = is_nearly_full(&app->memory);
    }
    return has_started;
}

int app_list_files(lua_State *L)
{
    sources_push(L, &thread_app(L)->sources);
    return 1;
}

/* ---- versions -------------------------------------------------------------------------------- */

bool app_is_declaring(const struct app *app)
{
    const struct task *task = app->host->current;
    return app->kind == SCRIPT_APP_DEPLOYED && task != NULL && task->is_declaring;
}

const struct script_version *app_newest_version(const struct app *app)
{
    return app->is_applying_settings ? &app->pending_version : &app->version;
}

uint64_t app_code_hash(const struct app *app)
{
    uint64_t hash = sources_hash(&app->sources);
    /* A bundled script is not among the sources, so its name stands for its text. */
    if (is_bundled_path(app->path)) {
        hash += XXH3_64bits(app->path, strlen(app->path));
    }
    return hash;
}

uint64_t app_content_hash(const struct app *app)
{
    return XXH3_64bits_withSeed(app->config.data, app->config.size, app_code_hash(app));
}

struct script_version app_version(const struct app *app)
{
    struct script_version version = app->version;
    if (app->kind != SCRIPT_APP_DEPLOYED) {
        uint64_t hash = XXH3_64bits_withSeed(app->config.data, app->config.size, app->code_hash);
        snprintf(version.hash, sizeof version.hash, "%08" PRIx32, (uint32_t)hash);
    }
    return version;
}

/* ---- secrets and errors ---------------------------------------------------------------------- */

void app_add_secrets(struct app *app, const char *secrets, struct bytes values)
{
    if (secrets == NULL) {
        return;
    }
    struct buffer text = {0};
    buffer_add_format(&text,
                      "error text withheld (see moonkeeper apps logs %s) because it may contain %s",
                      app->name, secrets);
    free(app->withheld_error);
    app->withheld_error = alloc_string(buffer_text(&text));
    for (struct reader r = reader_of(values); r.err == ERR_OK && reader_left(&r) > 0;) {
        secrets_add(&app->secrets, read_str_or_bin(&r, SIZE_MAX), NULL);
    }
    buffer_close(&text);
}

static void close_harmless_error(struct harmless_error *e)
{
    free(e->text);
    free(e->published);
}

void app_drop_secrets(struct app *app)
{
    secrets_free(app->secrets);
    free(app->withheld_error);
    for (size_t i = 0; i < HARMLESS_ERRORS_MAX; i++) {
        close_harmless_error(&app->harmless_errors[i]);
    }
}

/* Returns the index of the entry that a text replaces: an equal one, an unused one, or the oldest. */
static size_t find_replaced_error(const struct harmless_error *list, const char *text)
{
    for (size_t i = 0; i < HARMLESS_ERRORS_MAX; i++) {
        if (list[i].text == NULL || strcmp(list[i].text, text) == 0) {
            return i;
        }
    }
    return HARMLESS_ERRORS_MAX - 1;
}

void app_mark_error_harmless(struct app *app, const char *text, bool is_partial)
{
    if (app->withheld_error == NULL) {
        return;
    }
    struct harmless_error *list = app->harmless_errors;
    const size_t at = find_replaced_error(list, text);
    close_harmless_error(&list[at]);
    memmove(list + 1, list, at * sizeof *list); /* The latest entry comes first. */
    struct buffer published = {0};
    buffer_add_format(&published, "%s", text);
    if (is_partial) {
        buffer_add_format(&published, "; %s", app->withheld_error);
    }
    list[0].text = alloc_string(text);
    list[0].published = alloc_string(buffer_text(&published));
    buffer_close(&published);
}

const char *app_public_error(const struct app *app, const char *message)
{
    if (app->withheld_error == NULL) {
        return message;
    }
    /* The longest match wins, because "code 1" is also a part of "code 12". */
    const char *published = app->withheld_error;
    size_t longest = 0;
    for (size_t i = 0; i < HARMLESS_ERRORS_MAX; i++) {
        const struct harmless_error *e = &app->harmless_errors[i];
        if (e->text != NULL && strlen(e->text) > longest && strstr(message, e->text) != NULL) {
            published = e->published;
            longest = strlen(e->text);
        }
    }
    return published;
}

void app_set_uncaught(struct app *app, const char *message, const char *traceback)
{
    free(app->uncaught.message);
    free(app->uncaught.traceback);
    app->uncaught.message = message != NULL ? alloc_string(message) : NULL;
    app->uncaught.traceback = traceback != NULL ? alloc_string(traceback) : NULL;
}
