#include "script/sandbox/coroutine.h"

#include <lauxlib.h>

#include "base/alloc.h"
#include "script/core/thread.h"
#include "script/tasks/preempt.h"
#include "script/tasks/task.h"

/* A <close> handler can close another coroutine. Lua counts only the C calls of each thread, so it
 * would not stop that recursion before the C stack overflows. */
enum { NESTED_CLOSES_MAX = 30 };

static struct task *running_task(lua_State *L)
{
    struct task *task = thread_app(L)->host->current;
    if (task == NULL) {
        luaL_error(L, "coroutines can only run inside a task");
    }
    return task;
}

static void nest_push(struct task *task, lua_State *co)
{
    ARRAY_MAKE_ROOM(task->nest, task->nest_count, task->nest_capacity, 4);
    task->nest[task->nest_count++] = co;
}

/* ---- resume ---------------------------------------------------------------------------------- */

/* In this section, is_wrap is true for a function from coroutine.wrap, which raises errors, and
 * false for coroutine.resume, which returns a boolean before the results or the error. */

static int on_resumed(lua_State *L, int status, lua_KContext is_wrap);

/* Raises the error of a wrapped coroutine, which is on top of L. As in standard Lua, a coroutine
 * that has failed is closed first. */
static int raise_from_wrap(lua_State *L, struct task *task, lua_State *co, int status)
{
    /* A resume that was refused, as at the limit of the C stack, has not harmed the coroutine. */
    if (lua_status(co) != LUA_OK && lua_status(co) != LUA_YIELD) {
        status = preempt_close_thread(task, co); /* A <close> handler may replace the error. */
        lua_pop(L, 1);
        lua_xmove(co, L, 1);
    }
    if (status != LUA_ERRMEM && lua_type(L, -1) == LUA_TSTRING) {
        luaL_where(L, 1); /* prepend the caller's location */
        lua_insert(L, -2);
        lua_concat(L, 2);
    }
    return lua_error(L);
}

/* Transfers the results or error of co to its resumer L. */
static int transfer_results(lua_State *L, lua_State *co, int status, int results, bool is_wrap)
{
    struct task *task = running_task(L);
    if (status == LUA_OK || status == LUA_YIELD) {
        if (!lua_checkstack(L, results + 1)) {
            lua_pop(co, results);
            return luaL_error(L, "too many results to resume");
        }
        if (!is_wrap) {
            lua_pushboolean(L, 1);
        }
        lua_xmove(co, L, results);
        return is_wrap ? results : results + 1;
    }
    lua_xmove(co, L, 1); /* error object; LUA_MINSTACK guarantees space */
    if (task->raising) { /* The task is being killed, and must not catch the error. */
        return lua_error(L);
    }
    if (is_wrap) {
        return raise_from_wrap(L, task, co, status);
    }
    task_check_catch(L);
    lua_pushboolean(L, 0);
    lua_insert(L, -2);
    return 2;
}

/* Resumes co with the arguments on its stack until it yields to L, returns or raises an error. */
static int run_coroutine(lua_State *L, lua_State *co, int arguments, bool is_wrap)
{
    struct task *task = running_task(L);
    struct script_host *host = task->app->host;
    /* To suspend the task, L must pass on the yield of co. If L cannot yield, the task cannot be
     * suspended while co runs. */
    const uint32_t blocking_frames = lua_isyieldable(L) ? 0 : 1;
    task->blocked += blocking_frames;
    preempt_enter(task, co);
    int results = 0;
    int status = lua_resume(co, L, arguments, &results);
    preempt_enter(task, L);
    task->blocked -= blocking_frames;
    if (status == LUA_YIELD && host->yield != YIELD_USER) {
        /* This yield is meant for the scheduler, so it is passed on, and co remains in
         * task->nest. */
        thread_set(co, THREAD_WAITING, true);
        return lua_yieldk(L, 0, is_wrap, on_resumed);
    }
    task->nest_count--;
    return transfer_results(L, co, status, results, is_wrap);
}

/* Resumes the blocked coroutine when its task is rescheduled. */
static int on_resumed(lua_State *L, int status, lua_KContext is_wrap)
{
    (void)status;
    lua_State *co = lua_tothread(L, is_wrap ? lua_upvalueindex(1) : 1);
    thread_set(co, THREAD_WAITING, false);
    return run_coroutine(L, co, 0, is_wrap != 0);
}

enum co_state { CO_RUNNING, CO_SUSPENDED, CO_NORMAL, CO_DEAD };

static const char *const state_names[] = {[CO_RUNNING] = "running",
                                          [CO_SUSPENDED] = "suspended",
                                          [CO_NORMAL] = "normal",
                                          [CO_DEAD] = "dead"};

/* Returns the state that coroutine.status reports. A thread that only the scheduler may resume, or
 * that is being closed, is "normal", so that a script can neither resume nor close it. */
