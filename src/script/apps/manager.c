#include "script/apps/manager.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "lua/embed.h"
#include "script/apps/lifecycle.h"
#include "script/tasks/app_state.h"

void script_host_start_manager(struct script_host *host, const struct script_manager *options)
{
    static const char path[] = "moonkeeper/apps/manager.lua";
    const struct script_app spec = {.name = "(manager)",
                                    .kind = SCRIPT_APP_MANAGER,
                                    .path = path,
                                    .source = (const char *)embed_find(path).data,
                                    .lua_path = ""};
    struct manager *m = NEW(struct manager);
    app_specs_init(&m->configured, options->apps, options->apps_count);
    m->deployed_apps = options->deployed_apps;
    m->app_console = options->app_console;
    m->event_history = options->event_history;
    m->suspended = options->suspended;
    TAILQ_INIT(&m->waiters);
    struct errmsg errmsg;
    enum err e = app_new(host, &spec, APP_LIVE, &m->app, &errmsg);
    ASSERT(e == ERR_OK);
    host->manager = m;
    host->positions.awaits_import = true;
}

void manager_on_deployment(struct script_host *host)
{
    if (host->manager != NULL) {
        host->manager->deployments++;
        manager_notify(host);
    }
}

void manager_on_reload(struct script_host *host, const struct reload *reload)
{
    struct manager *m = host->manager;
    if (m != NULL) {
        app_specs_close(&m->configured);
        app_specs_init(&m->configured, reload->apps.at, reload->apps.count);
        m->suspended = reload->suspend;
        m->reloads++;
        if (reload->force) {
            m->restarts++;
        }
    }
}

void manager_close(struct script_host *host)
{
    struct manager *m = host->manager;
    if (m != NULL) {
        app_free(m->app);
        app_specs_close(&m->configured);
        free(m);
        host->manager = NULL;
    }
}
