#include "script/calls/handler.h"

#include <lauxlib.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/text.h"
#include "lua/value.h"
#include "script/calls/console.h"
#include "script/calls/inspect.h"
#include "script/core/app.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/debug/task_info.h"
#include "script/tasks/exclusive.h"
#include "script/tasks/request.h"
#include "script/tasks/span.h"
#include "script/tasks/task.h"
#include "wire/writer.h"

/* Registry key of the table that anchors handlers by address. A handler's user value is its
 * function. */
static const char anchors_key;

struct handler_call *call_new(const struct script_call *request)
{
    struct handler_call *call = NEW(struct handler_call);
    call->request = *request;
    call->request.payload = slice_ref(request->payload);
    return call;
}

void call_free(struct handler_call *call)
{
    slice_close(&call->request.payload);
    free(call);
}

/* ---- registration ---------------------------------------------------------------------------- */

static bool matches_topic(const struct handler *handler, const char *topic)
{
    return strcmp(handler->topic, topic) == 0;
}

/* Returns false for a staged generation, which is not yet in the host's list of apps. The manager
 * is never in that list. */
static bool is_active(const struct app *app)
{
    if (app->kind == SCRIPT_APP_MANAGER) {
        return true;
    }
    const struct app *listed;
    TAILQ_FOREACH (listed, &app->host->apps, link) {
        if (listed == app) {
            return true;
        }
    }
    return false;
}

/* Returns the handler that receives the calls for a topic, or NULL. */
static struct handler *find_active_handler(struct script_host *host, const char *topic)
{
    struct handler *handler;
    LIST_FOREACH (handler, &host->handlers, link) {
        if (matches_topic(handler, topic) && is_active(handler->app)) {
            return handler;
        }
    }
    return NULL;
}

/* Returns this app's handler for the topic, or NULL. */
static struct handler *find_app_handler(struct app *app, const char *topic)
{
    struct handler *handler;
    LIST_FOREACH (handler, &app->host->handlers, link) {
        if (handler->app == app && matches_topic(handler, topic)) {
            return handler;
        }
    }
    return NULL;
}

/* Returns another app's handler for the topic, or NULL. That app may still be loading. */
static struct handler *find_foreign_handler(struct app *app, const char *topic)
{
    struct handler *handler;
    LIST_FOREACH (handler, &app->host->handlers, link) {
        if (matches_topic(handler, topic) && strcmp(handler->app->name, app->name) != 0) {
            return handler;
        }
    }
    return NULL;
}

/* Pushes the anchor table. Stack: [-0, +1]. */
static void push_anchors(lua_State *L)
{
    if (lua_rawgetp(L, LUA_REGISTRYINDEX, &anchors_key) == LUA_TNIL) {
        lua_pop(L, 1);
        lua_newtable(L);
        lua_pushvalue(L, -1);
        lua_rawsetp(L, LUA_REGISTRYINDEX, &anchors_key);
    }
}

static void unlink_handler(struct handler *handler)
{
    if (handler->app != NULL) {
        LIST_REMOVE(handler, link);
        handler->app = NULL;
    }
}

/* The topics of inspect.h are reserved for the manager, except for the one on which an app receives
 * its own operator commands. */
static bool can_handle(const struct app *app, const char *topic)
{
    char commands_topic[SCRIPT_TOPIC_MAX];
    snprintf(commands_topic, sizeof commands_topic, SCRIPT_COMMANDS_PREFIX "%s", app->name);
    return !inspect_owns_topic(topic) || app->kind == SCRIPT_APP_MANAGER ||
           strcmp(topic, commands_topic) == 0;
}

