/* moonkeeper.core: process primitives for lua/moonkeeper/api/exec.lua. A process handle is a
 * userdata that holds an ID. See script/tasks/process.h for ownership rules. */
#include <lauxlib.h>
#include <signal.h>
#include <stdarg.h>
#include <string.h>

#include "base/assert.h"
#include "port/process.h"
#include "script/api/api.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/hooks/hook.h"
#include "script/tasks/request.h"
#include "script/tasks/task.h"
#include "wire/fence.h"

#define PROCESS_TYPE "moonkeeper.process"

enum { ARGUMENTS_MAX = 4096, DATA_BYTES_MAX = 8 << 20 };
/* Keeps the conversion of stop_ms to microseconds from overflowing. */
#define STOP_MS_LIMIT 1e12

static const struct process_port *get_process_port(lua_State *L)
{
    return thread_app(L)->host->options.processes;
}

static uint64_t check_process(lua_State *L)
{
    return *(const uint64_t *)luaL_checkudata(L, 1, PROCESS_TYPE);
}

/* ---- string lists ---------------------------------------------------------------------------- */

/* C array of Lua-owned strings, anchored in a table on the stack. */
struct strings {
    const char **items;
    int anchor; /* stack index of that table */
    lua_Integer count;
    lua_Integer capacity;
};

/* Allocates a list for capacity strings plus a NULL terminator. Stack: [-0, +2]. */
static struct strings strings_new(lua_State *L, lua_Integer capacity)
{
    struct strings s = {.capacity = capacity};
    lua_createtable(L, (int)capacity, 0);
    s.anchor = lua_gettop(L);
    s.items = lua_newuserdatauv(L, ((size_t)capacity + 1) * sizeof *s.items, 0);
    s.items[0] = NULL;
    return s;
}

/* Pops a string and appends it to the list. Stack: [-1, +0]. */
static void strings_add(lua_State *L, struct strings *s)
{
    ASSERT(s->count < s->capacity);
    s->items[s->count] = lua_tostring(L, -1);
    s->items[++s->count] = NULL;
    lua_rawseti(L, s->anchor, s->count);
}

/* Raises a usage error at the calling script line if condition is false. The format is as for
 * lua_pushfstring(). Stack: [-0, +0]. */
static void check_usage(lua_State *L, bool condition, const char *format, ...)
{
    if (condition) {
        return;
    }
    va_list arguments;
    va_start(arguments, format);
    const char *message = lua_pushvfstring(L, format, arguments);
    va_end(arguments);
    report_usage_error(L, message);
}

/* Checks that the value is a string with no embedded NUL bytes. A number is converted to a string in
 * place. Stack: [-0, +0]. */
static void check_text(lua_State *L, int index, const char *what)
{
    if (lua_type(L, index) == LUA_TNUMBER) {
        lua_tostring(L, index);
    }
    size_t size;
    const char *text = lua_tolstring(L, index, &size);
    check_usage(L, text != NULL && strlen(text) == size, "%s must be a string without NUL bytes",
                what);
}

/* Builds argv from the table at index 1. Stack: [-0, +2]. */
static struct strings push_argv(lua_State *L)
{
    luaL_checktype(L, 1, LUA_TTABLE);
    lua_Integer count = luaL_len(L, 1);
    check_usage(L, count >= 1, "argv is empty; expected { \"program\", \"argument\", ... }");
    check_usage(L, count <= ARGUMENTS_MAX, "argv: too many arguments");
    struct strings s = strings_new(L, count);
    for (lua_Integer i = 1; i <= count; i++) {
        lua_geti(L, 1, i);
        check_text(L, -1, "argv");
        strings_add(L, &s);
    }
    return s;
}

enum { BUILTIN_VARIABLES = 6 }; /* the MOONKEEPER_* names in add_builtin_variables() */

static size_t strings_count(const char *const *strings)
{
    size_t count = 0;
    while (strings != NULL && strings[count] != NULL) {
        count++;
    }
    return count;
}

