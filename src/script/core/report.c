#include "script/core/report.h"

#include <lauxlib.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/min.h"
#include "script/core/app.h"
#include "script/core/log_buffer.h"
#include "script/core/secrets.h"
#include "script/hooks/hook.h"
#include "script/tasks/app_state.h"
#include "script/tasks/failure.h"
#include "script/tasks/span.h"
#include "wire/reason.h"
#include "wire/writer.h"

#define ERROR_TYPE "moonkeeper.error" /* Registry key of the metatable. */

enum { ERROR_LINES_MAX = 20 }; /* Per app and period; see log_limit.h. */

static int error_tostring(lua_State *L)
{
    if (!lua_istable(L, 1)) {
        return luaL_typeerror(L, 1, "error");
    }
    report_text(L, 1);
    return 1;
}

/* Either operand may be the error. The other one follows the usual rules of concatenation. */
static int error_concat(lua_State *L)
{
    for (int i = 1; i <= 2; i++) {
        bool is_error = lua_getmetatable(L, i) && luaL_getmetatable(L, ERROR_TYPE) == LUA_TTABLE &&
                        lua_rawequal(L, -1, -2);
        if (is_error) {
            report_text(L, i);
            lua_replace(L, i);
        }
        lua_settop(L, 2);
    }
    lua_concat(L, 2);
    return 1;
}

void report_open(lua_State *L)
{
    luaL_newmetatable(L, ERROR_TYPE);
    lua_pushcfunction(L, error_tostring);
    lua_setfield(L, -2, "__tostring");
    lua_pushcfunction(L, error_concat);
    lua_setfield(L, -2, "__concat");
    lua_pushliteral(L, "moonkeeper error");
    lua_setfield(L, -2, "__metatable");
    lua_pop(L, 1);
}

void report_push(lua_State *L, enum err code, const char *message)
{
    luaL_checkstack(L, 3, NULL);
    lua_createtable(L, 0, 2);
    lua_pushstring(L, err_name(code));
    lua_setfield(L, -2, "code");
    lua_pushstring(L, message != NULL && message[0] != 0 ? message : err_message(code));
    lua_setfield(L, -2, "message");
    lua_pushstring(L, reason_of(code, message));
    lua_setfield(L, -2, "reason");
    luaL_setmetatable(L, ERROR_TYPE);
}

int report_fail(lua_State *L, enum err code, const char *message)
{
    lua_pushnil(L);
    report_push(L, code, message);
    return 2;
}

int report_raise(lua_State *L, enum err code, const char *message)
{
    report_push(L, code, message);
    return lua_error(L);
}

int report_usage_error(lua_State *L, const char *message)
{
    static const char builtin_prefix[] = "@moonkeeper/";
    lua_Debug at;
    int level = 1;
    luaL_checkstack(L, 3, NULL);
    while (
        lua_getstack(L, level, &at) && lua_getinfo(L, "S", &at) &&
        (at.what[0] == 'C' || strncmp(at.source, builtin_prefix, sizeof builtin_prefix - 1) == 0)) {
        level++;
    }
    luaL_where(L, level);
    lua_pushstring(L, message);
    lua_concat(L, 2);
    return lua_error(L);
}

/* Pushes a raw field of the table at index. Returns NULL if it is not a string. */
static const char *raw_text(lua_State *L, int index, const char *key)
{
    index = lua_absindex(L, index);
    lua_pushstring(L, key);
    lua_rawget(L, index);
    return lua_type(L, -1) == LUA_TSTRING ? lua_tostring(L, -1) : NULL;
}

enum err report_code(lua_State *L, int index)
{
    if (!lua_istable(L, index)) {
        return ERR_COUNT;
    }
    const char *code = raw_text(L, index, "code");
    enum err e = code != NULL ? err_from_name(code) : ERR_COUNT;
    lua_pop(L, 1);
    return e;
}

const char *report_text(lua_State *L, int index)
{
    index = lua_absindex(L, index);
    switch (lua_type(L, index)) {
    case LUA_TSTRING:
        lua_pushvalue(L, index);
        break;
    case LUA_TNUMBER:
        lua_pushvalue(L, index);
        return lua_tostring(L, -1);
    case LUA_TTABLE: {
        const char *code = raw_text(L, index, "code");
        const char *message = raw_text(L, index, "message");
        if (code != NULL || message != NULL) {
            lua_pushfstring(L, "%s%s%s", code != NULL ? code : "",
                            code != NULL && message != NULL ? ": " : "",
                            message != NULL ? message : "");
            lua_replace(L, -3);
            lua_pop(L, 1);
            break;
        }
        lua_pop(L, 2);
    } /* fall through */
    default:
        lua_pushfstring(L, "(error object is a %s value)", luaL_typename(L, index));
    }
    return lua_tostring(L, -1);
}

