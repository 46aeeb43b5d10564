/* mk.health, and the bindings of lua/moonkeeper/util/callback.lua. */
#include <lauxlib.h>
#include <string.h>

#include "base/text.h"
#include "script/api/api.h"
#include "script/core/app.h"
#include "script/core/host.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/debug/task_info.h"
#include "script/hooks/failures.h"
#include "script/sandbox/display.h"
#include "script/tasks/failure.h"
#include "script/tasks/overuse.h"
#include "wire/problem.h"

enum { KEY_BYTES_MAX = 255, REPORTS_MAX = 256 };

/* The codes of health.report(). Scripts use the first; the library predicts problems with the others. */
static const enum problem_code report_codes[] = {PROBLEM_APP_REPORT, PROBLEM_NO_STANDBY,
                                                 PROBLEM_WORK_AT_RISK};
enum { REPORT_CODES_COUNT = sizeof report_codes / sizeof report_codes[0] };

/* Returns the subject for the key in argument 1. Stack: [-0, +1]. Raises: invalid key. */
static const char *push_subject(lua_State *L)
{
    size_t size;
    const char *key = luaL_checklstring(L, 1, &size);
    luaL_argcheck(L, size > 0 && size <= KEY_BYTES_MAX && strlen(key) == size, 1,
                  lua_pushfstring(L, "key must be 1 to %d bytes of text", KEY_BYTES_MAX));
    return lua_pushfstring(L, "%s/%s", thread_app(L)->name, key);
}

/* Returns a string field of argument 2. The field is required if fallback is NULL.
 * Stack: [-0, +1]. Raises: wrong type. */
static const char *push_field(lua_State *L, const char *name, const char *fallback)
{
    int type = lua_getfield(L, 2, name);
    if (type == LUA_TNIL && fallback != NULL) {
        return fallback;
    }
    if (type != LUA_TSTRING) {
        luaL_argerror(L, 2, lua_pushfstring(L, "%s must be a string", name));
    }
    return lua_tostring(L, -1);
}

/* Returns the problem code in an optional argument. Stack: [-0, +0]. Raises: unknown code. */
static enum problem_code opt_code(lua_State *L, int index)
{
    const char *name = luaL_optstring(L, index, problem_kinds[PROBLEM_APP_REPORT].code);
    for (size_t i = 0; i < REPORT_CODES_COUNT; i++) {
        if (strcmp(name, problem_kinds[report_codes[i]].code) == 0) {
            return report_codes[i];
        }
    }
    return (enum problem_code)luaL_argerror(L, index, "unknown problem code");
}

/* A subject has at most one report, under any of the codes. */
static void remove_report(struct app *app, const char *subject)
{
    for (size_t i = 0; i < REPORT_CODES_COUNT; i++) {
        problems_remove(&app->reports, report_codes[i], subject);
    }
}

/* Each code has its own limit, so that predictions leave room for the errors that follow them. */
static bool has_room(const struct app *app, enum problem_code code)
{
    uint32_t count = 0;
    for (uint32_t i = 0; i < app->reports.count; i++) {
        if (app->reports.at[i].code == code) {
            count++;
        }
    }
    return count < REPORTS_MAX;
}

/* health.report(key, {severity?, cause, remedy?}, code?) -> true | nil, err. The code is not part of
 * the public API. Stack: [-3, +1 or +2]. */
static int health_report(lua_State *L)
{
    static const char *const known[] = {"severity", "cause", "remedy", NULL};
    luaL_checktype(L, 2, LUA_TTABLE);
    api_check_options(L, 2, known);
    const enum problem_code code = opt_code(L, 3);
    const char *subject = push_subject(L);
    const char *severity = push_field(L, "severity", "error");
    const char *cause = push_field(L, "cause", NULL);
    const char *remedy = push_field(L, "remedy", problem_kinds[code].remedy);
    bool is_warning = strcmp(severity, "warning") == 0;
    luaL_argcheck(L, is_warning || strcmp(severity, "error") == 0, 2,
                  "severity must be \"warning\" or \"error\"");

    cause = display_push_masked(L, bytes_of_string(cause));
    remedy = display_push_masked(L, bytes_of_string(remedy));

    struct app *app = thread_app(L);
    remove_report(app, subject);
    if (!has_room(app, code)) {
        return report_fail(
            L, ERR_TOO_LARGE,
            lua_pushfstring(L, "cannot report the problem: the app already has %d problems",
                            REPORTS_MAX));
    }
    struct problem *problem =
        problems_add(&app->reports, code, subject, "app \"%s\": %s", app->name, cause);
    problem->severity = is_warning ? SEVERITY_WARNING : SEVERITY_ERROR;
    problem_set_remedy(problem, "%s", remedy);
    lua_pushboolean(L, true);
    return 1;
}