/* Appends the MOONKEEPER_* variables and the host's own environment. Stack: [-0, +0]. */
static void add_builtin_variables(lua_State *L, const struct task *task, struct strings *s)
{
    struct script_host *host = thread_app(L)->host;
    struct script_view view;
    inbox_view(&host->inbox, &view);
    lua_pushfstring(L, "MOONKEEPER_NODE=%s", host->node_id);
    strings_add(L, s);
    lua_pushfstring(L, "MOONKEEPER_TERM=%I",
                    (LUAI_UACINT)(task->lead != NULL ? task->lead->lead.term : view.term));
    strings_add(L, s);
    lua_pushfstring(L, "MOONKEEPER_INDEX=%I", (LUAI_UACINT)view.last_applied);
    strings_add(L, s);
    if (task->lead != NULL) {
        lua_pushfstring(L, "MOONKEEPER_FENCE=%I", (LUAI_UACINT)task->lead->lead.token);
        strings_add(L, s);
        char key[FENCE_TENURE_KEY_BYTES];
        lua_pushfstring(L, "MOONKEEPER_FENCE_KEY=%s",
                        fence_tenure_format(task->lead->lead.tenure, key));
        strings_add(L, s);
    }
    const struct task *call = hook_enclosing_call(host->current);
    if (call != NULL) {
        const struct hook *hook = call->owner;
        lua_pushfstring(L, "MOONKEEPER_EVENT=%s", hook->event);
        strings_add(L, s);
    }
    for (size_t i = 0; i < strings_count(host->options.environment); i++) {
        lua_pushstring(L, host->options.environment[i]);
        strings_add(L, s);
    }
}

/* Builds the environment of a program that the task owns. Entries in the table at index override
 * the built-in variables. Stack: [-0, +2]. */
static struct strings push_env(lua_State *L, const struct task *task, int index)
{
    bool given = !lua_isnil(L, index);
    lua_Integer count = 0;
    if (given) {
        check_usage(L, lua_istable(L, index), "env must be a table { NAME = value }");
        for (lua_pushnil(L); lua_next(L, index) != 0; lua_pop(L, 1)) {
            count++;
        }
    }
    check_usage(L, count <= ARGUMENTS_MAX, "env: too many variables");
    const char *const *host_env = thread_app(L)->host->options.environment;
    struct strings s =
        strings_new(L, count + BUILTIN_VARIABLES + (lua_Integer)strings_count(host_env));
    add_builtin_variables(L, task, &s);
    if (!given) {
        return s;
    }
    /* Of two variables with the same name, the later one takes effect. */
    for (lua_pushnil(L); lua_next(L, index) != 0 && s.count < s.capacity;) {
        /* check_text() would convert a numeric key in place, which breaks lua_next(). */
        check_usage(L, lua_type(L, -2) == LUA_TSTRING, "env names must be strings");
        check_text(L, -2, "env name");
        check_text(L, -1, "env value");
        const char *name = lua_tostring(L, -2);
        check_usage(L, name[0] != 0 && strchr(name, '=') == NULL,
                    "env name must not be empty or contain '='");
        lua_pushfstring(L, "%s=%s", name, lua_tostring(L, -1));
        strings_add(L, &s);
        lua_pop(L, 1);
    }
    return s;
}

/* ---- signals --------------------------------------------------------------------------------- */

static const struct {
    const char *name;
    int number;
} signals[] = {
    {"HUP", SIGHUP},   {"INT", SIGINT},   {"QUIT", SIGQUIT}, {"ILL", SIGILL},   {"TRAP", SIGTRAP},
    {"ABRT", SIGABRT}, {"BUS", SIGBUS},   {"FPE", SIGFPE},   {"KILL", SIGKILL}, {"USR1", SIGUSR1},
    {"SEGV", SIGSEGV}, {"USR2", SIGUSR2}, {"PIPE", SIGPIPE}, {"ALRM", SIGALRM}, {"TERM", SIGTERM},
    {"CONT", SIGCONT}, {"STOP", SIGSTOP}, {"TSTP", SIGTSTP}, {"XCPU", SIGXCPU}, {"XFSZ", SIGXFSZ},
    {"SYS", SIGSYS},
};
enum { SIGNALS = sizeof signals / sizeof signals[0] };

