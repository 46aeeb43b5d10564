/* moonkeeper.core: process primitives for lua/moonkeeper/api/exec.lua. A process handle is a
 * userdata that holds an ID. See script/tasks/process.h for ownership rules. */
#include <lauxlib.h>

#include "port/process.h"
#include "script/api/api.h"
#include "script/api/exec_arguments.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/hooks/hook.h"
#include "script/tasks/request.h"
#include "script/tasks/task.h"

#define PROCESS_TYPE "moonkeeper.process"

enum { DATA_BYTES_MAX = 8 << 20 };

static const struct process_port *get_process_port(lua_State *L)
{
    return thread_app(L)->host->options.processes;
}

static uint64_t check_process(lua_State *L)
{
    return *(const uint64_t *)luaL_checkudata(L, 1, PROCESS_TYPE);
}

/* ---- queries --------------------------------------------------------------------------------- */

/* process_check_user(name) -> "allowed" | "not_running" | "not_allowed" | "unsupported", or nil
 * without a process port */
static int core_process_check_user(lua_State *L)
{
    static const char *const states[] = {[PROCESS_USER_ALLOWED] = "allowed",
                                         [PROCESS_USER_NOT_RUNNING] = "not_running",
                                         [PROCESS_USER_NOT_ALLOWED] = "not_allowed",
                                         [PROCESS_USER_UNSUPPORTED] = "unsupported"};
    const char *user = exec_check_user(L, 1);
    const struct process_port *port = get_process_port(L);
    lua_pushstring(L, port != NULL ? states[port->check_user(port->ctx, user)] : NULL);
    return 1;
}

/* process_sandbox_hint(text) -> an explanation if the systemd sandbox may have caused this error, or nil */
static int core_process_sandbox_hint(lua_State *L)
{
    const char *text = luaL_checkstring(L, 1);
    luaL_argcheck(L, lua_rawlen(L, 1) <= PROCESS_UNREAD_MAX, 1, "text is too long");
    const struct process_port *port = get_process_port(L);
    lua_pushstring(L, port != NULL && port->sandbox_hint != NULL ? port->sandbox_hint(text) : NULL);
    return 1;
}

/* process_scope() -> a new ID for the option `scopes` or `id` of process_start() */
static int core_process_scope(lua_State *L)
{
    lua_pushinteger(L, (lua_Integer)++thread_app(L)->host->process_ids);
    return 1;
}

/* process_is_dying_in(scope) -> true if a killed process of the scope has not exited yet */
static int core_process_is_dying_in(lua_State *L)
{
    lua_pushboolean(L, process_is_dying_in(thread_app(L)->host, (uint64_t)luaL_checkinteger(L, 1)));
    return 1;
}

/* process_is_running(id) -> true if the process with this option `id` is starting or running */
static int core_process_is_running(lua_State *L)
{
    lua_pushboolean(L, process_is_running(thread_app(L)->host, (uint64_t)luaL_checkinteger(L, 1)));
    return 1;
}

/* ---- start ----------------------------------------------------------------------------------- */

/* Stack index of the process handle during core_process_start() and its continuation. */
enum { HANDLE_INDEX = 3 };

/* Returns NULL for a main chunk or eval task, whose processes are owned by the app. */
static struct task *get_process_owner(struct task *task)
{
    return task_has(task, TRAIT_ACTS_AS_APP) ? NULL : task;
}

/* Continuation of core_process_start(). */
static int on_started(lua_State *L, int status, lua_KContext ctx)
{
    (void)status;
    (void)ctx;
    struct task *task = thread_app(L)->host->current;
    const uint64_t *id = lua_touserdata(L, HANDLE_INDEX);
    if (task_must_unwind(task)) { /* Without the handle, no Lua code could stop the process. */
        process_fail(task->app->host, *id, ERR_CANCELED);
    }
    const bool has_timed_out = task_wake_reason(L) == WAKE_TIME;
    if (has_timed_out) {
        stalls_note_timeout(task, TIMEOUT_FINAL, task->waiting_since_us);
    }
    int results = request_result(L);
    if (results == 2) { /* nil, err */
        process_fail(task->app->host, *id, has_timed_out ? ERR_TIMEOUT : task->reply_err);
        return 2;
    }
    lua_pushvalue(L, HANDLE_INDEX);
    lua_insert(L, -2); /* The handle precedes the PID. */
    lua_pushboolean(L, get_process_owner(task) != NULL);
    return 3;
}

static struct task *get_keeper_option(lua_State *L)
{
    struct task *keeper = NULL;
    if (lua_getfield(L, 2, "keeper") != LUA_TNIL) {
        keeper = luaL_checkudata(L, -1, TASK_TYPE);
        luaL_argcheck(L, keeper->state != TASK_ENDED, 2, "the keeper has ended");
    }
    lua_pop(L, 1);
    return keeper;
}

