/* script_check_app(): validates an app's configuration with a dry run of its main chunk. */
#include <stdio.h>
#include <string.h>

#include "base/alloc.h"
#include "script/apps/lifecycle.h"
#include "script/hooks/hook.h"
#include "script/tasks/task.h"
#include "wire/map.h"
#include "wire/writer.h"

/* A main chunk that runs this long without an error passes the check. */
enum { MAIN_US = 5000000 };

struct dry_run {
    const struct script_check *check;
    uint64_t now_us; /* virtual time, advanced instead of sleeping */
};

/* ---- stub ports ------------------------------------------------------------------------------ */

/* No stub ever replies, so a main chunk blocks at its first request, which ends the dry run. */

static uint64_t now_us(void *ctx)
{
    const struct dry_run *r = ctx;
    return r->now_us;
}

static int64_t wall_ms(void *ctx)
{
    const struct dry_run *r = ctx;
    return clock_wall_ms(r->check->clock);
}

static void drop_line(void *sink, const char *line, size_t size_bytes)
{
    (void)sink;
    (void)line;
    (void)size_bytes;
}

static void drop_request(void *ctx, struct script_request *request_take)
{
    (void)ctx;
    script_request_free(request_take);
}

static void stub_process_start(void *ctx, uint64_t call, uint64_t process,
                               const struct process_spec *spec)
{
    (void)ctx;
    (void)call;
    (void)process;
    (void)spec;
}

static void stub_process_release(void *ctx, uint64_t call, uint64_t process)
{
    (void)ctx;
    (void)call;
    (void)process;
}

static enum err stub_each_failed_cleanup(void *ctx, process_failure_fn *visit, void *visit_ctx)
{
    (void)ctx, (void)visit, (void)visit_ctx;
    return ERR_OK;
}

/* The check may run on a host that is not a member. */
static enum process_user_state stub_check_user(void *ctx, const char *user)
{
    (void)ctx;
    (void)user;
    return PROCESS_USER_ALLOWED;
}

static void stub_http_request(void *ctx, uint64_t call, const struct http_spec *spec)
{
    (void)ctx;
    (void)call;
    (void)spec;
}

static void stub_http_cancel(void *ctx, uint64_t call)
{
    (void)ctx;
    (void)call;
}

static void *stub_connect(void *ctx, uint64_t call, const struct socket_spec *spec)
{
    (void)ctx;
    (void)call;
    (void)spec;
    return NULL;
}

static bool stub_is_drained(void *socket)
{
    (void)socket;
    return true;
}

static void stub_close(void *socket, bool resets)
{
    (void)socket;
    (void)resets;
}

static void stub_files_submit(void *ctx, uint64_t call, const struct files_request *request)
{
    (void)ctx;
    (void)call;
    (void)request;
}

/* Processes never start, so the read, write and wait operations are not needed. */
static const struct process_port no_processes = {.start = stub_process_start,
                                                 .release = stub_process_release,
                                                 .check_user = stub_check_user,
                                                 .each_failed_cleanup = stub_each_failed_cleanup};
static const struct http_port no_http = {.request = stub_http_request, .cancel = stub_http_cancel};
static const struct sockets_port no_sockets = {.per_app_max = SOCKETS_PER_APP_MAX,
                                               .connect = stub_connect,
                                               .is_drained = stub_is_drained,
                                               .close = stub_close};
static const struct files_port no_files = {.submit = stub_files_submit};

/* ---- main chunk ------------------------------------------------------------------------------ */

/* Returns NULL once the main chunk has finished. */
static struct task *main_task(struct app *app)
{
    struct task *task;
    TAILQ_FOREACH (task, &app->tasks, app_link) {
        if (task->role == TASK_MAIN) {
            return task;
        }
    }
    return NULL;
}

/* Runs the main chunk until it blocks, returns or fails, or for at most MAIN_US of virtual time. */
static void run_main(struct dry_run *r, struct app *app)
{
    uint64_t end_us = r->now_us + MAIN_US;
    task_unhold(main_task(app));
    while (app->state == APP_STARTING && r->now_us < end_us) {
        uint64_t next_us = script_host_run(app->host);
        /* Time must advance even if work is ready, or the loop could never reach end_us. */
        r->now_us = next_us > r->now_us ? next_us : r->now_us + 1;
    }
}

