/* moonkeeper.core: the ways to start a task. */
#include <lauxlib.h>
#include <stdio.h>

#include "script/api/api.h"
#include "script/core/app.h"
#include "script/core/thread.h"
#include "script/tasks/exclusive.h"
#include "script/tasks/span.h"

struct task *api_spawn_parent(lua_State *L)
{
    struct task *task = thread_app(L)->host->current;
    return task != NULL && !task_has(task, TRAIT_ACTS_AS_APP) ? task : NULL;
}

static const char *inherited_label(const struct task *parent)
{
    return parent != NULL ? parent->where : "task";
}

/* Spawns the function at index 1, passing the rest of the stack as arguments. Pushes the task. */
static struct task *spawn(lua_State *L, enum task_role role, struct task *parent, const char *where)
{
    luaL_checktype(L, 1, LUA_TFUNCTION);
    const struct task *creator = thread_app(L)->host->current;
    const struct task_spec spec = {.role = role,
                                   .parent = parent,
                                   .creator = creator,
                                   .work_id = creator != NULL ? creator->work_id : 0,
                                   .where = where};
    return task_spawn(L, &spec, lua_gettop(L) - 1);
}

/* Like spawn(), but uses the label of the parent and notifies the task observer. Returns 1. */
static int spawn_under(lua_State *L, enum task_role role, struct task *parent)
{
    spawn(L, role, parent, inherited_label(parent));
    api_task_observer_on_spawn(L);
    return 1;
}

static int spawn_child(lua_State *L, enum task_role role)
{
    return spawn_under(L, role, api_spawn_parent(L));
}

/* spawn(fn, ...) -> Task. Spawns an internal helper of the current task. */
static int core_spawn(lua_State *L)
{
    return spawn_child(L, TASK_HELPER);
}

/* spawn_work(fn, ...) -> Task. Spawns a child that the current task waits for before finishing. */
static int core_spawn_work(lua_State *L)
{
    /* The tasks of on_output must not delay the end of the output, so they go to the program's starter.
     * That can be another reader. */
    struct task *parent = api_spawn_parent(L);
    while (parent != NULL && parent->role == TASK_READER) {
        parent = parent->parent;
    }
    return spawn_under(L, TASK_WORK, parent);
}

/* spawn_as(role, fn, ...) -> Task. Spawns a child with the role "scope", "map", "timeout", "lease", "run",
 * "prepare" or "work"; see core/role.h. */
static int core_spawn_as(lua_State *L)
{
    static const char *const names[] = {"scope", "map",     "timeout", "lease",
                                        "run",   "prepare", "work",    NULL};
    static const enum task_role roles[] = {TASK_SCOPE, TASK_MAP,     TASK_TIMEOUT, TASK_LEASE,
                                           TASK_RUN,   TASK_PREPARE, TASK_WORK};
    const enum task_role role = roles[luaL_checkoption(L, 1, NULL, names)];
    lua_remove(L, 1);
    return spawn_child(L, role);
}

/* ---- calls of mk.task.map -------------------------------------------------------------------- */

/* The calls of a map that have ended form a stack. The user value TASK_UV_ENDED_CALL of the map is
 * its top, and that of a call is the next call, so the end of a call needs no memory. This function
 * adds a call to the stack, and runs under app_protect(). */
static int push_ended_call(lua_State *L)
{
    struct task *call = lua_touserdata(L, 1);
    enum { MAP = 2, CALL };
    task_push(L, call->parent);
    task_push(L, call);
    lua_getiuservalue(L, MAP, TASK_UV_ENDED_CALL);
    lua_setiuservalue(L, CALL, TASK_UV_ENDED_CALL); /* call.next = map.top */
    lua_setiuservalue(L, MAP, TASK_UV_ENDED_CALL);  /* map.top = call */
    return 0;
}

static void on_map_call_end(struct task *call)
{
    struct task *map = call->parent;
    /* A map that was killed can end before its calls, whose parent then differs from their owner. A
     * map that has left its function starts no more calls, and needs no notice. */
    if (map == call->owner && map->ending.phase == TASK_IN_FUNCTION) {
        app_protect(call->app, push_ended_call, call);
        task_wake(map, WAKE_CALL);
    }
}

/* spawn_map_call(fn, ...) -> Task. Spawns a call of the current task, which must be a map. */
static int core_spawn_map_call(lua_State *L)
{
    spawn_child(L, TASK_MAP_CALL);
    struct task *call = lua_touserdata(L, -1);
    call->owner = call->parent;
    call->on_finish = on_map_call_end;
    return 1;
}