/* Returns the display name, e.g. "leader_ready/announce". */
static const char *hook_label(const struct hook *hook)
{
    return hook->where + strlen("hook ");
}

size_t report_fields(const struct app *app, const struct task *task,
                     struct log_field out[REPORT_FIELDS_MAX])
{
    size_t count = 0;
    out[count++] = log_text("app", app->name);
    const struct task *call = hook_enclosing_call(task);
    if (call != NULL) {
        out[count++] = log_text("hook", hook_label(call->owner));
        out[count++] = log_u64("term", call->event_term);
        if (call->event_index != 0) {
            out[count++] = log_u64("index", call->event_index);
        }
    } else if (task != NULL && task->lead != NULL) {
        out[count++] = log_text("hook", hook_label(task->lead));
        out[count++] = log_u64("term", task->lead->lead.term);
    }
    return count;
}

static void write_line(const struct app *app, enum log_level level, struct bytes message,
                       const struct log_field *fields, size_t fields_count)
{
    const struct script_host *host = app->host;
    const struct log_record record = {.app = app->name,
                                      .time_ms = clock_wall_ms(host->options.clock),
                                      .level = level,
                                      .message = message,
                                      .fields = fields,
                                      .fields_count = fields_count};
    log_buffer_add(host->log_buffer, &record);
    log_write(host->options.log, level, message, fields, fields_count);
}

/* Tools select lines by these fields, so they must survive a reference with the same value. */
static bool is_selector(const char *key)
{
    return strcmp(key, "app") == 0 || strcmp(key, "job") == 0 || strcmp(key, "stream") == 0;
}

void report_log(const struct app *app, enum log_level level, struct bytes message,
                const struct log_field *fields, size_t fields_count)
{
    if (app->secrets == NULL) {
        write_line(app, level, message, fields, fields_count);
        return;
    }
    struct buffer masked_message = {0};
    struct buffer *texts = alloc_zeroed(fields_count, sizeof *texts);
    struct log_field *masked = alloc_zeroed(fields_count, sizeof *masked);
    secrets_mask(app->secrets, message, &masked_message);
    for (size_t i = 0; i < fields_count; i++) {
        masked[i] = fields[i];
        if (fields[i].kind == LOG_FIELD_TEXT && !is_selector(fields[i].key)) {
            secrets_mask(app->secrets, fields[i].text, &texts[i]);
            masked[i].text = buffer_bytes(&texts[i]);
        }
    }
    write_line(app, level, buffer_bytes(&masked_message), masked, fields_count);
    for (size_t i = 0; i < fields_count; i++) {
        buffer_close(&texts[i]);
    }
    free(masked);
    free(texts);
    buffer_close(&masked_message);
}

void report_own_line(struct app *app, enum log_level level, struct bytes message,
                     const struct log_field *fields, size_t fields_count)
{
    enum { LINES_MAX = 10000, BYTES_PER_LINE = 500 };
    struct log_limit *limit = &app->own_lines;
    if (!log_limit_allows_burst(limit, host_now_us(app->host), LINES_MAX)) {
        overuse_on_limit(app, LINES_MAX, "log lines in 10 s");
        return;
    }
    if (limit->last_suppressed > 0) {
        const struct log_field notice[] = {log_text("app", app->name),
                                           log_u64("lines", limit->last_suppressed)};
        report_log(app, LOG_LEVEL_WARN, bytes_of_string("dropped log lines of the application"),
                   notice, 2);
    }
    size_t size_bytes = message.size;
    for (size_t i = 0; i < fields_count; i++) {
        size_bytes += fields[i].kind == LOG_FIELD_TEXT ? fields[i].text.size : 0;
    }
    limit->allowed += (uint32_t)min_u64(size_bytes / BYTES_PER_LINE, LINES_MAX);
    report_log(app, level, message, fields, fields_count);
}

struct uncaught {
    const char *where;
    const char *message;
    const char *traceback; /* may be empty */
    uint64_t count;
    uint64_t suppressed; /* errors omitted from the log since the previous line */
};

