/* moonkeeper.core: the ways to start a task. */
#include <lauxlib.h>
#include <stdio.h>

#include "script/api/api.h"
#include "script/core/thread.h"
#include "script/tasks/span.h"

struct task *api_spawn_parent(lua_State *L)
{
    struct task *task = thread_app(L)->host->current;
    return task != NULL && task->kind != TASK_MAIN && task->kind != TASK_EVAL ? task : NULL;
}

/* Spawns the function at index 1, passing the rest of the stack as arguments. */
static void spawn(lua_State *L, struct task *parent, const char *where)
{
    luaL_checktype(L, 1, LUA_TFUNCTION);
    struct task_spec spec = {.kind = TASK_SPAWNED,
                             .parent = parent,
                             .creator = thread_app(L)->host->current,
                             .where = where};
    task_spawn(L, &spec, lua_gettop(L) - 1);
}

static const char *inherited_label(const struct task *parent)
{
    return parent != NULL ? parent->where : "task";
}

/* Marks the task on top of the stack as a user-visible task that its parent waits for. */
static int mark_as_work(lua_State *L)
{
    struct task *task = lua_touserdata(L, -1);
    task->is_work = true;
    task->awaits_work = true;
    return 1;
}

/* spawn(fn, ...) -> Task. Spawns an internal helper of the current task. */
static int core_spawn(lua_State *L)
{
    struct task *parent = api_spawn_parent(L);
    spawn(L, parent, inherited_label(parent));
    api_task_observer_on_spawn(L);
    return 1;
}

/* spawn_work(fn, ...) -> Task. Spawns a child that the current task waits for before finishing. */
static int core_spawn_work(lua_State *L)
{
    core_spawn(L);
    return mark_as_work(L);
}

/* spawn_named(where, fn, ...) -> Task. Like spawn_work, with a label for error messages. */
static int core_spawn_named(lua_State *L)
{
    char where[TASK_WHERE_MAX];
    snprintf(where, sizeof where, "%s", luaL_checkstring(L, 1));
    lua_remove(L, 1);
    spawn(L, api_spawn_parent(L), where);
    struct task *task = lua_touserdata(L, -1);
    span_begin_run(task, &task->origin);
    api_task_observer_on_spawn(L);
    return mark_as_work(L);
}

/* spawn_in_scope(fn, ...) -> Task. Spawns a child of the enclosing scope. */
static int core_spawn_in_scope(lua_State *L)
{
    struct task *parent = task_scope(api_spawn_parent(L));
    spawn(L, parent, inherited_label(parent));
    return mark_as_work(L);
}

/* spawn_timer(fn) -> Task. Like spawn_in_scope, for the task behind an mk.timer. */
static int core_spawn_timer(lua_State *L)
{
    core_spawn_in_scope(L);
    struct task *task = lua_touserdata(L, -1);
    task->is_timer = true;
    return 1;
}

/* Pushes the new task and returns it. */
static struct task *spawn_lasting(lua_State *L, const struct task *creator)
{
    luaL_checktype(L, 1, LUA_TFUNCTION);
    const struct task_spec spec = {.kind = TASK_SPAWNED,
                                   .creator = creator,
                                   .where = inherited_label(api_spawn_parent(L)),
                                   .is_daemon = true};
    task_spawn(L, &spec, lua_gettop(L) - 1);
    return lua_touserdata(L, -1);
}

/* spawn_daemon(fn, ...) -> Task. Spawns a parentless task that is canceled last when the app
 * stops. During a reload, it does not start until the new generation is active. */
static int core_spawn_daemon(lua_State *L)
{
    spawn_lasting(L, thread_app(L)->host->current);
    return 1;
}

/* spawn_daemon_work(fn, ...) -> Task. Like spawn_daemon, for a task of the script. */
static int core_spawn_daemon_work(lua_State *L)
{
    core_spawn_daemon(L);
    struct task *task = lua_touserdata(L, -1);
    if (task->app->daemons_canceled) { /* Otherwise, the app would never finish stopping. */
        task_cancel(task, ERR_CANCELED, "the app is being unloaded", task_unwind_deadline(task));
    }
    return mark_as_work(L);
}

/* start_daemon(fn, ...) -> Task. Like spawn_daemon, but the task starts even during a reload.
 * Intended for tasks that look after a process or lease that the caller is already using. */
static int core_start_daemon(lua_State *L)
{
    task_unhold(spawn_lasting(L, thread_app(L)->host->current));
    return 1;
}

/* spawn_shared(fn, ...) -> Task. Like spawn_daemon, but the task always runs with the script's
 * permissions. Intended for library tasks that serve several users. */
static int core_spawn_shared(lua_State *L)
{
    spawn_lasting(L, NULL);
    return 1;
}

/* start_shared(fn, ...) -> Task. Like spawn_shared, but the task starts even during a reload. */
static int core_start_shared(lua_State *L)
{
    task_unhold(spawn_lasting(L, NULL));
    return 1;
}

/* spawn_block(fn, ...) -> Task. Spawns a helper whose error the caller will raise again. */
static int core_spawn_block(lua_State *L)
{
    luaL_checktype(L, 1, LUA_TFUNCTION);
    struct task *parent = api_spawn_parent(L);
    const struct task_spec spec = {.kind = TASK_SPAWNED,
                                   .parent = parent,
                                   .creator = thread_app(L)->host->current,
                                   .where = inherited_label(parent),
                                   .is_block = true};
    task_spawn(L, &spec, lua_gettop(L) - 1);
    api_task_observer_on_spawn(L);
    return 1;
}

/* spawn_scope(fn, ...) -> Task. Spawns a block that fails if any of its children fails. */
static int core_spawn_scope(lua_State *L)
{
    core_spawn_block(L);
    struct task *task = lua_touserdata(L, -1);
    task->is_scope = true;
    task->fails_with_child = true;
    return 1;
}

void api_spawn_add(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"spawn", core_spawn},
        {"spawn_work", core_spawn_work},
        {"spawn_named", core_spawn_named},
        {"spawn_in_scope", core_spawn_in_scope},
        {"spawn_timer", core_spawn_timer},
        {"spawn_daemon", core_spawn_daemon},
        {"spawn_daemon_work", core_spawn_daemon_work},
        {"start_daemon", core_start_daemon},
        {"spawn_shared", core_spawn_shared},
        {"start_shared", core_start_shared},
        {"spawn_block", core_spawn_block},
        {"spawn_scope", core_spawn_scope},
        {NULL, NULL},
    };
    luaL_setfuncs(L, functions, 0);
}