/* process_start(argv, {env, cwd, input, stdout, stderr, until_ms, stop_signal, stop_ms, scopes,
 *                      cleanup, signals_main_only, drops_net_admin, nice, user, id, input_path,
 *                      start_ms, keeper})
 *   -> process, pid, owned_by_task | nil, err
 * A keeper owns the process together with the current task, and provides its leadership.
 * input, stdout and stderr enable the corresponding pipes. The process is killed at until_ms unless
 * process_set_deadline extends the deadline. stop_signal and stop_ms apply to leftover child processes.
 * A start that takes longer than start_ms fails with `timeout`. */
static int core_process_start(lua_State *L)
{
    luaL_checktype(L, 2, LUA_TTABLE);
    lua_settop(L, 2);
    const struct process_port *port = get_process_port(L);
    struct task *caller = task_require_waitable(L);
    struct script_host *host = caller->app->host;
    struct task *keeper = get_keeper_option(L);
    struct task *task = keeper != NULL ? keeper : caller;
    if (port == NULL) {
        return luaL_error(L, "process execution is not available in this context");
    }
    api_lead_require(L, task);
    uint64_t *id = lua_newuserdatauv(L, sizeof *id, 0);
    *id = 0; /* The finalizer has no process to release until the start is certain. */
    luaL_setmetatable(L, PROCESS_TYPE);
    struct process_spec spec = exec_push_spec(L, task);
    lua_getfield(L, 2, "start_ms");
    const uint64_t start_until_us = api_opt_deadline_us(L, lua_gettop(L));
    const bool has_id = lua_getfield(L, 2, "id") != LUA_TNIL;
    const uint64_t new_id = has_id ? (uint64_t)luaL_checkinteger(L, -1) : ++host->process_ids;
    if (process_count_running(task->app) >= PROCESS_PER_APP_MAX) {
        overuse_on_limit(task->app, PROCESS_PER_APP_MAX, "processes");
        return report_fail(L, ERR_BUSY,
                           lua_pushfstring(L, "cannot run %s: this app already has %d processes",
                                           spec.argv[0], (int)PROCESS_PER_APP_MAX));
    }
    uint64_t call = request_begin(L, (struct request_cost){0});
    if (call == 0) {
        return report_fail(L, ERR_BUSY, "too many pending requests");
    }
    *id = new_id;
    process_add(task->app, get_process_owner(caller), keeper, new_id, &spec);
    port->start(port->ctx, call, *id, &spec);
    return request_await(L, start_until_us, on_started);
}

/* ---- I/O and process control ----------------------------------------------------------------- */

static int on_reply(lua_State *L, int status, lua_KContext ctx)
{
    (void)status;
    (void)ctx;
    return request_result(L);
}

/* process_read(process, "stdout" | "stderr", offset, ms?) -> bytes | nil at EOF | nil, err */
static int core_process_read(lua_State *L)
{
    static const char *const names[] = {"stdout", "stderr", NULL};
    uint64_t id = check_process(L);
    struct process_read what = {
        .stream = (enum process_stream)luaL_checkoption(L, 2, NULL, names),
        .offset = (uint64_t)luaL_checkinteger(L, 3),
    };
    uint64_t until_us = api_opt_deadline_us(L, 4);
    task_require_waitable(L);
    uint64_t call = request_begin(L, (struct request_cost){0});
    if (call == 0) {
        return report_fail(L, ERR_BUSY, "too many pending requests");
    }
    get_process_port(L)->read(get_process_port(L)->ctx, call, id, what);
    return request_await(L, until_us, on_reply);
}

/* process_write(process, data) -> nil | nil, err */
static int core_process_write(lua_State *L)
{
    uint64_t id = check_process(L);
    size_t size;
    const char *data = lua_tolstring(L, 2, &size);
    exec_check_usage(L, data != NULL, "write(data): data must be a string");
    exec_check_usage(L, size <= DATA_BYTES_MAX, "write(data): data exceeds %d MiB",
                     DATA_BYTES_MAX >> 20);
    task_require_waitable(L);
    uint64_t call = request_begin(L, (struct request_cost){.size_bytes = size});
    if (call == 0) {
        return report_fail(L, ERR_BUSY, "too many pending requests");
    }
    get_process_port(L)->write(get_process_port(L)->ctx, call, id, bytes_of(data, size));
    return request_await(L, UINT64_MAX, on_reply);
}

/* Continuation of core_process_wait(). The reply is [status, name of a leftover process or ""]. */
static int on_exited(lua_State *L, int status, lua_KContext ctx)
{
    (void)status;
    (void)ctx;
    int results = request_result(L);
    if (results != 1) {
        return results;
    }
    const int reply = lua_gettop(L);
    lua_geti(L, reply, 1);
    process_mark_exited(thread_app(L)->host, check_process(L), (int)lua_tointeger(L, -1));
    lua_geti(L, reply, 2);
    const bool has_leftover = lua_rawlen(L, -1) > 0;
    if (has_leftover) {
        return 2;
    }
    lua_pop(L, 1);
    return 1;
}

