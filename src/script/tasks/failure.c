#include "script/tasks/failure.h"

#include <lauxlib.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "script/core/bundled.h"
#include "script/core/report.h"
#include "script/debug/dead_tasks.h"
#include "script/tasks/app_state.h"
#include "script/tasks/task.h"

const char *failure_describe(const struct task *task, const char *message,
                             char out[FAILURE_TEXT_BYTES])
{
    char file[sizeof task->failed_at.file + 1], suffix[LOCATION_SUFFIX_BYTES];
    snprintf(file, sizeof file, "%s:", task->failed_at.file);
    /* Neither a bundled script nor the line that declares the settings is at fault. */
    const struct app *app = task->app;
    const bool has_invalid_settings = app->declared && !app->config_valid;
    if (is_bundled_path(app->path) || has_invalid_settings) {
        return message;
    }
    const bool names_line = strstr(message, file) != NULL;
    if (names_line || strlen(message) + sizeof suffix > FAILURE_TEXT_BYTES) {
        return message;
    }
    snprintf(out, FAILURE_TEXT_BYTES, "%s%s", message, location_suffix(&task->failed_at, suffix));
    return out;
}

bool failure_is_in_promotion(const struct task *task)
{
    for (const struct task *t = task; t != NULL && t->promotion_term != 0; t = t->parent) {
        if (task_is_in_deferred(t) || t->began_in_deferred) {
            return false;
        }
    }
    return task != NULL && task->promotion_term != 0;
}

bool failure_is_superseded(const struct task *task)
{
    if (!failure_is_in_promotion(task)) {
        return false;
    }
    /* The reply that has caused the error can be newer than host->view. */
    struct script_view view;
    inbox_view(&task->app->host->inbox, &view);
    return view.role != SCRIPT_LEADER || view.term != task->promotion_term;
}

bool failure_is_tolerated(enum err code)
{
    return code == ERR_CONFLICT || code == ERR_EXISTS;
}

void failure_convert_retry(lua_State *L, int first)
{
    luaL_checkstack(L, 2, "results");
    if (lua_gettop(L) >= first && luaL_getmetafield(L, first, "is_retry") != LUA_TNIL) {
        lua_settop(L, first);
        lua_pushnil(L);
        lua_insert(L, first);
    }
}

/* Pushes the unexamined failure of the value at an absolute index, or of a value in that table, such
 * as the list from mk.task.map. Returns false if there is none. Stack: [-0, +(0|1)]. */
static bool push_unexamined(lua_State *L, int index)
{
    static const char FIELD[] = "unexamined_failure";
    if (!lua_istable(L, index)) {
        return false;
    }
    if (luaL_getmetafield(L, index, FIELD) != LUA_TNIL) {
        return true;
    }
    /* The order of a traversal differs between processes, so the least message wins. */
    const int least = lua_gettop(L) + 1;
    lua_pushnil(L);
    for (lua_pushnil(L); lua_next(L, index) != 0; lua_settop(L, least + 1)) {
        if (luaL_getmetafield(L, -1, FIELD) == LUA_TSTRING &&
            (lua_isnil(L, least) || lua_compare(L, -1, least, LUA_OPLT))) {
            lua_replace(L, least);
        }
    }
    if (lua_isnil(L, least)) {
        lua_pop(L, 1);
        return false;
    }
    return true;
}

bool failure_convert_unexamined(lua_State *L, int first)
{
    luaL_checkstack(L, 5, "results");
    /* pcall puts the result second. */
    const bool is_second = lua_isboolean(L, first) && lua_toboolean(L, first);
    const int index = is_second ? first + 1 : first;
    if (lua_gettop(L) < index || !push_unexamined(L, index)) {
        return false;
    }
    lua_replace(L, first);
    lua_settop(L, first);
    lua_pushnil(L);
    lua_insert(L, first);
    return true;
}

int failure_check_results(lua_State *L)
{
    failure_convert_retry(L, 1);
    if (!lua_toboolean(L, 1) && lua_toboolean(L, 2) && !failure_is_tolerated(report_code(L, 2))) {
        lua_settop(L, 2);
        return lua_error(L);
    }
    return lua_gettop(L);
}

/* ---- where an error goes --------------------------------------------------------------------- */

