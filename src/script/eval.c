#include "script/eval.h"

#include <lauxlib.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "lua/value.h"
#include "script/core/app.h"
#include "script/core/report.h"
#include "script/tasks/task.h"
#include "wire/reader.h"
#include "wire/writer.h"

#define EVAL_APP "eval"

struct eval *eval_new(const struct script_eval *spec)
{
    struct eval *e = NEW(struct eval);
    e->app = alloc_string(spec->app != NULL ? spec->app : EVAL_APP);
    e->source = slice_copy(spec->source);
    e->args = slice_copy(spec->args);
    e->done = spec->done;
    e->ctx = spec->ctx;
    return e;
}

static void eval_free(struct eval *e)
{
    free(e->app);
    slice_close(&e->source);
    slice_close(&e->args);
    buffer_close(&e->results);
    free(e);
}

/* Invokes the completion callback and frees the evaluation. */
static void complete_eval(struct eval *e)
{
    bool ok = e->err == ERR_OK;
    const char *message = !ok && e->errmsg.text[0] != 0 ? e->errmsg.text : NULL;
    e->done(e->ctx, e->err, message, ok ? buffer_bytes(&e->results) : (struct bytes){0});
    eval_free(e);
}

/* ---- completion ------------------------------------------------------------------------------ */

/* Expects the task at stack index 1 and its packed results (or nil) at index 2. */
static void encode_results(lua_State *L, struct eval *e)
{
    lua_Integer count = 0;
    if (lua_istable(L, 2)) {
        lua_getfield(L, 2, "n");
        count = lua_tointeger(L, -1);
        lua_pop(L, 1);
    }
    write_array(&e->results, (uint32_t)count);
    for (lua_Integer i = 1; i <= count && e->err == ERR_OK; i++) {
        lua_rawgeti(L, 2, i);
        e->err = value_encode(L, -1, VALUE_BYTES_MAX, &e->results, &e->errmsg);
        lua_pop(L, 1);
    }
}

struct completion {
    struct eval *eval;
    struct task *task;
};

/* Stores the task's results or error in the evaluation. Runs under app_protect(). */
static int save_outcome(lua_State *L)
{
    const struct completion *completion = lua_touserdata(L, 1);
    struct eval *e = completion->eval;
    struct task *task = completion->task;
    luaL_checkstack(L, 8, NULL);
    lua_settop(L, 0);
    task_push(L, task);
    lua_getiuservalue(L, 1, TASK_UV_RESULT);
    switch (task->outcome) {
    case TASK_RETURNED:
        encode_results(L, e);
        break;
    case TASK_FAILED:
        e->err = err_format(&e->errmsg, ERR_REJECTED, "%s", report_text(L, 2));
        break;
    case TASK_WAS_CANCELED:
        e->err = err_format(&e->errmsg, ERR_CANCELED, "%s", task->cancel_reason);
        break;
    case TASK_WAS_KILLED:
        e->err = err_format(&e->errmsg, ERR_CANCELED, "%s", task->kill_reason);
        break;
    }
    return 0;
}

static void on_eval_finished(struct task *task)
{
    struct eval *e = task->owner;
    struct completion completion = {.eval = e, .task = task};
    if (!app_protect(task->app, save_outcome, &completion)) {
        e->err = err_format(&e->errmsg, ERR_TOO_LARGE, "not enough memory for the results");
    }
    LIST_REMOVE(e, link);
    complete_eval(e);
}

/* ---- startup --------------------------------------------------------------------------------- */

/* Loads the source after a prefix. Stack: [-0, +2], with the function or error on top. */
static bool load_with_prefix(lua_State *L, const struct eval *e, const char *prefix)
{
    /* Each chunk defines mk, so that it does not depend on the main chunk of the eval app. */
    lua_pushstring(L, strcmp(e->app, EVAL_APP) == 0 ? "mk = require 'moonkeeper'; " : "");
    lua_pushstring(L, prefix);
    lua_pushlstring(L, (const char *)e->source.data, e->source.size);
    lua_concat(L, 3);
    size_t size;
    const char *text = lua_tolstring(L, -1, &size);
    return luaL_loadbufferx(L, text, size, "=eval", "t") == LUA_OK;
}

