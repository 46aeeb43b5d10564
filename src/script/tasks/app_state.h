/* Changes of enum app_state, which follow from the actions of the app's tasks. Each change wakes
 * the tasks of the app manager. */
#ifndef MK_SCRIPT_TASKS_APP_STATE_H
#define MK_SCRIPT_TASKS_APP_STATE_H

#include "script/core/host.h"

/* Marks the app as running once its main chunk has blocked or returned. */
void app_mark_started(struct app *app);
/* Records a failure of the main chunk. traceback may be NULL. */
void app_mark_failed(struct app *app, const char *failure, const char *traceback);
/* Fails a running app that has used up its memory or CPU time, so that the app manager restarts it
 * without its saved state. reason can follow "because". Does nothing without a manager. */
void app_mark_exhausted(struct app *app, const char *reason, const struct task_location *at);

/* Wakes the manager, if there is one, after a change that it may have to act on. */
void manager_notify(struct script_host *host);

#endif
