#include "script/core/manager_state.h"

bool script_host_runs_deployed_apps(const struct script_host *host)
{
    return host->manager != NULL && host->manager->deployed_apps &&
           !atomic_load(&host->manager->is_witness);
}

bool manager_is_catching_up(const struct script_host *host)
{
    const struct manager *m = host->manager;
    return m != NULL && !m->caught_up && (m->deployments > 0 || host->view.is_catching_up);
}