/* The four rules of failure.h, in their order. */
enum destination { TO_SCOPE, TO_JOINER, TO_NOBODY, TO_REPORT };

/* Returns a task that will receive the error of this task, or NULL. */
static struct task *find_joiner(const struct task *task)
{
    struct task *joiner;
    TAILQ_FOREACH (joiner, &task->joiners, join_link) {
        if (joiner->handles_error) {
            return joiner;
        }
    }
    return NULL;
}

static bool is_in_scope(const struct task *task)
{
    return task->parent != NULL && task_has(task->parent, TRAIT_SCOPE);
}

/* Returns true if rule 1 applies. The error of work fails the scope even if the work is being
 * joined. */
static bool fails_its_scope(const struct task *task)
{
    if (!is_in_scope(task) || task->parent->canceled != ERR_OK || task_has(task, TRAIT_BLOCK) ||
        task_has(task, TRAIT_SERVES_PROGRAM)) {
        return false;
    }
    return task_has(task, TRAIT_WORK) || find_joiner(task) == NULL;
}

/* Returns true for an error that belongs to the caller of a block, even if that caller has stopped
 * waiting. Otherwise, a client could turn a handled error into an uncaught one by disconnecting. */
static bool belongs_to_caller(const struct task *task)
{
    const bool is_block = task_has(task, TRAIT_BLOCK);
    if (!is_block && !is_in_scope(task)) {
        return false;
    }
    if (is_block && task->canceled == ERR_OK && task->ending.caller == CALLER_PRESENT) {
        return true; /* A timeout has woken the caller, which will join the block again. */
    }
    const struct task *block = is_block ? task : task->parent;
    return task->ending.is_own_error && block->ending.caller == CALLER_CANCELED_IN_CATCH;
}

static enum destination find_destination(const struct task *task)
{
    if (fails_its_scope(task)) {
        return TO_SCOPE;
    }
    if (find_joiner(task) != NULL || task_has(task, TRAIT_JOINED_BY_HOST)) {
        return TO_JOINER;
    }
    if (task->outcome == TASK_WAS_KILLED) {
        const bool is_killed_with_starter = task_has(task, TRAIT_SERVES_PROGRAM) &&
                                            task->parent != NULL && task->parent->kill_requested;
        return task->lease_lost || is_killed_with_starter ? TO_NOBODY : TO_REPORT;
    }
    return belongs_to_caller(task) ? TO_NOBODY : TO_REPORT;
}

/* Pushes the value that stands for the error at index in TASK_UV_REPORTED_ERROR. That slot is nil
 * if nothing has been reported, so the error nil is stored as false. Stack: [-0, +1]. */
static void push_error_mark(lua_State *L, int index)
{
    if (lua_isnil(L, index)) {
        lua_pushboolean(L, false);
    } else {
        lua_pushvalue(L, index);
    }
}

/* Returns true if the error at index has been reported on its way to the task. Stack: [-0, +0]. */
static bool is_reported(lua_State *L, struct task *task, int index)
{
    task_push(L, task);
    lua_getiuservalue(L, -1, TASK_UV_REPORTED_ERROR);
    push_error_mark(L, index);
    const bool is_same = lua_rawequal(L, -1, -2);
    lua_pop(L, 3);
    return is_same;
}

/* Marks the error at index as reported in the task, and in its ancestors up to `final`. A cancellation
 * can make any of them the last one to receive it. Stack: [-0, +0]. */
static void mark_reported(lua_State *L, struct task *task, struct task *final, int index)
{
    for (;;) {
        task_push(L, task);
        push_error_mark(L, index);
        lua_setiuservalue(L, -2, TASK_UV_REPORTED_ERROR);
        lua_pop(L, 1);
        if (task == final) {
            return;
        }
        /* If `final` is not an ancestor, it is marked after the root. */
        task = task->parent != NULL ? task->parent : final;
    }
}

/* Logs and counts an uncaught error; see uncaught_handle(). The count includes this error. */
static void announce_uncaught(const struct task *task, const char *message, const char *traceback)
{
    struct app *app = task->app;
    app->host->on_uncaught(app, task, task->where, message, traceback, app->errors + 1);
}

/* The arguments of a function that call_protected() calls. */
enum { TASK_INDEX = 1, ERROR_INDEX };