struct handler *handler_add(lua_State *L, const char *topic)
{
    struct app *app = thread_app(L);
    struct handler *other = find_foreign_handler(app, topic), *old = find_app_handler(app, topic);
    if (!can_handle(app, topic)) {
        luaL_error(L, "cannot handle topic '%s': the name is reserved", topic);
    }
    if (other != NULL) {
        luaL_error(L, "app '%s' already handles topic '%s' on this node", other->app->name, topic);
    }
    struct handler *handler = lua_newuserdatauv(L, sizeof *handler, 1);
    *handler = (struct handler){.work_id = exclusive_id_for_callback(L, -2)};
    text_copy(handler->topic, sizeof handler->topic, topic);
    luaL_setmetatable(L, HANDLER_TYPE);
    lua_insert(L, -2);
    lua_setiuservalue(L, -2, 1);
    push_anchors(L);
    lua_pushvalue(L, -2);
    lua_rawsetp(L, -2, handler);
    lua_pop(L, 1);
    /* The previous handler is removed only now, because the allocations above can raise an
     * error. */
    if (old != NULL) {
        handler_remove(L, old);
    }
    handler->app = app;
    task_info_locate(L, &handler->origin);
    LIST_INSERT_HEAD(&app->host->handlers, handler, link);
    return handler;
}

void handler_remove(lua_State *L, struct handler *handler)
{
    unlink_handler(handler);
    push_anchors(L);
    lua_pushnil(L);
    lua_rawsetp(L, -2, handler);
    lua_pop(L, 1);
}

void handlers_drop_all(struct app *app)
{
    struct script_host *host = app->host;
    struct handler *handler = LIST_FIRST(&host->handlers);
    while (handler != NULL) {
        struct handler *next = LIST_NEXT(handler, link);
        if (handler->app == app) {
            unlink_handler(handler);
        }
        handler = next;
    }
    struct handler_call *call = LIST_FIRST(&host->calls);
    while (call != NULL) {
        struct handler_call *next = LIST_NEXT(call, link);
        if (call->task->app == app) {
            LIST_REMOVE(call, link);
            deadline_clear(&host->deadlines, &call->deadline);
            call_free(call);
        }
        call = next;
    }
}

/* ---- replies --------------------------------------------------------------------------------- */

/* Sends the reply to the caller via the node and frees the call. */
static void send_reply(struct handler_call *call, enum err err, const char *message,
                       struct bytes result)
{
    struct script_host *host = call->host;
    struct buffer params = {0};
    write_array(&params, 4);
    write_u64(&params, call->request.id);
    write_text(&params, err_name(err));
    write_text(&params, message != NULL ? message : "");
    if (err == ERR_OK && result.size > 0) {
        write_raw(&params, result);
    } else {
        write_nil(&params);
    }
    call_free(call);
    request_send(host, "message_reply", &params);
}

/* The reply to a call, as derived from its finished task. */
struct completion {
    struct task *task;
    struct buffer result;
    struct errmsg errmsg;
    enum err err;
};

/* Records the error at index. For an error object, uses the message field. */
static void record_error(lua_State *L, int index, struct completion *completion)
{
    enum err code = report_code(L, index);
    const char *text = NULL;
    if (code != ERR_COUNT && lua_getfield(L, index, "message") == LUA_TSTRING) {
        text = lua_tostring(L, -1);
    }
    /* The runtime's own handlers implement RPC methods, whose callers need the code. */
    const struct handler_call *call = completion->task->owner;
    const bool is_error_object = text != NULL && code != ERR_OK;
    const bool was_returned = completion->task->outcome == TASK_RETURNED;
    const bool keeps_code =
        is_error_object && was_returned && inspect_owns_topic(call->request.topic);
    completion->err = err_format(&completion->errmsg, keeps_code ? code : ERR_REJECTED, "%s",
                                 text != NULL ? text : report_text(L, index));
}

/* Returns true if the result table at index holds nil, err. Stack: [-0, +0]. */
static bool is_failure_result(lua_State *L, int index)
{
    const bool has_value = lua_rawgeti(L, index, 1) != LUA_TNIL;
    const bool has_error = lua_rawgeti(L, index, 2) != LUA_TNIL;
    lua_pop(L, 2);
    return !has_value && has_error;
}