/* Compiles the source as an expression, falling back to a chunk. On success, the function is on
 * top of the stack. Stack: [-0, +2 or +4]. */
static bool compile(lua_State *L, struct eval *e)
{
    if (load_with_prefix(L, e, "return ") || load_with_prefix(L, e, "")) {
        return true;
    }
    e->err = err_format(&e->errmsg, ERR_INVALID, "%s", lua_tostring(L, -1));
    return false;
}

/* Pushes the decoded arguments. Returns their count, or -1 on error. */
static int push_arguments(lua_State *L, struct eval *e)
{
    if (e->args.size == 0) {
        return 0;
    }
    struct reader r = reader_of(slice_bytes(e->args));
    uint32_t count = read_array(&r);
    size_t memory_bytes = 0;
    enum err err = ERR_OK;
    for (uint32_t i = 0; i < count && r.err == ERR_OK && err == ERR_OK; i++) {
        luaL_checkstack(L, 4, "arguments");
        static const struct value_limits limits = {0};
        err = value_read(L, &r, &limits, &memory_bytes);
    }
    if (reader_end(&r) != ERR_OK || err != ERR_OK) {
        e->err = err_format(&e->errmsg, ERR_INVALID, "arguments must be an array of values");
        return -1;
    }
    return (int)count;
}

/* Sets e->err, which is ERR_OK if the task has been spawned. Runs under app_protect(). */
static int spawn_eval_task(lua_State *L)
{
    struct eval *e = lua_touserdata(L, 1);
    luaL_checkstack(L, 8, NULL);
    if (!compile(L, e)) {
        return 0;
    }
    int arguments = push_arguments(L, e);
    if (arguments < 0) {
        return 0;
    }
    struct task_spec spec = {
        .role = TASK_EVAL, .where = "eval", .on_finish = on_eval_finished, .owner = e};
    task_spawn(L, &spec, arguments);
    e->err = ERR_OK;
    return 0;
}

/* Returns the target app, and loads the eval app on first use. On failure, sets e->err and returns
 * NULL. */
static struct app *resolve_app(struct script_host *host, struct eval *e)
{
    struct app *app = app_find(host, e->app);
    if (app == NULL && strcmp(e->app, EVAL_APP) == 0) {
        const struct script_app spec = {
            .name = EVAL_APP, .kind = SCRIPT_APP_EVAL, .path = EVAL_APP, .source = "return"};
        e->err = script_host_load(host, &spec, &e->errmsg);
        return app_find(host, EVAL_APP);
    }
    if (app == NULL) {
        e->err = err_format(&e->errmsg, ERR_NOT_FOUND, "unknown app '%s'", e->app);
    }
    return app;
}

/* Takes ownership of e. on_eval_finished() completes it, unless it fails before its task exists. */
static void start_eval(struct script_host *host, struct eval *e)
{
    struct app *app = resolve_app(host, e);
    if (app == NULL) {
        complete_eval(e);
        return;
    }
    LIST_INSERT_HEAD(&host->evals, e, link);
    e->err = ERR_TOO_LARGE; /* remains if spawn_eval_task() runs out of memory */
    app_protect(app, spawn_eval_task, e);
    if (e->err != ERR_OK) {
        LIST_REMOVE(e, link);
        complete_eval(e);
    }
}

void eval_start_queued(struct script_host *host, struct eval_items *items)
{
    struct eval *e;
    while ((e = STAILQ_FIRST(items)) != NULL) {
        STAILQ_REMOVE_HEAD(items, waiting);
        start_eval(host, e);
    }
}

void eval_close(struct script_host *host)
{
    struct eval_items left = STAILQ_HEAD_INITIALIZER(left);
    struct eval *e;
    pthread_mutex_lock(&host->inbox.lock);
    STAILQ_CONCAT(&left, &host->inbox.evals);
    pthread_mutex_unlock(&host->inbox.lock);
    while ((e = STAILQ_FIRST(&left)) != NULL) {
        STAILQ_REMOVE_HEAD(&left, waiting);
        LIST_INSERT_HEAD(&host->evals, e, link);
    }
    while ((e = LIST_FIRST(&host->evals)) != NULL) {
        LIST_REMOVE(e, link);
        e->err = ERR_SHUTDOWN;
        complete_eval(e);
    }
}