/* Calls fn(task, error) in protected mode. Stack: [-0, +0]. */
static void call_protected(lua_State *L, lua_CFunction fn, struct task *task, int index)
{
    lua_pushcfunction(L, fn);
    lua_pushlightuserdata(L, task);
    lua_pushvalue(L, index);
    if (lua_pcall(L, 2, 0, 0) != LUA_OK) {
        lua_pop(L, 1); /* Out of memory. failure_on_finish() tries again. */
    }
}

/* ---- early reports --------------------------------------------------------------------------- */

/* Returns true if a task that is joining a block may catch the block's error. Only C functions can
 * catch errors, so this searches its stack for one. Three kinds do not count: the innermost, which
 * is the join, the outermost, which is the task's entry point, and ending_try(), whose caller
 * raises again. */
static bool may_catch(const struct task *caller)
{
    lua_State *L = caller->L;
    if (caller->nest_count > 0 || !lua_checkstack(L, 1)) {
        return true;
    }
    lua_Debug frame, outer;
    for (int level = 1; lua_getstack(L, level + 1, &outer) != 0; level++) {
        lua_getstack(L, level, &frame);
        lua_getinfo(L, "f", &frame);
        lua_CFunction fn = lua_tocfunction(L, -1);
        lua_pop(L, 1);
        if (fn != NULL && fn != ending_try) {
            return true;
        }
    }
    return false;
}

/* Returns the task in which an error of this task will be uncaught, or NULL if that is unknown. A
 * task that is already unwinding can discard the error, and a main chunk has its own reporting. */
static struct task *find_final_task(struct task *task)
{
    while (task->canceled == ERR_OK && task->ending.result != RESULT_RAISED &&
           !task_has(task, TRAIT_ACTS_AS_APP)) {
        struct task *joiner = find_joiner(task);
        if (fails_its_scope(task)) {
            task = task->parent;
        } else if (joiner == NULL) {
            return task_has(task, TRAIT_BLOCK) ? NULL : task;
        } else if (task_has(task, TRAIT_BLOCK) && !may_catch(joiner)) {
            task = joiner;
        } else {
            break;
        }
    }
    return NULL;
}

/* Reports an error that is certain to be uncaught, and marks it so that it is reported only once.
 * Runs under call_protected(). */
static int report_early(lua_State *L)
{
    struct task *task = lua_touserdata(L, TASK_INDEX);
    struct task *final = find_final_task(task);
    if (final == NULL || is_reported(L, final, ERROR_INDEX) || failure_is_superseded(task)) {
        return 0;
    }
    char text[FAILURE_TEXT_BYTES];
    const char *message = failure_describe(task, report_text(L, ERROR_INDEX), text);
    mark_reported(L, task, final, ERROR_INDEX);
    task_push(L, task);
    lua_getiuservalue(L, -1, TASK_UV_TRACEBACK);
    announce_uncaught(final, message, lua_tostring(L, -1));
    return 0;
}

void failure_before_unwind(lua_State *L, struct task *task, int index)
{
    /* A task that has not been told of its cancellation cannot be responding to it. */
    const bool is_unaware = task->notice == NOTICE_PENDING && !task_is_in_deferred(task);
    task->ending.is_own_error |= task->canceled == ERR_OK || is_unaware;
    call_protected(L, report_early, task, index);
}

/* ---- canceled callers ------------------------------------------------------------------------ */

/* Returns true if an error that ends the task could be handled, were it not for a cancellation. */
static bool is_catchable(const struct task *task)
{
    /* The loop follows the error up through the blocks and scopes that pass it on. It ends early at
     * a task for which failure_on_cancel() has already recorded the answer. */
    for (; task->parent != NULL && task->ending.caller == CALLER_PRESENT; task = task->parent) {
        if (!task_has(task, TRAIT_BLOCK) && !is_in_scope(task)) {
            break;
        }
        if (task_has(task, TRAIT_BLOCK) && task->parent->state < TASK_RELEASING &&
            may_catch(task->parent)) {
            return true;
        }
    }
    if (task->ending.caller == CALLER_PRESENT) {
        return find_joiner(task) != NULL;
    }
    return task->ending.caller == CALLER_CANCELED_IN_CATCH;
}