/* Saves the task's first result or its error. Runs under app_protect(). */
static int save_outcome(lua_State *L)
{
    struct completion *completion = lua_touserdata(L, 1);
    luaL_checkstack(L, 8, NULL);
    /* RESULT is the table of results or the raised error, and VALUE is one element of that table. */
    enum { TASK = 1, RESULT, VALUE };
    lua_settop(L, 0);
    task_push(L, completion->task);
    lua_getiuservalue(L, TASK, TASK_UV_RESULT);
    switch (completion->task->outcome) {
    case TASK_RETURNED:
        completion->err = ERR_OK;
        if (!lua_istable(L, RESULT)) {
            break; /* The handler has returned nothing. */
        }
        if (is_failure_result(L, RESULT)) {
            lua_rawgeti(L, RESULT, 2);
            record_error(L, VALUE, completion);
        } else {
            lua_rawgeti(L, RESULT, 1);
            completion->err = value_encode(L, VALUE, SCRIPT_MESSAGE_BYTES_MAX, &completion->result,
                                           &completion->errmsg);
        }
        break;
    case TASK_FAILED:
        record_error(L, RESULT, completion);
        break;
    case TASK_WAS_CANCELED:
        completion->err =
            err_format(&completion->errmsg,
                       completion->task->canceled == ERR_TIMEOUT ? ERR_TIMEOUT : ERR_REJECTED,
                       "handler was canceled: %s", completion->task->cancel_reason);
        break;
    case TASK_WAS_KILLED:
        completion->err = err_format(&completion->errmsg, ERR_REJECTED, "handler was %s",
                                     completion->task->kill_reason);
        break;
    }
    return 0;
}

static void on_call_finished(struct task *task)
{
    struct handler_call *call = task->owner;
    struct completion completion = {.task = task, .err = ERR_TOO_LARGE};
    if (!app_protect(task->app, save_outcome, &completion)) {
        err_format(&completion.errmsg, ERR_TOO_LARGE, "not enough memory for the result");
    }
    LIST_REMOVE(call, link);
    task->app->calls_count--;
    deadline_clear(&call->host->deadlines, &call->deadline);
    send_reply(call, completion.err, completion.errmsg.text, buffer_bytes(&completion.result));
    buffer_close(&completion.result);
}

/* ---- dispatch -------------------------------------------------------------------------------- */

static void on_deadline(struct deadline *d)
{
    struct handler_call *call =
        (struct handler_call *)((char *)d - offsetof(struct handler_call, deadline));
    task_cancel(call->task, ERR_TIMEOUT, "caller timed out", task_unwind_deadline(call->task));
}

struct spawn_args {
    struct handler *handler;
    struct handler_call *call;
    bool is_malformed; /* result: no task was spawned, because the parameters are invalid */
};

/* Pushes the decoded payload, or nil if it is empty or malformed. Returns false if it is malformed.
 * Stack: [-0, +1]. */
static bool push_payload(lua_State *L, const struct handler_call *call)
{
    if (call->request.payload.size == 0) {
        lua_pushnil(L);
        return true;
    }
    if (value_decode(L, slice_bytes(call->request.payload), NULL, NULL) != ERR_OK) {
        lua_pushnil(L);
        return false;
    }
    return true;
}

/* Runs under app_protect(). */
static int spawn_console_task(lua_State *L)
{
    struct handler_call *call = lua_touserdata(L, 1);
    luaL_checkstack(L, 8, NULL);
    console_push(L);
    push_payload(L, call);
    const struct task_spec spec = {
        .role = TASK_EVAL, .where = "console", .on_finish = on_call_finished, .owner = call};
    call->task = task_spawn(L, &spec, 2);
    call->task->client = CLIENT_CONSOLE;
    return 0;
}