/* Pops a call from the stack of push_ended_call() and returns it. Waits while the stack is
 * empty. */
static int take_ended_call(lua_State *L, int status, lua_KContext ctx)
{
    (void)status;
    (void)ctx;
    struct task *map = task_require_waitable(L);
    enum { MAP = 1, CALL };
    lua_settop(L, 0);
    task_push(L, map);
    if (lua_getiuservalue(L, MAP, TASK_UV_ENDED_CALL) == LUA_TNIL) {
        return task_wait(L, UINT64_MAX, take_ended_call, 0);
    }
    lua_getiuservalue(L, CALL, TASK_UV_ENDED_CALL);
    lua_setiuservalue(L, MAP, TASK_UV_ENDED_CALL); /* map.top = call.next */
    lua_pushnil(L);
    lua_setiuservalue(L, CALL, TASK_UV_ENDED_CALL); /* call.next = nil */
    /* A task loses these two flags when it waits, and its children inherit them. The next call takes
     * the place of this one, so it must count as having waited only if this one has. */
    const struct task *call = lua_touserdata(L, CALL);
    map->is_declaring = call->is_declaring;
    map->starts_with_node = call->starts_with_node;
    return 1;
}

/* next_map_call() -> a call of the current map that has ended. Blocks until there is one. */
static int core_next_map_call(lua_State *L)
{
    return take_ended_call(L, LUA_OK, 0);
}

/* ---- tasks of exclusive work ----------------------------------------------------------------- */

/* spawn_service(fn, ...) -> Task. Spawns a lasting task of the library, which belongs to the enclosing
 * exclusive work or else to the app. It keeps no call open. */
static int core_spawn_service(lua_State *L)
{
    struct task *work = exclusive_find_work(thread_app(L)->host->current);
    if (work == NULL) {
        struct task *service = spawn(L, TASK_WORK, NULL, inherited_label(NULL));
        service->work_id = 0; /* It belongs to the app, whatever work its creator has served. */
    } else {
        spawn(L, TASK_HELPER, work, inherited_label(work));
    }
    return 1;
}

/* needs_keeper() -> true if the current task's programs need a keeper (tasks/exclusive.h) */
static int core_needs_keeper(lua_State *L)
{
    const struct task *task = thread_app(L)->host->current;
    lua_pushboolean(L, task != NULL && exclusive_needs_keeper(task));
    return 1;
}

/* spawn_keeper(fn, ...) -> that keeper, or nil if its work has ended */
static int core_spawn_keeper(lua_State *L)
{
    struct task *work = exclusive_find_work(task_require_waitable(L));
    if (work == NULL) {
        lua_pushnil(L);
    } else {
        spawn(L, TASK_KEEPER, work, inherited_label(work));
    }
    return 1;
}

/* work_id(fn) -> the ID of the exclusive work for a callback that is being registered, or 0 */
static int core_work_id(lua_State *L)
{
    lua_pushinteger(L, (lua_Integer)exclusive_id_for_callback(L, 1));
    return 1;
}

/* set_work_id(id): makes the current task one that calls such a callback */
static int core_set_work_id(lua_State *L)
{
    thread_app(L)->host->current->work_id = (uint64_t)luaL_checkinteger(L, 1);
    return 0;
}

/* ---- callbacks and timers -------------------------------------------------------------------- */

/* Spawns a child whose label is argument 1, and traces it as the call of a callback. */
static int spawn_callback(lua_State *L, enum task_role role)
{
    char where[TASK_WHERE_MAX];
    snprintf(where, sizeof where, "%s", luaL_checkstring(L, 1));
    lua_remove(L, 1);
    struct task *task = spawn(L, role, api_spawn_parent(L), where);
    span_begin_run(task, &task->origin);
    api_task_observer_on_spawn(L);
    return 1;
}

/* spawn_named(where, fn, ...) -> Task. Like spawn_work, with a label for error messages. */
static int core_spawn_named(lua_State *L)
{
    return spawn_callback(L, TASK_CALLBACK);
}

/* spawn_supervised(where, fn, ...) -> Task. Like spawn_named, but the task owns the errors, timers and
 * hooks of its descendants. */
static int core_spawn_supervised(lua_State *L)
{
    return spawn_callback(L, TASK_SUPERVISED);
}

static int spawn_under_timer_owner(lua_State *L, enum task_role role)
{
    struct task *parent = task_find_enclosing(api_spawn_parent(L), TRAIT_OWNS_TIMERS);
    spawn(L, role, parent, inherited_label(parent));
    return 1;
}