static void log_uncaught(const struct app *app, const struct task *task, const struct uncaught *e)
{
    const struct log *log = app->host->options.log;
    if (log == NULL || log->level > LOG_LEVEL_ERROR) {
        return;
    }
    struct log_field fields[REPORT_FIELDS_MAX + 4];
    size_t fields_count = report_fields(app, task, fields);
    fields[fields_count++] = log_text("where", e->where);
    fields[fields_count++] = log_text("err", e->message);
    fields[fields_count++] = log_text("traceback", e->traceback);
    if (e->suppressed > 0) {
        fields[fields_count++] = log_u64("suppressed", e->suppressed);
    }
    report_log(app, LOG_LEVEL_ERROR, bytes_of_string("script error"), fields, fields_count);
}

/* A user can make a faulty handler fail with every request. */
static void log_uncaught_limited(struct app *app, const struct task *task, struct uncaught e)
{
    if (log_limit_allows_burst(&app->error_lines, host_now_us(app->host), ERROR_LINES_MAX)) {
        e.suppressed = app->error_lines.last_suppressed;
        log_uncaught(app, task, &e);
    }
}

static void emit_uncaught(const struct app *app, const struct uncaught *e)
{
    if (strncmp(e->where, "hook error/", strlen("hook error/")) == 0) {
        return; /* prevent an error hook from triggering itself */
    }
    struct buffer fields = {0};
    write_map(&fields, 5);
    write_text_field(&fields, "app", app->name);
    write_text_field(&fields, "where", e->where);
    write_text_field(&fields, "message", e->message);
    write_text_field(&fields, "traceback", e->traceback);
    write_u64_field(&fields, "count", e->count);
    hooks_emit(app->host, "error", buffer_bytes(&fields));
    buffer_close(&fields);
}

const char *report_withhold(struct app *app, const char *where, const char *message,
                            const char *traceback)
{
    if (app->withheld_error != NULL) {
        log_uncaught_limited(app, NULL,
                             (struct uncaught){.where = where,
                                               .message = message,
                                               .traceback = traceback != NULL ? traceback : ""});
    }
    return app_public_error(app, message);
}

void report_error(struct app *app, const struct task *task, const char *where, const char *message,
                  const char *traceback, uint64_t count)
{
    struct uncaught e = {.where = where,
                         .message = message,
                         .traceback = traceback != NULL ? traceback : "",
                         .count = count};
    if (task != NULL && task->is_console) { /* An operator's mistake is not the app's failure. */
        log_uncaught_limited(app, task, e);
        return;
    }
    /* Everything except the log can reach the Raft log or a user who is not an administrator. */
    struct uncaught public = e;
    char text[FAILURE_TEXT_BYTES];
    if (app->withheld_error != NULL) {
        public.message = app_public_error(app, message);
        public.message =
            task != NULL ? failure_describe(task, public.message, text) : public.message;
        public.traceback = "";
    }
    uint64_t now_us = host_now_us(app->host);
    memory_pressure_on_error(app, task, message);
    span_add_error(app, where, e.traceback);
    app->errors++;
    app->host->unpublished = true;
    /* Anyone can cause these errors, so they must not affect a rollout or the node's health. */
    if (task != NULL && task->is_anonymous) {
        app->anonymous_errors++;
        if (log_limit_allows(&app->anonymous_log, now_us)) {
            e.suppressed = app->anonymous_log.last_suppressed;
            log_uncaught(app, task, &e);
            emit_uncaught(app, &public);
        }
        return;
    }
    /* Otherwise, no version could pass its trial while the destination of a hook is down, or
     * replace leader-only work that hangs. */
    const bool is_removed_work = task != NULL && task->lead != NULL && task->lead->removed;
    if (!hook_note_error(task, public.message) && !is_removed_work) {
        if (app->uncaught.message == NULL) {
            manager_notify(app->host);
        }
        app_set_uncaught(app, public.message, public.traceback);
    }
    if (task == NULL || !hook_is_call_reported(task)) {
        app->last_error_us = now_us;
        snprintf(app->last_error, sizeof app->last_error, "%s: %s", where, public.message);
    }
    log_uncaught_limited(app, task, e);
    emit_uncaught(app, &public);
}

void report_machine_error(const struct task *task, const char *message)
{
    struct app *app = task->app;
    const bool acts_for_client =
        task->is_anonymous || task->is_console || task->is_command || task->principal.size > 0;
    if (!acts_for_client && app->uncaught.message == NULL) {
        struct errmsg text;
        err_format(&text, ERR_MACHINE_ERROR, "state machine error: %s",
                   message != NULL ? message : err_message(ERR_MACHINE_ERROR));
        app_set_uncaught(app, text.text, "");
        manager_notify(app->host);
    }
}
