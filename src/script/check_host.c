/* Runs the invariants of tasks and hooks over a whole host. */
#include "script/apps/handover.h"
#include "script/core/manager_state.h"
#include "script/hooks/hook.h"
#include "script/hooks/invariants.h"
#include "script/tasks/invariants.h"

/* Checks an app, and returns the number of its tasks. */
static uint32_t check_app(struct app *app)
{
    tasks_check_app(app);
    hooks_check_app(app);
    return app->tasks_count;
}

/* Checks the host and all of its apps. Returns the approximate number of objects that were
 * visited. */
static uint64_t check_host(const struct script_host *host)
{
    uint64_t count = host->requests.count + (host->feed.hi - host->feed.lo);
    tasks_check_host(host);
    hooks_check_host(host);
    if (host->manager != NULL) {
        count += check_app(host->manager->app);
    }
    struct app *app;
    TAILQ_FOREACH (app, &host->apps, link) {
        count += check_app(app);
    }
    const struct reload *reload;
    STAILQ_FOREACH (reload, &host->reloads, link) {
        for (uint32_t i = 0; i < reload->handovers_count; i++) {
            app = reload->handovers[i].staged;
            if (app != NULL && reload->handovers[i].phase != PHASE_DONE) {
                count += check_app(app);
            }
        }
    }
    const struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        count += 1 + hook->events.queue.count;
    }
    return count;
}

void script_host_check(struct script_host *host)
{
    enum { OBJECTS_PER_RUN = 40 };
    /* A check is followed by enough unchecked runs to keep the average cost at OBJECTS_PER_RUN. */
    if (host->runs >= host->next_checked_run) {
        host->next_checked_run = host->runs + check_host(host) / OBJECTS_PER_RUN;
    }
}
