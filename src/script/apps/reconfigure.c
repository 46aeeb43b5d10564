#include "script/apps/reconfigure.h"

#include <lauxlib.h>

#include "script/api/api.h"
#include "script/core/app.h"
#include "script/core/hook_lists.h"
#include "script/core/report.h"
#include "script/tasks/task.h"

enum { HANDLER_TIMEOUT_US = 60000000 };

/* Derives the outcome from a finished task. Leaves it unchanged if the task was canceled or killed,
 * or returned nothing. Runs under app_protect(). */
static int read_outcome(lua_State *L)
{
    struct task *task = lua_touserdata(L, 1);
    struct reconfiguration *r = task->owner;
    task_push(L, task);
    lua_getiuservalue(L, -1, TASK_UV_RESULT);
    if (task->outcome == TASK_FAILED) {
        const char *message = report_text(L, -1);
        report_observe_failure(r->app, task->where, message, "");
        err_format(r->errmsg, ERR_REJECTED, "%s",
                   report_withhold(r->app, task->where, message, NULL));
        r->outcome = RECONFIGURE_REJECTED;
    } else if (task->outcome == TASK_RETURNED && lua_istable(L, -1)) {
        lua_rawgeti(L, -1, 1);
        r->outcome = lua_toboolean(L, -1) ? RECONFIGURE_APPLIED : RECONFIGURE_RESTART;
    }
    return 0;
}

static void on_handler_finished(struct task *task)
{
    struct reconfiguration *r = task->owner;
    r->outcome = RECONFIGURE_RESTART; /* unless read_outcome() finds a result or an error */
    app_protect(r->app, read_outcome, task);
    app_resume_hooks(r->app);
}

/* Spawns the handler, if there is one, and marks the app as applying settings. Runs under
 * app_protect(). */
static int spawn_handler(lua_State *L)
{
    struct reconfiguration *r = lua_touserdata(L, 1);
    if (!api_push_on_reconfigure(L)) {
        return 0;
    }
    api_push_config(L, r->config);
    const struct task_spec spec = {.role = TASK_SETTINGS,
                                   .where = "config.on_change",
                                   .on_finish = on_handler_finished,
                                   .owner = r};
    struct task *task = task_spawn(L, &spec, 1);
    /* The handler may have to wait for work that it stops. */
    uint64_t limit_us = HANDLER_TIMEOUT_US + r->app->grace_us;
    task_set_kill_deadline(task, host_now_us(r->app->host) + limit_us, "timed out");
    r->app->pending_version = r->version;
    r->app->is_applying_settings = true;
    r->app->defers_hooks = true;
    r->app->settings_seq = r->app->host->event_seq;
    positions_begin_version(r->app);
    r->outcome = RECONFIGURE_PENDING;
    return 0;
}

void reconfigure_start(struct reconfiguration *r)
{
    r->outcome = RECONFIGURE_RESTART; /* unless the handler exists and can be spawned */
    app_protect(r->app, spawn_handler, r);
}