static int check_signal(lua_State *L, int index)
{
    if (lua_type(L, index) != LUA_TSTRING) {
        return report_usage_error(L, "signal must be a name, such as \"TERM\"");
    }
    const char *name = lua_tostring(L, index);
    for (size_t i = 0; i < SIGNALS; i++) {
        if (strcmp(name, signals[i].name) == 0) {
            return signals[i].number;
        }
    }
    return report_usage_error(
        L,
        lua_pushfstring(L, "unknown signal '%s'; expected TERM, INT, HUP, USR1, KILL, ...", name));
}

/* ---- start ----------------------------------------------------------------------------------- */

/* The functions in this section read the options of process_start() from stack index 2. */

static bool get_bool_option(lua_State *L, const char *name)
{
    lua_getfield(L, 2, name);
    bool value = lua_toboolean(L, -1);
    lua_pop(L, 1);
    return value;
}

/* Returns NULL for a main chunk or eval task, whose processes are owned by the app. */
static struct task *get_process_owner(struct task *task)
{
    return task_has(task, TRAIT_ACTS_AS_APP) ? NULL : task;
}

/* Binds the process to the lease of the leadership with spec->token, if any. */
static void set_lease(struct script_host *host, struct process_spec *spec)
{
    spec->lease_until_us = UINT64_MAX;
    if (spec->token == 0) {
        return;
    }
    struct script_view view;
    inbox_view(&host->inbox, &view);
    uint64_t margin_us = host->options.limits.lease_margin_us;
    spec->lease_until_us = view.lease_until_us > margin_us ? view.lease_until_us - margin_us : 0;
}

/* Continuation of core_process_start(). The process handle is at stack index 3. */
static int on_started(lua_State *L, int status, lua_KContext ctx)
{
    (void)status;
    (void)ctx;
    struct task *task = thread_app(L)->host->current;
    const uint64_t *id = lua_touserdata(L, 3);
    if (task_must_unwind(task)) { /* Without the handle, no Lua code could stop the process. */
        process_fail(task->app->host, *id, ERR_CANCELED);
    }
    const bool has_timed_out = task_wake_reason(L) == WAKE_TIME;
    if (has_timed_out) {
        stalls_note_timeout(task, task->waiting_since_us);
    }
    int results = request_result(L);
    if (results == 2) { /* nil, err */
        process_fail(task->app->host, *id, has_timed_out ? ERR_TIMEOUT : task->reply_err);
        return 2;
    }
    lua_pushvalue(L, 3);
    lua_insert(L, -2); /* The handle precedes the PID. */
    lua_pushboolean(L, get_process_owner(task) != NULL);
    return 3;
}

/* Returns the until_ms option (expiry of the guarding lock or lease) in microseconds, or 0 if
 * unset. */
static uint64_t get_deadline_option(lua_State *L)
{
    lua_getfield(L, 2, "until_ms");
    lua_Integer until_ms = lua_isnil(L, -1) ? 0 : luaL_checkinteger(L, -1);
    lua_pop(L, 1);
    return until_ms > 0 ? (uint64_t)until_ms * 1000 : 0;
}

/* Reads the stop signal and grace period for leftover child processes. */
static void read_stop_options(lua_State *L, struct process_spec *spec)
{
    lua_getfield(L, 2, "stop_signal");
    spec->stop_signal = check_signal(L, -1);
    lua_getfield(L, 2, "stop_ms");
    lua_Number ms = luaL_checknumber(L, -1);
    spec->stop_us = ms > 0 ? (uint64_t)((ms < STOP_MS_LIMIT ? ms : STOP_MS_LIMIT) * 1000) : 0;
    lua_pop(L, 2);
}

