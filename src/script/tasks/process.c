#include "script/tasks/process.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "script/tasks/request.h"
#include "script/tasks/span.h"
#include "script/tasks/task.h"

void process_add(struct app *app, struct task *owner, struct task *keeper, uint64_t id,
                 const struct process_spec *spec)
{
    struct process *p = NEW(struct process);
    *p = (struct process){.id = id, .app = app, .owner = owner, .keeper = keeper};
    const bool is_cleanup = spec->cleanup.timeout_us != 0;
    if (!is_cleanup) {
        p->scopes = spec->scopes;
    }
    p->span = span_begin(app, ACTION_PROGRAM, is_cleanup ? "defer" : "run", spec->argv[0]);
    LIST_INSERT_HEAD(&app->host->processes, p, link);
}

uint32_t process_count_running(const struct app *app)
{
    uint32_t count = 0;
    const struct process *p;
    LIST_FOREACH (p, &app->host->processes, link) {
        if (!p->exited && strcmp(p->app->name, app->name) == 0) {
            count++;
        }
    }
    return count;
}

bool process_is_dying_in(const struct script_host *host, uint64_t scope)
{
    const struct process *p;
    LIST_FOREACH (p, &host->processes, link) {
        if (p->release == 0) {
            continue;
        }
        for (uint32_t i = 0; i < p->scopes.count; i++) {
            if (p->scopes.ids[i] == scope) {
                return true;
            }
        }
    }
    return false;
}

bool process_exists_under(const struct task *ancestor)
{
    const struct process *p;
    LIST_FOREACH (p, &ancestor->app->host->processes, link) {
        if (task_is_within(p->keeper != NULL ? p->keeper : p->owner, ancestor)) {
            return true;
        }
    }
    return false;
}

static struct process *find_process(struct script_host *host, uint64_t id)
{
    struct process *p;
    LIST_FOREACH (p, &host->processes, link) {
        if (p->id == id) {
            return p;
        }
    }
    return NULL;
}

bool process_is_running(struct script_host *host, uint64_t id)
{
    const struct process *p = find_process(host, id);
    return p != NULL && !p->exited;
}

void process_mark_exited(struct script_host *host, uint64_t id, int status)
{
    struct process *p = find_process(host, id);
    if (p != NULL) {
        p->exited = true;
        span_end_with_status(&p->span, status < 0 ? "signal " : "exit ", abs(status));
    }
}

static void remove_process(struct process *p)
{
    span_end(&p->span, "killed");
    LIST_REMOVE(p, link);
    free(p);
}

/* Passes p->release as the ID of the call, so process_on_released() follows unless that is 0. */
static void port_release(struct script_host *host, const struct process *p)
{
    host->options.processes->release(host->options.processes->ctx, p->release, p->id);
}

/* Frees p and returns true if the process has exited and no release is pending. Otherwise, kills it
 * unless that has been done, and process_on_released() frees it later. */
static bool release(struct script_host *host, struct process *p)
{
    if (p->release != 0) {
        return false;
    }
    if (p->exited) {
        port_release(host, p);
        remove_process(p);
        return true;
    }
    p->release = request_internal_id(host);
    port_release(host, p);
    return false;
}

void process_release(struct script_host *host, uint64_t id)
{
    struct process *p = find_process(host, id);
    if (p != NULL) {
        release(host, p);
    }
}

void process_fail(struct script_host *host, uint64_t id, enum err err)
{
    struct process *p = find_process(host, id);
    if (p != NULL) {
        span_end(&p->span, err_name(err));
        release(host, p);
    }
}

bool process_release_by_task(struct task *owner)
{
    struct script_host *host = owner->app->host;
    bool all_exited = true;
    for (struct process *p = LIST_FIRST(&host->processes), *next; p != NULL; p = next) {
        next = LIST_NEXT(p, link);
        if (p->owner == owner || p->keeper == owner) {
            all_exited &= release(host, p);
        }
    }
    return all_exited;
}

bool process_release_by_app(struct app *app)
{
    bool all_exited = true;
    for (struct process *p = LIST_FIRST(&app->host->processes), *next; p != NULL; p = next) {
        next = LIST_NEXT(p, link);
        if (p->app == app) {
            all_exited &= release(app->host, p);
        }
    }
    return all_exited;
}

void process_on_released(struct script_host *host, uint64_t call)
{
    struct process *p;
    LIST_FOREACH (p, &host->processes, link) {
        if (p->release == call) {
            struct task *owner = p->owner;
            struct task *keeper = p->keeper;
            remove_process(p);
            /* The end of a task can free its ancestors, so the owner might not survive the end of
             * the keeper. The reverse is safe, because a keeper has no children. */
            if (owner != NULL) {
                task_try_finish(owner);
            }
            if (keeper != NULL) {
                task_try_finish(keeper);
            }
            return;
        }
    }
}

void process_detach_task(const struct task *owner)
{
    struct process *p;
    LIST_FOREACH (p, &owner->app->host->processes, link) {
        if (p->owner == owner) {
            p->owner = NULL;
        }
        if (p->keeper == owner) {
            p->keeper = NULL;
        }
    }
}

void process_detach_app(struct app *app)
{
    for (struct process *p = LIST_FIRST(&app->host->processes), *next; p != NULL; p = next) {
        next = LIST_NEXT(p, link);
        if (p->app == app) {
            if (p->release == 0) {
                port_release(app->host, p);
            }
            remove_process(p);
        }
    }
}
