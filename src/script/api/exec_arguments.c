#include "script/api/exec_arguments.h"

#include <lauxlib.h>
#include <signal.h>
#include <stdarg.h>
#include <string.h>

#include "base/assert.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/hooks/hook.h"
#include "script/tasks/request.h"
#include "script/tasks/task.h"

enum { ARGUMENTS_MAX = 4096 };
/* Keeps the conversion of stop_ms to microseconds from overflowing. */
#define STOP_MS_LIMIT 1e12

void exec_check_usage(lua_State *L, bool condition, const char *format, ...)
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
    exec_check_usage(L, text != NULL && strlen(text) == size,
                     "%s must be a string without NUL bytes", what);
}

/* ---- argv and the environment --------------------------------------------------------------- */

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

/* Builds argv from the table at index 1. Stack: [-0, +2]. */
static struct strings push_argv(lua_State *L)
{
    luaL_checktype(L, 1, LUA_TTABLE);
    lua_Integer count = luaL_len(L, 1);
    exec_check_usage(L, count >= 1, "argv is empty; expected { \"program\", \"argument\", ... }");
    exec_check_usage(L, count <= ARGUMENTS_MAX, "argv: too many arguments");
    struct strings s = strings_new(L, count);
    for (lua_Integer i = 1; i <= count; i++) {
        lua_geti(L, 1, i);
        check_text(L, -1, "argv");
        strings_add(L, &s);
    }
    return s;
}

enum { BUILTIN_VARIABLES = 4 }; /* the MOONKEEPER_* names in add_builtin_variables() */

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
        exec_check_usage(L, lua_istable(L, index), "env must be a table { NAME = value }");
        for (lua_pushnil(L); lua_next(L, index) != 0; lua_pop(L, 1)) {
            count++;
        }
    }
    exec_check_usage(L, count <= ARGUMENTS_MAX, "env: too many variables");
    const char *const *host_env = thread_app(L)->host->options.environment;
    struct strings s =
        strings_new(L, count + BUILTIN_VARIABLES + (lua_Integer)strings_count(host_env));
    add_builtin_variables(L, task, &s);
    if (!given) {
        return s;
    }
    /* If two variables have the same name, the later one takes effect. */
    for (lua_pushnil(L); lua_next(L, index) != 0 && s.count < s.capacity;) {
        /* check_text() would convert a numeric key in place, which breaks lua_next(). */
        exec_check_usage(L, lua_type(L, -2) == LUA_TSTRING, "env names must be strings");
        check_text(L, -2, "env name");
        check_text(L, -1, "env value");
        const char *name = lua_tostring(L, -2);
        exec_check_usage(L, name[0] != 0 && strchr(name, '=') == NULL,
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

int exec_check_signal(lua_State *L, int index)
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

const char *exec_find_signal_name(lua_Integer number)
{
    for (size_t i = 0; i < SIGNALS; i++) {
        if (signals[i].number == number) {
            return signals[i].name;
        }
    }
    return NULL;
}

/* ---- options --------------------------------------------------------------------------------- */

/* The functions in this section read the options of process_start() from stack index 2. */

static bool get_bool_option(lua_State *L, const char *name)
{
    lua_getfield(L, 2, name);
    bool value = lua_toboolean(L, -1);
    lua_pop(L, 1);
    return value;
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
    spec->stop_signal = exec_check_signal(L, -1);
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
    exec_check_usage(L, is_integer && value >= 0 && value <= PROCESS_NICE_MAX,
                     "nice must be an integer from 0 to %d", PROCESS_NICE_MAX);
    return (int)value;
}

/* Reads the optional list `scopes`, and adds the scope of leader-only work.
 * Stack: [-0, +0]. */
static void read_scopes(lua_State *L, const struct hook *lead, struct process_scopes *out)
{
    size_t count = lua_getfield(L, 2, "scopes") == LUA_TTABLE ? lua_rawlen(L, -1) : 0;
    exec_check_usage(L, count + (lead != NULL ? 1 : 0) <= PROCESS_SCOPES_MAX,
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

void exec_format_label(lua_State *L, int index, char out[PROCESS_LABEL_BYTES])
{
    snprintf(out, PROCESS_LABEL_BYTES, "%s/%s", thread_app(L)->name, luaL_checkstring(L, index));
    for (char *c = out; *c != 0; c++) { /* Truncation may have split a character. */
        if (*c < ' ' || *c > '~') {
            *c = '?';
        }
    }
}

/* Reads the optional table `cleanup`: {timeout_ms, position, secret, description, token?}. The token
 * marks a command of leader-only work. Returns false if there is no table. Stack: [-0, +0]. */
static bool read_cleanup(lua_State *L, struct process_spec *spec)
{
    struct process_cleanup *out = &spec->cleanup;
    if (lua_getfield(L, 2, "cleanup") != LUA_TTABLE) {
        lua_pop(L, 1);
        return false;
    }
    const int table = lua_gettop(L);
    lua_getfield(L, table, "timeout_ms");
    const int timeout_index = lua_gettop(L);
    lua_getfield(L, table, "position");
    const int position_index = lua_gettop(L);
    lua_getfield(L, table, "secret");
    size_t size;
    const char *secret = luaL_checklstring(L, -1, &size);
    exec_check_usage(L, size == sizeof out->secret, "secret must have %d bytes",
                     (int)sizeof out->secret);
    memcpy(out->secret, secret, size);
    out->timeout_us = (uint64_t)luaL_checkinteger(L, timeout_index) * 1000;
    out->position = (uint32_t)luaL_checkinteger(L, position_index);
    exec_check_usage(L, out->position < PROCESS_CLEANUPS_MAX,
                     "cannot defer more than %d commands under one lease", PROCESS_CLEANUPS_MAX);
    if (lua_getfield(L, table, "token") != LUA_TNIL) {
        spec->token = (uint64_t)luaL_checkinteger(L, -1);
        out->group = lead_cleanup_group(thread_app(L));
    }
    lua_getfield(L, table, "description");
    exec_format_label(L, -1, out->label);
    lua_settop(L, table - 1);
    return true;
}

const char *exec_check_user(lua_State *L, int index)
{
    static const char allowed[] =
        "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_.-";
    size_t size;
    const char *name = luaL_checklstring(L, index, &size);
    exec_check_usage(L,
                     size >= 1 && size <= PROCESS_USER_MAX && strspn(name, allowed) == size &&
                         name[0] != '-' && name[0] != '.',
                     "user must be the name of an account, such as \"www-data\"");
    return name;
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

struct process_spec exec_push_spec(lua_State *L, const struct task *task)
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
        spec.user = exec_check_user(L, -1);
    }
    if (lua_getfield(L, 2, "input_path") != LUA_TNIL) {
        check_text(L, lua_gettop(L), "stdin_file");
        spec.input_path = lua_tostring(L, -1);
    }
    spec.token = task->lead != NULL ? task->lead->lead.token : 0;
    spec.hold_until_us = get_deadline_option(L);
    read_stop_options(L, &spec);
    read_scopes(L, task->lead, &spec.scopes);
    if (read_cleanup(L, &spec)) {
        cleanup_problems_track(thread_app(L)->host);
    }
    /* The lease depends on the token, which read_cleanup() may have set. */
    set_lease(thread_app(L)->host, &spec);
    set_label(task->app, &spec);
    return spec;
}