void failure_on_cancel(struct task *task)
{
    const struct task *parent = task->parent;
    if (task->ending.caller != CALLER_PRESENT || parent == NULL || parent->canceled == ERR_OK) {
        return;
    }
    const bool has_caller = task_has(task, TRAIT_BLOCK) || is_in_scope(task);
    task->ending.caller =
        has_caller && is_catchable(task) ? CALLER_CANCELED_IN_CATCH : CALLER_CANCELED;
}

/* ---- propagation ----------------------------------------------------------------------------- */

/* Makes an ancestor fail with the task's error at index. Stack: [-0, +0]. */
static void fail_ancestor(lua_State *L, const struct task *task, struct task *ancestor, int index)
{
    ancestor->ending.fault = FAULT_DESCENDANT;
    ancestor->failed_at = task->failed_at;
    if (task_push(L, ancestor)) {
        lua_pushvalue(L, index);
        lua_setiuservalue(L, -2, TASK_UV_CHILD_ERROR);
    }
    lua_pop(L, 1);
    const char *reason = task_has(ancestor, TRAIT_SCOPE) ? "a task in the scope failed"
                                                         : "another task of the same work failed";
    task_cancel(ancestor, ERR_CANCELED, reason, task_unwind_deadline(ancestor));
}

/* Returns true if the task's error fails neither its owner nor its call, because the work has given
 * up on the task and canceled it, for example after a timeout. A cancellation does not interrupt
 * running deferred functions, so it does not excuse their failure. A canceled block is excused
 * even then, because its caller has its own error. */
static bool is_excused(const struct task *task)
{
    return task->canceled != ERR_OK && (task_has(task, TRAIT_BLOCK) || task->notice != NOTICE_LATE);
}

/* Fails the nearest owner above the task with the error at index, unless that owner has already
 * failed or been canceled. The error of an owner itself spreads no further. Stack: [-0, +0]. */
static void fail_owner(lua_State *L, const struct task *task, int index)
{
    if (task_has(task, TRAIT_OWNER) || is_excused(task)) {
        return;
    }
    struct task *owner = task_find_enclosing(task->parent, TRAIT_OWNER);
    if (owner != NULL && owner->ending.result != RESULT_RAISED && owner->canceled == ERR_OK) {
        /* The caller of a block raises the error again, which must not report it a second time. */
        struct task *final = find_final_task(owner);
        mark_reported(L, owner, final != NULL ? final : owner, index);
        fail_ancestor(L, task, owner, index);
    }
}

void failure_begin_call(struct task *task)
{
    task->call_id = ++task->app->host->call_ids;
    task->call_failed = false;
}

/* Sets call_failed in all tasks with the same call_id; see failure_begin_call(). */
static void fail_call(const struct task *failed)
{
    if (failed->call_id == 0 || task_has(failed, TRAIT_OWNER) || is_excused(failed)) {
        return;
    }
    /* The caller need not be an ancestor, because the tasks of a main chunk have no parent. */
    struct task *task;
    TAILQ_FOREACH (task, &failed->app->tasks, app_link) {
        task->call_failed |= task->call_id == failed->call_id;
    }
}

/* Applies rule 4 in a superseded call. Only an owner within that call has a promotion_term, so no
 * other one fails. Stack: [-0, +0]. */
static void dismiss_superseded(lua_State *L, struct task *task, int index)
{
    const int top = lua_gettop(L);
    const struct task *owner = task_find_enclosing(task->parent, TRAIT_OWNER);
    if (owner != NULL && owner->promotion_term != 0) {
        fail_owner(L, task, index);
    }
    const char *message = report_text(L, index);
    report_observe_failure(task->app, task->where, message, "");
    const struct log_field fields[] = {
        log_text("app", task->app->name),
        log_text("where", task->where),
        log_text("err", message),
    };
    report_log(task->app, LOG_LEVEL_WARN,
               bytes_of_string("hook failed after its node had stopped leading"), fields,
               sizeof fields / sizeof *fields);
    lua_settop(L, top);
}