/* Returns the option `nice`, or 0. Stack: [-0, +0]. */
static int get_nice_option(lua_State *L)
{
    int is_integer = true;
    lua_Integer value = 0;
    if (lua_getfield(L, 2, "nice") != LUA_TNIL) {
        value = lua_tointegerx(L, -1, &is_integer);
    }
    lua_pop(L, 1);
    check_usage(L, is_integer && value >= 0 && value <= PROCESS_NICE_MAX,
                "nice must be an integer from 0 to %d", PROCESS_NICE_MAX);
    return (int)value;
}

/* Reads the optional list `scopes`, and adds the scope of leader-only work.
 * Stack: [-0, +0]. */
static void read_scopes(lua_State *L, const struct hook *lead, struct process_scopes *out)
{
    size_t count = lua_getfield(L, 2, "scopes") == LUA_TTABLE ? lua_rawlen(L, -1) : 0;
    check_usage(L, count + (lead != NULL ? 1 : 0) <= PROCESS_SCOPES_MAX,
                "cannot start a process under more than %d nested leases", PROCESS_SCOPES_MAX);
    for (; out->count < count; out->count++) {
        lua_rawgeti(L, -1, out->count + 1);
        out->ids[out->count] = (uint64_t)luaL_checkinteger(L, -1);
        lua_pop(L, 1);
    }
    if (lead != NULL) {
        out->ids[out->count++] = lead->lead.scope;
    }
    lua_pop(L, 1);
}

/* Formats the label of the cleanup command whose description is at index. Stack: [-0, +0]. */
static void format_label(lua_State *L, int index, char out[PROCESS_LABEL_BYTES])
{
    snprintf(out, PROCESS_LABEL_BYTES, "%s/%s", thread_app(L)->name, luaL_checkstring(L, index));
    for (char *c = out; *c != 0; c++) { /* Truncation may have split a character. */
        if (*c < ' ' || *c > '~') {
            *c = '?';
        }
    }
}

/* Reads the optional table `cleanup`: {timeout_ms, position, secret, description, token?}. The token
 * marks a command of leader-only work. Also starts to track failed cleanup commands. Stack: [-0, +0]. */
static void read_cleanup(lua_State *L, struct process_spec *spec)
{
    struct process_cleanup *out = &spec->cleanup;
    if (lua_getfield(L, 2, "cleanup") != LUA_TTABLE) {
        lua_pop(L, 1);
        return;
    }
    const int table = lua_gettop(L);
    lua_getfield(L, table, "timeout_ms");
    lua_getfield(L, table, "position");
    lua_getfield(L, table, "secret");
    size_t size;
    const char *secret = luaL_checklstring(L, -1, &size);
    check_usage(L, size == sizeof out->secret, "secret must have %d bytes",
                (int)sizeof out->secret);
    memcpy(out->secret, secret, size);
    out->timeout_us = (uint64_t)luaL_checkinteger(L, -3) * 1000;
    out->position = (uint32_t)luaL_checkinteger(L, -2);
    check_usage(L, out->position < PROCESS_CLEANUPS_MAX,
                "cannot defer more than %d commands under one lease", PROCESS_CLEANUPS_MAX);
    if (lua_getfield(L, table, "token") != LUA_TNIL) {
        spec->token = (uint64_t)luaL_checkinteger(L, -1);
        out->group = lead_cleanup_group(thread_app(L));
    }
    lua_getfield(L, table, "description");
    format_label(L, -1, out->label);
    lua_settop(L, table - 1);
    cleanup_problems_track(thread_app(L)->host);
}

/* Returns the account name at index, which becomes part of a path. Stack: [-0, +0]. */
static const char *check_user(lua_State *L, int index)
{
    static const char allowed[] =
        "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_.-";
    size_t size;
    const char *name = luaL_checklstring(L, index, &size);
    check_usage(L,
                size >= 1 && size <= PROCESS_USER_MAX && strspn(name, allowed) == size &&
                    name[0] != '-' && name[0] != '.',
                "user must be the name of an account, such as \"www-data\"");
    return name;
}

/* process_check_user(name) -> "allowed" | "not_running" | "not_allowed" | "unsupported", or nil
 * without a process port */
