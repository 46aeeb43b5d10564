/* moonkeeper.core: spans (tasks/span.h) for the actions and waits that are implemented in Lua. */
#include "script/tasks/span.h"

#include <lauxlib.h>

#include "base/text.h"
#include "script/api/api.h"
#include "script/core/thread.h"
#include "script/debug/task_info.h"

/* The metatable of a userdata that is the slot of a span. */
#define SPAN_TYPE "moonkeeper.span"

enum span_kind { SPAN_ACQUIRE, SPAN_HOLD, SPAN_WAIT };
static const char *const span_kind_names[] = {"acquire", "hold", "wait", NULL};

static int close_span(lua_State *L)
{
    span_end(luaL_checkudata(L, 1, SPAN_TYPE), "canceled");
    return 0;
}

/* begin_run(fn): traces the current task as a call of the function, like a hook */
static int core_begin_run(lua_State *L)
{
    struct task *task = task_require_waitable(L);
    lua_Debug function;
    luaL_checktype(L, 1, LUA_TFUNCTION);
    lua_settop(L, 1);
    lua_getinfo(L, ">S", &function);
    struct task_location origin = {.line = function.linedefined > 0 ? function.linedefined : 0};
    text_copy(origin.file, sizeof origin.file, task_info_file(&function));
    /* A task has at most one run. If it is already traced as a call, that run continues. */
    if (task->run == NULL) {
        span_begin_run(task, &origin);
    }
    return 0;
}

/* fail_run(): records that call as failed, although the task has no error */
static int core_fail_run(lua_State *L)
{
    span_end(&task_require_waitable(L)->run, "failed");
    return 0;
}

/* Pushes the metatable of spans, which is created on first use. Stack: [-0, +1]. */
static void push_metatable(lua_State *L)
{
    static const luaL_Reg metamethods[] = {
        {"__close", close_span},
        {"__gc", close_span},
        {"__metatable", NULL}, /* luaL_newlib() stores false, which hides the metatable. */
        {NULL, NULL},
    };
    if (luaL_getmetatable(L, SPAN_TYPE) != LUA_TNIL) {
        return;
    }
    lua_pop(L, 1);
    /* luaL_newmetatable() would register the table before it is filled. If memory then ran out,
     * later spans would lack their metamethods and would never end. */
    luaL_newlib(L, metamethods);
    lua_pushvalue(L, -1);
    lua_setfield(L, LUA_REGISTRYINDEX, SPAN_TYPE);
}

/* Returns NULL if the action is not traced. */
static struct span *begin_span(struct app *app, enum span_kind kind, const char *subject)
{
    if (kind == SPAN_WAIT) {
        return span_begin_label(app, subject);
    }
    const enum script_action_kind action = kind == SPAN_HOLD ? ACTION_HOLD : ACTION_ACQUIRE;
    return span_begin(app, action, span_kind_names[kind], subject);
}

/* Makes `apps tasks` show the span as what the task waits for, unless an enclosing span is shown. */
static void name_waits(struct task *task, struct span *span)
{
    if (task != NULL && task->wait == NULL) {
        task->wait = span;
        span->waiter = task;
    }
}

/* begin_span("acquire" | "hold" | "wait", subject) -> span, which is canceled when it is closed.
 * "wait" is not traced. Except for "hold", the span names the waits of the current task, unless an
 * enclosing span does. */
static int core_begin_span(lua_State *L)
{
    struct app *app = thread_app(L);
    const enum span_kind kind = (enum span_kind)luaL_checkoption(L, 1, NULL, span_kind_names);
    const char *subject = luaL_checkstring(L, 2);
    /* The steps that can raise an error come first, so that a span always has a slot to end it. */
    struct span **slot = lua_newuserdatauv(L, sizeof(struct span *), 0);
    *slot = NULL;
    push_metatable(L);
    lua_setmetatable(L, -2);
    *slot = begin_span(app, kind, subject);
    if (*slot != NULL && kind != SPAN_HOLD) {
        name_waits(app->host->current, *slot);
    }
    return 1;
}

/* end_span(span, outcome): does nothing if the span has ended */
static int core_end_span(lua_State *L)
{
    size_t size;
    const char *outcome = luaL_checklstring(L, 2, &size);
    luaL_argcheck(L, size < ACTION_CALL_MAX, 2, "too long");
    span_end(luaL_checkudata(L, 1, SPAN_TYPE), outcome);
    return 0;
}

/* trace_only_errors(): for an app whose actions are the requests of its clients */
static int core_trace_only_errors(lua_State *L)
{
    thread_app(L)->traces_only_errors = true;
    return 0;
}

void api_span_add(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"begin_run", core_begin_run},
        {"fail_run", core_fail_run},
        {"begin_span", core_begin_span},
        {"end_span", core_end_span},
        {"trace_only_errors", core_trace_only_errors},
        {NULL, NULL},
    };
    luaL_setfuncs(L, functions, 0);
}