/* Applies rule 4 to the error at index. Stack: [-0, +0]. */
static void report_uncaught(lua_State *L, struct task *task, int index)
{
    if (task->outcome != TASK_WAS_KILLED && failure_is_superseded(task)) {
        dismiss_superseded(L, task, index);
        return;
    }
    int top = lua_gettop(L);
    const char *message = task->kill_reason, *traceback = NULL;
    if (task->outcome != TASK_WAS_KILLED) {
        message = report_text(L, index);
        task_push(L, task);
        lua_getiuservalue(L, -1, TASK_UV_TRACEBACK);
        traceback = lua_tostring(L, -1);
    }
    char text[FAILURE_TEXT_BYTES];
    message = failure_describe(task, message, text);
    /* Failing the owner cancels this task too. That must follow fail_call(), which would excuse the
     * task, and precede dead_tasks_add(), so that the task is not listed as dead while its owner is
     * restarted. */
    fail_call(task);
    fail_owner(L, task, index);
    if (task_has(task, TRAIT_STARTS_APP)) {
        app_mark_failed(task->app, message, traceback);
    }
    if (task_has(task, TRAIT_STARTS_APP) && task->app->phase == APP_STAGED) {
        report_withhold(task->app, task->where, message, traceback); /* The reload reports it. */
    } else {
        dead_tasks_add(task, message);
        if (!is_reported(L, task, index)) {
            announce_uncaught(task, message, traceback);
        }
    }
    lua_settop(L, top);
}

static void fail_scope(lua_State *L, const struct task *task, int index)
{
    task->parent->ending.is_own_error = true;
    fail_ancestor(L, task, task->parent, index);
}

/* Returns true for a canceled call of a map that has done all of its cleanup before it was killed, as
 * happens if its program ignores the stop signal. */
static bool has_only_lingered(lua_State *L, struct task *task)
{
    if (!task_has(task, TRAIT_COLLECTED) || task->canceled == ERR_OK ||
        task->outcome != TASK_WAS_KILLED) {
        return false;
    }
    const bool has_cleaned_up = task_push(L, task) && !ending_has_unfinished_deferred(L, -1);
    lua_pop(L, 1);
    return has_cleaned_up;
}

/* Applies the rules of failure.h to the error at index. Returns true if it has failed a scope or
 * was reported, and false if it is left to a joining task or dropped. */
static bool propagate(lua_State *L, struct task *task, int index)
{
    enum destination destination = find_destination(task);
    if (destination == TO_SCOPE && has_only_lingered(L, task)) {
        destination = TO_REPORT;
    }
    if (destination == TO_SCOPE) {
        fail_scope(L, task, index);
    } else if (destination == TO_REPORT) {
        report_uncaught(L, task, index);
    }
    return destination == TO_SCOPE || destination == TO_REPORT;
}

void failure_on_later_error(lua_State *L, struct task *task, int index, const char *traceback)
{
    if (task_has(task, TRAIT_COLLECTED) && fails_its_scope(task)) {
        fail_scope(L, task, index);
    } else {
        announce_uncaught(task, report_text(L, index), traceback);
    }
}

/* Runs under call_protected(). */
static int propagate_protected(lua_State *L)
{
    struct task *task = lua_touserdata(L, TASK_INDEX);
    if (!task_is_cancellation(L, task, ERROR_INDEX)) {
        task->ending.is_error_delivered = propagate(L, task, ERROR_INDEX);
    }
    return 0;
}

void failure_on_raise(lua_State *L, struct task *task, int index)
{
    /* A staged app is freed as soon as it has failed, which would skip its deferred functions. */
    if (!task_has(task, TRAIT_STARTS_APP)) {
        call_protected(L, propagate_protected, task, index);
    }
}

void failure_on_finish(lua_State *L, struct task *task, int index)
{
    /* A kill during the cleanup is a second failure. */
    if (!task->ending.is_error_delivered || task->outcome == TASK_WAS_KILLED) {
        propagate(L, task, index);
    }
}

/* ---- callbacks ------------------------------------------------------------------------------- */

void failure_set_callback_problem(struct task *task, const struct callback_problem *problem)
{
    if (task->callback_problem != NULL) {
        LIST_REMOVE(task->callback_problem, link);
        free(task->callback_problem);
        task->callback_problem = NULL;
    }
    /* As in uncaught_handle(), these tasks must not affect the node's health. */
    if (problem != NULL && task->client != CLIENT_ANONYMOUS && task->client != CLIENT_CONSOLE) {
        task->callback_problem = alloc_bytes(sizeof *problem);
        *task->callback_problem = *problem;
        LIST_INSERT_HEAD(&task->app->host->callback_problems, task->callback_problem, link);
    }
}