/* health.clear(key). Stack: [-1, +0]. */
static int health_clear(lua_State *L)
{
    remove_report(thread_app(L), push_subject(L));
    return 0;
}

/* health.set_failing(fn?, cause?, after_ms?, for_ms?, name?, remedy?): reports that the callback fn is failing.
 * The report begins after_ms from now and ends for_ms from now, or when the current task ends or calls
 * this function again. A call without fn only ends the previous report. */
static int health_set_failing(lua_State *L)
{
    struct callback_problem problem = {.app = thread_app(L)};
    const bool is_failing = lua_isfunction(L, 1);
    if (is_failing) {
        task_info_locate_function(L, 1, &problem.origin);
        text_copy(problem.cause, sizeof problem.cause, luaL_checkstring(L, 2));
        problem.from_us = api_opt_deadline_us(L, 3);
        problem.until_us = api_opt_deadline_us(L, 4);
        text_copy(problem.name, sizeof problem.name, luaL_optstring(L, 5, ""));
        text_copy(problem.remedy, sizeof problem.remedy, luaL_optstring(L, 6, ""));
    }
    failure_set_callback_problem(problem.app->host->current, is_failing ? &problem : NULL);
    return 0;
}

/* health.report_loop(fn, for_ms): reports app_busy for a function that triggers itself */
static int health_report_loop(lua_State *L)
{
    struct task_location origin;
    luaL_checktype(L, 1, LUA_TFUNCTION);
    task_info_locate_function(L, 1, &origin);
    overuse_on_loop(thread_app(L)->host->current, api_opt_deadline_us(L, 2), &origin);
    return 0;
}

/* health.describe_error(err, task?) -> the public text of an error, with the line at which the task
 * has failed. Without a task, it has the current line, which suits a message handler. */
static int health_describe_error(lua_State *L)
{
    struct task *task = luaL_testudata(L, 2, TASK_TYPE);
    if (task == NULL) {
        task = thread_app(L)->host->current;
        task_info_locate_task(task, &task->failed_at);
    }
    char text[FAILURE_TEXT_BYTES];
    lua_pushstring(L, failure_describe(task, app_public_error(task->app, report_text(L, 1)), text));
    return 1;
}

/* health.retry_times(failures) -> delay in ms before a hook is called again, and the time in ms after
 * which its failures are an error */
static int health_retry_times(lua_State *L)
{
    lua_pushinteger(L, (lua_Integer)hook_retry_delay_us((uint64_t)luaL_checkinteger(L, 1)) / 1000);
    lua_pushinteger(L, HOOK_ERROR_AFTER_US / 1000);
    return 2;
}

/* health.successors(code) -> the codes of its direct successors. An unknown code has none. */
static int health_successors(lua_State *L)
{
    const enum problem_code earlier = problem_find_code(luaL_checkstring(L, 1));
    lua_newtable(L);
    if (earlier == PROBLEM_COUNT) {
        return 1;
    }
    for (enum problem_code later = 0; later < PROBLEM_COUNT; later++) {
        if (problem_is_successor(later, earlier)) {
            lua_pushstring(L, problem_kinds[later].code);
            lua_rawseti(L, -2, (lua_Integer)lua_rawlen(L, -2) + 1);
        }
    }
    return 1;
}

/* health.is_about_app(code) -> true if the subject of such a problem begins with the name of an app */
static int health_is_about_app(lua_State *L)
{
    const enum problem_code code = problem_find_code(luaL_checkstring(L, 1));
    lua_pushboolean(L,
                    code != PROBLEM_COUNT && (problem_kinds[code].flags & PROBLEM_FLAG_APP) != 0);
    return 1;
}

int api_health_open(lua_State *L)
{
    static const luaL_Reg functions[] = {{"report", health_report},
                                         {"clear", health_clear},
                                         {"set_failing", health_set_failing},
                                         {"describe_error", health_describe_error},
                                         {"retry_times", health_retry_times},
                                         {"successors", health_successors},
                                         {"report_loop", health_report_loop},
                                         {"is_about_app", health_is_about_app},
                                         {NULL, NULL}};
    luaL_newlib(L, functions);
    return 1;
}