/* process_wait(process) -> exit code or negated signal number, leftover? | nil, err */
static int core_process_wait(lua_State *L)
{
    uint64_t id = check_process(L);
    task_require_waitable(L);
    uint64_t call = request_begin(L, (struct request_cost){0});
    if (call == 0) {
        return report_fail(L, ERR_BUSY, "too many pending requests");
    }
    get_process_port(L)->wait(get_process_port(L)->ctx, call, id);
    return request_await(L, UINT64_MAX, on_exited);
}

/* process_close_input(process) */
static int core_process_close_input(lua_State *L)
{
    get_process_port(L)->close_input(get_process_port(L)->ctx, check_process(L));
    return 0;
}

/* process_close_output(process): closes the stdout pipe */
static int core_process_close_output(lua_State *L)
{
    get_process_port(L)->close_output(get_process_port(L)->ctx, check_process(L));
    return 0;
}

/* process_signal(process, "TERM") */
static int core_process_signal(lua_State *L)
{
    uint64_t id = check_process(L);
    get_process_port(L)->signal(get_process_port(L)->ctx, id, exec_check_signal(L, 2));
    return 0;
}

/* process_set_deadline(process, until_ms) */
static int core_process_set_deadline(lua_State *L)
{
    uint64_t id = check_process(L);
    lua_Integer until_ms = luaL_checkinteger(L, 2);
    /* 0 would mean no deadline, so a time that has passed becomes 1. */
    get_process_port(L)->hold(get_process_port(L)->ctx, id,
                              until_ms > 0 ? (uint64_t)until_ms * 1000 : 1);
    return 0;
}

/* record_cleanup_failure(description, cause): reports that a cleanup command has failed */
static int core_record_cleanup_failure(lua_State *L)
{
    char label[PROCESS_LABEL_BYTES];
    exec_format_label(L, 1, label);
    const struct process_failed_cleanup failure = {.label = label, .cause = luaL_checkstring(L, 2)};
    cleanup_problems_add_failure(thread_app(L)->host, &failure);
    return 0;
}

/* forget_cleanup_failure(description): ends that report */
static int core_forget_cleanup_failure(lua_State *L)
{
    char label[PROCESS_LABEL_BYTES];
    exec_format_label(L, 1, label);
    cleanup_problems_remove_failure(thread_app(L)->host, label);
    return 0;
}

/* signal_name(number) -> name, such as "TERM" */
static int core_signal_name(lua_State *L)
{
    lua_Integer number = luaL_checkinteger(L, 1);
    const char *name = exec_find_signal_name(number);
    if (name != NULL) {
        lua_pushstring(L, name);
    } else {
        lua_pushfstring(L, "%I", (LUAI_UACINT)number);
    }
    return 1;
}

/* signal_number(name) -> number */
static int core_signal_number(lua_State *L)
{
    lua_pushinteger(L, exec_check_signal(L, 1));
    return 1;
}

/* process_release(process), which is also the finalizer of a process */
static int core_process_release(lua_State *L)
{
    process_release(thread_app(L)->host, check_process(L));
    return 0;
}

void api_exec_prepare(lua_State *L)
{
    luaL_newmetatable(L, PROCESS_TYPE);
    /* exec.lua keeps a reference to every running process, so none of those is collected. */
    lua_pushcfunction(L, core_process_release);
    lua_setfield(L, -2, "__gc");
    lua_pushliteral(L, "process");
    lua_setfield(L, -2, "__metatable");
    lua_pop(L, 1);
}

void api_exec_add(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"process_start", core_process_start},
        {"process_check_user", core_process_check_user},
        {"process_sandbox_hint", core_process_sandbox_hint},
        {"process_scope", core_process_scope},
        {"process_is_dying_in", core_process_is_dying_in},
        {"process_is_running", core_process_is_running},
        {"process_read", core_process_read},
        {"process_write", core_process_write},
        {"process_wait", core_process_wait},
        {"process_close_input", core_process_close_input},
        {"process_close_output", core_process_close_output},
        {"process_signal", core_process_signal},
        {"process_release", core_process_release},
        {"process_set_deadline", core_process_set_deadline},
        {"record_cleanup_failure", core_record_cleanup_failure},
        {"forget_cleanup_failure", core_forget_cleanup_failure},
        {"signal_name", core_signal_name},
        {"signal_number", core_signal_number},
        {NULL, NULL},
    };
    luaL_setfuncs(L, functions, 0);
    lua_pushinteger(L, PROCESS_CLEANUPS_MAX);
    lua_setfield(L, -2, "CLEANUPS_MAX");
}