/* Formats the innermost source location outside the built-in modules. */
static void format_location(const struct task *task, char *out, size_t size)
{
    static const char shipped[] = "@moonkeeper/";
    /* The task may have blocked inside a coroutine that it has resumed. */
    lua_State *L = task->nest_count > 0 ? task->nest[task->nest_count - 1] : task->L;
    lua_Debug at;
    for (int level = 0; lua_getstack(L, level, &at) != 0; level++) {
        lua_getinfo(L, "Sl", &at);
        if (at.currentline > 0 && strncmp(at.source, shipped, sizeof shipped - 1) != 0) {
            snprintf(out, size, " (at %s:%d)", at.short_src, at.currentline);
            return;
        }
    }
}

static void list_commit_filters(const struct app *app, struct script_declarations *out)
{
    const struct hook *hook;
    TAILQ_FOREACH (hook, &app->staged_hooks, link) {
        if (!commit_filter_is_empty(&hook->commits.filter)) {
            struct open_map map = map_begin(&out->values);
            write_text_field(map.out, "machine", hook->commits.filter.machine);
            write_text_field(map.out, "cmd", hook->commits.filter.command);
            write_text_field(map.out, "file", hook->origin.file);
            write_u64_field(map.out, "line", (uint64_t)hook->origin.line);
            map_end(map);
            out->count++;
        }
    }
}

static enum err fill_check_result(struct app *app, struct script_check_result *out)
{
    struct task *task = main_task(app);
    out->declared = app->declared;
    out->blocked = task != NULL;
    list_commit_filters(app, &out->filters);
    buffer_add_bytes(&out->warnings, buffer_bytes(&app->lint_warnings));
    buffer_add_bytes(&out->policy, slice_bytes(app->reconfigure_policy));
    if (task != NULL) {
        format_location(task, out->location, sizeof out->location);
    }
    if (app->state != APP_FAILED) {
        return ERR_OK;
    }
    out->config_invalid = app->declared && !app->config_valid;
    out->config_rejected = app->has_rejected_settings;
    out->config_incomplete = app->missing_settings || app->has_rejected_settings;
    memcpy(out->missing_module, app->missing_module, sizeof out->missing_module);
    buffer_add_format(&out->error, "%s", app->failure);
    return ERR_INVALID;
}

enum err script_check_app(const struct script_check *check, struct script_check_result *out)
{
    struct dry_run r = {.check = check, .now_us = 1};
    const struct clock_port clock = {.ctx = &r, .now_us = now_us, .wall_ms = wall_ms};
    struct log log = {.clock = &r, .wall_ms = wall_ms, .write = drop_line};
    const struct script_options options = {
        .clock = &clock,
        .entropy = check->entropy,
        .zones = check->zones,
        .processes = &no_processes,
        .http = &no_http,
        .sockets = &no_sockets,
        .files = &no_files,
        .log = &log,
        .work = &out->work,
        .node = check->node,
        .limits = check->limits,
        .request = drop_request,
    };
    *out = (struct script_check_result){0};
    struct script_host *host = script_host_new(&options);
    if (check->view != NULL) {
        script_host_set_view(host, check->view);
    }
    struct app *app;
    struct errmsg errmsg = {""};
    enum err e = app_new(host, &check->app, APP_STAGED, &app, &errmsg);
    if (e == ERR_OK) {
        run_main(&r, app);
        e = fill_check_result(app, out);
        sources_list_paths(&app->sources, &out->paths);
        host->dead = true; /* skip cleanup callbacks */
        app_free(app);
    } else {
        buffer_add_format(&out->error, "%s", errmsg.text);
        buffer_add(&out->paths, check->app.path, strlen(check->app.path) + 1); /* with its NUL */
    }
    script_host_free(host);
    return e;
}

void script_check_result_close(struct script_check_result *result)
{
    buffer_close(&result->error);
    buffer_close(&result->warnings);
    buffer_close(&result->paths);
    buffer_close(&result->policy);
    buffer_close(&result->work.values);
    buffer_close(&result->filters.values);
}
