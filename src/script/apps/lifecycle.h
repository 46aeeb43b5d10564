/* Creation and destruction of apps. Each app has its own Lua state. */
#ifndef MK_SCRIPT_APPS_LIFECYCLE_H
#define MK_SCRIPT_APPS_LIFECYCLE_H

#include "script/core/host.h"

/* Creates an app, compiles its script and schedules the main chunk. In APP_STAGED, the main chunk
 * is held until task_unhold(). Errors: see script_host_load(). */
enum err app_new(struct script_host *host, const struct script_app *spec, enum app_phase phase,
                 struct app **out, struct errmsg *errmsg);
/* Like script_host_load_failed(), with an optional traceback. */
void app_add_failed(struct script_host *host, const struct script_app *spec, const char *reason,
                    const char *traceback);
/* Returns sources_are_current() for the app. That can block on a file, so the app is reported as
 * running (host->running_app) in the meantime. */
bool app_has_current_sources(const struct app *app, const struct script_app *spec);
/* Gives an app the memory to stop its work. If it is exhausted, its successor, which may be NULL,
 * reports the restart for a while. */
void app_prepare_stop(struct app *app, struct app *successor);
/* Destroys the app's tasks and hooks and closes its Lua state. */
void app_free(struct app *app);

#endif