/* Spawns fn(payload, from). Runs under app_protect(). */
static int spawn_handler_task(lua_State *L)
{
    struct spawn_args *s = lua_touserdata(L, 1);
    struct handler_call *call = s->call;
    char where[TASK_WHERE_MAX];
    luaL_checkstack(L, 8, NULL);
    snprintf(where, sizeof where, "handler %.100s", s->handler->topic);
    push_anchors(L);
    lua_rawgetp(L, -1, s->handler);
    lua_getiuservalue(L, -1, 1);
    /* The parameters of an RPC method come from a client, and may be valid MessagePack that Lua
     * cannot represent, such as an integer above 2^63 - 1. */
    if (!push_payload(L, call) && inspect_owns_topic(call->request.topic)) {
        s->is_malformed = true;
        return 0;
    }
    lua_pushstring(L, call->request.from);
    struct task_spec spec = {.role = TASK_HANDLER,
                             .work_id = s->handler->work_id,
                             .where = where,
                             .on_finish = on_call_finished,
                             .owner = call};
    call->task = task_spawn(L, &spec, 2);
    if (inspect_owns_topic(call->request.topic)) {
        call->task->client = CLIENT_COMMAND;
    } else {
        span_begin_run(call->task, &s->handler->origin);
    }
    return 0;
}

static void run_inspection(struct handler_call *call)
{
    struct buffer result = {0};
    struct errmsg errmsg = {""};
    enum err err = inspect_call(call->host, &call->request, &result, &errmsg);
    send_reply(call, err, errmsg.text, buffer_bytes(&result));
    buffer_close(&result);
}

/* Returns true if the handler's app may start another call, and otherwise reports the overuse. An
 * app gets half of the calls that its node accepts (node/events/script_messages.c). The operator's
 * commands have a separate limit. */
static bool admit_call(const struct handler *handler)
{
    enum { CALLS_MAX = 512 };
    struct app *app = handler->app;
    if (app->calls_count < CALLS_MAX || app->kind == SCRIPT_APP_MANAGER ||
        inspect_owns_topic(handler->topic)) {
        return true;
    }
    overuse_on_limit_at(app, CALLS_MAX, "running handlers", &handler->origin);
    return false;
}

/* Records a call whose task has been spawned, or fails the call if the spawn has failed. */
static void track_call(struct script_host *host, struct handler_call *call)
{
    if (call->task == NULL) {
        send_reply(call, ERR_BUSY, "cannot start handler", (struct bytes){0});
        return;
    }
    slice_close(&call->request.payload);
    LIST_INSERT_HEAD(&host->calls, call, link);
    call->task->app->calls_count++;
    call->deadline.fire = on_deadline;
    deadline_set(&host->deadlines, &call->deadline, call->request.until_us);
}

/* Takes ownership of the call. It is freed by send_reply(), either now or when its task
 * finishes. */
static void start_call(struct script_host *host, struct handler_call *call)
{
    struct handler *handler = find_active_handler(host, call->request.topic);
    call->host = host;
    struct app *inspected = console_find_app(host, call->request.topic);
    if (inspected != NULL) {
        app_protect(inspected, spawn_console_task, call);
        track_call(host, call);
    } else if (handler == NULL && inspect_owns_topic(call->request.topic)) {
        run_inspection(call);
    } else if (handler == NULL) {
        send_reply(call, ERR_NOT_FOUND, "target node has no handler for this topic",
                   (struct bytes){0});
    } else if (!admit_call(handler)) {
        send_reply(call, ERR_BUSY, "the target app has too many running handlers",
                   (struct bytes){0});
    } else {
        struct spawn_args s = {.handler = handler, .call = call};
        app_protect_start(handler->app, spawn_handler_task, &s);
        if (s.is_malformed) {
            send_reply(call, ERR_INVALID, "cannot decode the parameters", (struct bytes){0});
        } else {
            track_call(host, call);
        }
    }
}

void calls_start_queued(struct script_host *host, struct call_items *items)
{
    struct handler_call *call;
    while ((call = STAILQ_FIRST(items)) != NULL) {
        STAILQ_REMOVE_HEAD(items, waiting);
        start_call(host, call);
    }
}

void calls_close(struct script_host *host)
{
    struct handler_call *call;
    while ((call = STAILQ_FIRST(&host->inbox.calls)) != NULL) {
        STAILQ_REMOVE_HEAD(&host->inbox.calls, waiting);
        call_free(call);
    }
}