/* spawn_fixture(fn, ...) -> Task. Spawns a task of the test framework, as a child of the task that owns
 * the current task's timers. */
static int core_spawn_fixture(lua_State *L)
{
    return spawn_under_timer_owner(L, TASK_FIXTURE);
}

/* spawn_timer(fn, repeats) -> Task. Like spawn_fixture, for the task behind an mk.timer. */
static int core_spawn_timer(lua_State *L)
{
    const bool repeats = lua_toboolean(L, 2);
    lua_settop(L, 1);
    return spawn_under_timer_owner(L, repeats ? TASK_REPEATING_TIMER : TASK_TIMER);
}

/* ---- daemons --------------------------------------------------------------------------------- */

/* Like spawn(), for a daemon, which has no parent. It has the permissions of its creator, or those
 * of the script if creator is NULL. */
static struct task *spawn_daemon(lua_State *L, enum task_role role, const struct task *creator)
{
    luaL_checktype(L, 1, LUA_TFUNCTION);
    const struct task_spec spec = {.role = role,
                                   .creator = creator,
                                   .where = inherited_label(api_spawn_parent(L)),
                                   .is_daemon = true};
    return task_spawn(L, &spec, lua_gettop(L) - 1);
}

/* spawn_daemon(fn, ...) -> Task. Spawns a parentless task that is canceled last when the app
 * stops. During a reload, it does not start until the new generation is active. */
static int core_spawn_daemon(lua_State *L)
{
    spawn_daemon(L, TASK_HELPER, thread_app(L)->host->current);
    return 1;
}

/* spawn_daemon_work(fn, ...) -> Task. Like spawn_daemon, for a task of the script. */
static int core_spawn_daemon_work(lua_State *L)
{
    struct task *task = spawn_daemon(L, TASK_WORK, thread_app(L)->host->current);
    if (task->app->daemons_canceled) { /* Otherwise, the app would never finish stopping. */
        task_cancel(task, ERR_CANCELED, "the app is being unloaded", task_unwind_deadline(task));
    }
    return 1;
}

/* start_daemon(fn, ...) -> Task. Like spawn_daemon, but the task starts even during a reload.
 * Intended for tasks that look after a process or lease that the caller is already using. */
static int core_start_daemon(lua_State *L)
{
    task_unhold(spawn_daemon(L, TASK_HELPER, thread_app(L)->host->current));
    return 1;
}

/* spawn_reader(fn, ...) -> Task. Spawns the reader of a program that the current task has started. It is a
 * child, or a daemon if the program belongs to the app. */
static int core_spawn_reader(lua_State *L)
{
    if (api_spawn_parent(L) != NULL) {
        return spawn_child(L, TASK_READER);
    }
    task_unhold(spawn_daemon(L, TASK_READER, thread_app(L)->host->current));
    api_task_observer_on_spawn(L);
    return 1;
}

/* spawn_shared(fn, ...) -> Task. Like spawn_daemon, but the task always runs with the script's
 * permissions. Intended for library tasks that serve several users. */
static int core_spawn_shared(lua_State *L)
{
    spawn_daemon(L, TASK_HELPER, NULL);
    return 1;
}

/* start_shared(fn, ...) -> Task. Like spawn_shared, but the task starts even during a reload. */
static int core_start_shared(lua_State *L)
{
    task_unhold(spawn_daemon(L, TASK_HELPER, NULL));
    return 1;
}

void api_spawn_add(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"spawn", core_spawn},
        {"spawn_work", core_spawn_work},
        {"spawn_named", core_spawn_named},
        {"spawn_fixture", core_spawn_fixture},
        {"spawn_timer", core_spawn_timer},
        {"spawn_daemon", core_spawn_daemon},
        {"spawn_daemon_work", core_spawn_daemon_work},
        {"start_daemon", core_start_daemon},
        {"spawn_shared", core_spawn_shared},
        {"start_shared", core_start_shared},
        {"spawn_as", core_spawn_as},
        {"spawn_map_call", core_spawn_map_call},
        {"next_map_call", core_next_map_call},
        {"spawn_reader", core_spawn_reader},
        {"spawn_service", core_spawn_service},
        {"needs_keeper", core_needs_keeper},
        {"spawn_keeper", core_spawn_keeper},
        {"work_id", core_work_id},
        {"set_work_id", core_set_work_id},
        {"spawn_supervised", core_spawn_supervised},
        {NULL, NULL},
    };
    luaL_setfuncs(L, functions, 0);
}