static enum co_state get_state(lua_State *L, lua_State *co)
{
    if (co == L) {
        return CO_RUNNING;
    }
    if (thread_is(co, THREAD_TASK) || thread_is(co, THREAD_WAITING) ||
        thread_is(co, THREAD_CLOSING)) {
        return CO_NORMAL;
    }
    lua_Debug frame;
    switch (lua_status(co)) {
    case LUA_YIELD:
        return CO_SUSPENDED;
    case LUA_OK:
        if (lua_getstack(co, 0, &frame)) {
            return CO_NORMAL;
        }
        /* A coroutine that has not started has its function on the stack. */
        return lua_gettop(co) == 0 ? CO_DEAD : CO_SUSPENDED;
    default:
        return CO_DEAD;
    }
}

/* Validates and resumes co. Failures are reported as if co had raised them. */
static int checked_resume(lua_State *L, lua_State *co, int arguments, bool is_wrap)
{
    const enum co_state state = get_state(L, co);
    const char *problem = NULL;
    if (state != CO_SUSPENDED) {
        problem = lua_pushfstring(L, "cannot resume %s coroutine",
                                  state == CO_DEAD ? "dead" : "non-suspended");
    } else if (!lua_checkstack(co, arguments)) {
        problem = lua_pushliteral(L, "too many arguments to resume");
    }
    if (problem != NULL) {
        if (is_wrap) {
            return luaL_error(L, "%s", problem);
        }
        lua_pushboolean(L, 0);
        lua_insert(L, -2);
        return 2;
    }
    lua_xmove(L, co, arguments);
    nest_push(running_task(L), co);
    return run_coroutine(L, co, arguments, is_wrap);
}

static lua_State *check_thread(lua_State *L)
{
    luaL_checktype(L, 1, LUA_TTHREAD);
    return lua_tothread(L, 1);
}

/* coroutine.resume(co, ...) -> true, ... | false, err */
static int co_resume(lua_State *L)
{
    lua_State *co = check_thread(L);
    return checked_resume(L, co, lua_gettop(L) - 1, false);
}

static int call_wrapped(lua_State *L)
{
    return checked_resume(L, lua_tothread(L, lua_upvalueindex(1)), lua_gettop(L), true);
}

static int co_create(lua_State *L)
{
    luaL_checktype(L, 1, LUA_TFUNCTION);
    lua_State *co = lua_newthread(L);
    lua_pushvalue(L, 1);
    lua_xmove(L, co, 1);
    return 1;
}

static int co_wrap(lua_State *L)
{
    co_create(L);
    lua_pushcclosure(L, call_wrapped, 1);
    return 1;
}

/* ---- other functions ------------------------------------------------------------------------- */

static int co_yield(lua_State *L)
{
    if (thread_is(L, THREAD_TASK)) {
        return luaL_error(L, "attempt to yield from outside a coroutine");
    }
    if (thread_is(L, THREAD_CLOSING)) {
        return luaL_error(L, "attempt to yield while closing a coroutine");
    }
    thread_app(L)->host->yield = YIELD_USER;
    return lua_yield(L, lua_gettop(L));
}

static int co_status(lua_State *L)
{
    lua_pushstring(L, state_names[get_state(L, check_thread(L))]);
    return 1;
}

/* A task's base thread is reported as the main coroutine. */
static int co_running(lua_State *L)
{
    lua_pushthread(L);
    lua_pushboolean(L, thread_is(L, THREAD_TASK));
    return 2;
}

static int co_isyieldable(lua_State *L)
{
    lua_State *co = lua_isthread(L, 1) ? lua_tothread(L, 1) : L;
    lua_pushboolean(L, lua_isyieldable(co) && !thread_is(co, THREAD_TASK));
    return 1;
}

/* coroutine.close(co) -> true | false, err */
static int co_close(lua_State *L)
{
    lua_State *co = check_thread(L);
    const enum co_state state = get_state(L, co);
    if (state != CO_SUSPENDED && state != CO_DEAD) {
        return luaL_error(L, "cannot close a %s coroutine", state_names[state]);
    }
    struct task *task = running_task(L);
    if (task->blocked >= NESTED_CLOSES_MAX) { /* Each close in progress counts as one. */
        return luaL_error(L, "C stack overflow");
    }
    if (preempt_close_thread(task, co) == LUA_OK) {
        lua_pushboolean(L, 1);
        return 1;
    }
    lua_pushboolean(L, 0);
    lua_xmove(co, L, 1);
    return 2;
}

int coroutine_open(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"create", co_create}, {"resume", co_resume},           {"wrap", co_wrap},
        {"yield", co_yield},   {"status", co_status},           {"running", co_running},
        {"close", co_close},   {"isyieldable", co_isyieldable}, {NULL, NULL},
    };
    luaL_newlib(L, functions);
    return 1;
}
