#include "script/shutdown.h"

#include <lua.h>
#include <string.h>

#include "base/assert.h"
#include "base/lifecycle.h"
#include "base/min.h"
#include "script/api/api.h"
#include "script/apps/manager.h"
#include "script/apps/reload.h"
#include "script/core/app.h"
#include "script/hooks/hook.h"
#include "script/hooks/states.h"
#include "script/tasks/task.h"
#include "wire/writer.h"

/* Time for cleanup commands and the release of leases at the end of an extended shutdown. */
enum { RELEASE_US = 2000000 };

static void set_phase(struct script_host *host, enum host_phase phase)
{
    static const uint32_t successors[] = {
        [HOST_RUNNING] = TO(HOST_SHUTTING_DOWN),
        [HOST_SHUTTING_DOWN] = TO(HOST_SHUT_DOWN),
        [HOST_SHUT_DOWN] = 0,
    };
    ASSERT(lifecycle_allows(successors, atomic_load(&host->phase), phase));
    atomic_store(&host->phase, phase);
}

static void on_shutdown_deadline(struct deadline *d)
{
    struct script_host *host =
        (struct script_host *)((char *)d - offsetof(struct script_host, shutdown_deadline));
    set_phase(host, HOST_SHUT_DOWN);
}

void shutdown_init(struct script_host *host)
{
    host->shutdown_deadline.fire = on_shutdown_deadline;
}

static void on_app_ended(struct task *task)
{
    task->app->host->ending_apps--;
}

/* Lets an app stop its leased work and release the leases. Runs under app_protect(). */
static int spawn_end_task(lua_State *L)
{
    struct script_host *host = lua_touserdata(L, 1);
    if (api_push_on_end(L)) {
        const struct task_spec spec = {
            .role = TASK_HELPER, .where = "on_end", .on_finish = on_app_ended, .is_daemon = true};
        lua_pushliteral(L, "shutdown");
        task_spawn(L, &spec, 1);
        host->ending_apps++;
    }
    return 0;
}

/* Returns the time for shutting down that the apps have requested, or 0. A hook may let work finish
 * before it stops that work, so the two periods of an app are added. */
static uint64_t requested_shutdown_us(const struct script_host *host)
{
    const struct app *manager_app = host->manager != NULL ? host->manager->app : NULL;
    uint64_t longest_us = manager_app != NULL ? manager_app->shutdown_hook_us : 0;
    const struct app *app;
    TAILQ_FOREACH (app, &host->apps, link) {
        longest_us = max_u64(longest_us, app->shutdown_hook_us + app->grace_us);
    }
    return longest_us > 0 ? longest_us + RELEASE_US : 0;
}

/* Keeps the deadline of a shutdown from interrupting a demotion, which a removed node could never
 * finish. Only the demotions before the planned end count, because nodes that stop together can
 * keep electing each other. */
static void update_shutdown_deadline(struct script_host *host)
{
    /* The deadline is the latest of three times. The first is the previous deadline, limited so that
     * an extension that is no longer needed ends after RELEASE_US. The others are the planned end and
     * the end of the last demotion. */
    uint64_t until_us =
        min_u64(atomic_load(&host->shutdown_until_us), host_now_us(host) + RELEASE_US);
    until_us = max_u64(until_us, host->planned_end_us);
    const struct app *app;
    TAILQ_FOREACH (app, &host->apps, link) {
        const uint64_t demotion_us = states_demotion_deadline_us(app, host->planned_end_us);
        if (demotion_us != 0) {
            until_us = max_u64(until_us, demotion_us + RELEASE_US);
        }
    }
    if (atomic_exchange(&host->shutdown_until_us, until_us) != until_us) {
        deadline_set(&host->deadlines, &host->shutdown_deadline, until_us);
    }
}

void shutdown_begin(struct script_host *host, uint64_t deadline_us)
{
    if (host_is_shutting_down(host)) {
        return;
    }
    set_phase(host, HOST_SHUTTING_DOWN);
    reload_shutdown(host);
    uint64_t now_us = host_now_us(host);
    host->planned_end_us = max_u64(deadline_us, now_us + requested_shutdown_us(host));
    update_shutdown_deadline(host);
    lead_end_work(host, "the node is shutting down");
    struct buffer fields = {0};
    write_map(&fields, 1);
    write_text(&fields, "deadline_ms");
    write_u64(&fields, (host->planned_end_us - now_us) / 1000);
    hooks_emit(host, "shutdown", buffer_bytes(&fields));
    buffer_close(&fields);
    struct app *app;
    TAILQ_FOREACH (app, &host->apps, link) {
        app_protect(app, spawn_end_task, host);
    }
}

/* A shutdown waits for more than the shutdown hooks. It waits for election hooks, because a leader
 * must be able to demote its host. It also waits for the app manager's internal hooks, which save the
 * events and leases that other apps submit while they stop. */
static bool is_awaited_by_shutdown(const struct hook *hook)
{
    if (strcmp(hook->event, "shutdown") == 0 || hook->events.group == GROUP_ELECTION) {
        return true;
    }
    return hook->app->kind == SCRIPT_APP_MANAGER &&
           strncmp(hook->event, "moonkeeper.", strlen("moonkeeper.")) == 0;
}

static bool is_shutdown_work_done(const struct script_host *host)
{
    const struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (!is_awaited_by_shutdown(hook)) {
            continue;
        }
        if (hook->call != NULL || hook->events.queue.count > 0 ||
            states_will_repeat_demotion(hook, host->planned_end_us)) {
            return false;
        }
    }
    return !script_host_has_leader_work(host) && host->ending_apps == 0;
}

void shutdown_update(struct script_host *host)
{
    if (is_shutdown_work_done(host)) {
        set_phase(host, HOST_SHUT_DOWN);
    } else {
        update_shutdown_deadline(host);
    }
}