static int core_process_check_user(lua_State *L)
{
    static const char *const states[] = {[PROCESS_USER_ALLOWED] = "allowed",
                                         [PROCESS_USER_NOT_RUNNING] = "not_running",
                                         [PROCESS_USER_NOT_ALLOWED] = "not_allowed",
                                         [PROCESS_USER_UNSUPPORTED] = "unsupported"};
    const char *user = check_user(L, 1);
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

/* Describes the start for the report of a call that blocks. */
static void set_label(const struct app *app, struct process_spec *spec)
{
    request_add_to_label(app, "", spec->argv[0], &spec->label);
    if (spec->cwd != NULL) {
        request_add_to_label(app, " in ", spec->cwd, &spec->label);
    }
    if (spec->input_path != NULL) {
        request_add_to_label(app, " with input from ", spec->input_path, &spec->label);
    }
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

/* Reads the arguments of process_start() for a program of the task. The result borrows strings that
 * remain on the stack. Stack: [-0, +8]. */
static struct process_spec push_spec(lua_State *L, const struct task *task)
{
    lua_getfield(L, 2, "env");
    const int env_index = lua_gettop(L);
    lua_getfield(L, 2, "cwd");
    const int cwd_index = lua_gettop(L);
    if (!lua_isnil(L, cwd_index)) {
        check_text(L, cwd_index, "cwd");
    }
    struct strings argv = push_argv(L);
    struct strings env = push_env(L, task, env_index);
    struct process_spec spec = {
        .argv = argv.items,
        .env = env.items,
        .cwd = lua_tostring(L, cwd_index),
        .input = get_bool_option(L, "input"),
        .signals_main_only = get_bool_option(L, "signals_main_only"),
        .drops_net_admin = get_bool_option(L, "drops_net_admin"),
        .nice = get_nice_option(L),
        .read = {[PROCESS_STDOUT] = get_bool_option(L, "stdout"),
                 [PROCESS_STDERR] = get_bool_option(L, "stderr")},
    };
    if (lua_getfield(L, 2, "user") != LUA_TNIL) {
        spec.user = check_user(L, -1);
    }
    if (lua_getfield(L, 2, "input_path") != LUA_TNIL) {
        check_text(L, lua_gettop(L), "stdin_file");
        spec.input_path = lua_tostring(L, -1);
    }
    spec.token = task->lead != NULL ? task->lead->lead.token : 0;
    spec.hold_until_us = get_deadline_option(L);
    read_stop_options(L, &spec);
    read_scopes(L, task->lead, &spec.scopes);
    read_cleanup(L, &spec); /* This can set the token, on which the lease depends. */
    set_lease(thread_app(L)->host, &spec);
    set_label(task->app, &spec);
    return spec;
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
    struct process_spec spec = push_spec(L, task);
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
    check_usage(L, data != NULL, "write(data): data must be a string");
    check_usage(L, size <= DATA_BYTES_MAX, "write(data): data exceeds %d MiB",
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
    get_process_port(L)->signal(get_process_port(L)->ctx, id, check_signal(L, 2));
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
    format_label(L, 1, label);
    const struct process_failed_cleanup failure = {.label = label, .cause = luaL_checkstring(L, 2)};
    cleanup_problems_add_failure(thread_app(L)->host, &failure);
    return 0;
}

/* forget_cleanup_failure(description): ends that report */
static int core_forget_cleanup_failure(lua_State *L)
{
    char label[PROCESS_LABEL_BYTES];
    format_label(L, 1, label);
    cleanup_problems_remove_failure(thread_app(L)->host, label);
    return 0;
}

/* signal_name(number) -> name, such as "TERM" */
static int core_signal_name(lua_State *L)
{
    lua_Integer number = luaL_checkinteger(L, 1);
    for (size_t i = 0; i < SIGNALS; i++) {
        if (signals[i].number == number) {
            lua_pushstring(L, signals[i].name);
            return 1;
        }
    }
    lua_pushfstring(L, "%I", (LUAI_UACINT)number);
    return 1;
}

/* signal_number(name) -> number */
static int core_signal_number(lua_State *L)
{
    lua_pushinteger(L, check_signal(L, 1));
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
}
