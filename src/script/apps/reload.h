/* Hot reload of apps (script_host_reload).
 *
 * Each app is replaced independently. The new generation is a separate app that joins the host's
 * list only when it is activated. The phases are:
 *
 *   compile: Compile the new script.
 *   drain: Let running hook calls finish, and queue new events.
 *   save: Run the old mk.on_reload callback; its result becomes the new mk.saved.
 *   main: Run the new main chunk, with its hooks, tasks and timers suspended.
 *   stop: Cancel the old tasks; while_leader scopes get their grace period.
 *   activate: Atomically move queued events to the new hooks of the same name.
 *
 * If any phase before stop fails, the old generation resumes and receives the queued events. A
 * newly added app that fails is listed as failed. See handover.c for the phase timeouts.
 *
 * A configuration reload covers all apps in the node's configuration, and has no `only`. The app
 * manager starts reloads of single apps. Reloads run concurrently unless they can affect the same app.
 *
 * An app whose code is unchanged (sources.h) keeps running if its configuration is also unchanged
 * or if it can apply the new one in place (reconfigure.h). */
#ifndef MK_SCRIPT_APPS_RELOAD_H
#define MK_SCRIPT_APPS_RELOAD_H

#include <sys/queue.h>

#include "script/core/app_specs.h"

struct handover;

struct reload {
    struct app_specs apps;
    char *only; /* these four fields are described in struct script_reload */
    bool force;
    bool fresh;
    bool suspend;
    struct handover *handovers; /* one per affected app; NULL until the reload starts */
    uint32_t handovers_count;
    void (*done)(void *ctx, enum err err, const char *message, struct bytes results);
    void *ctx;
    STAILQ_ENTRY(reload) link;
};
STAILQ_HEAD(reload_items, reload);

/* Returns a deep copy of spec for the script thread. */
struct reload *reload_new(const struct script_reload *spec);
/* Adds a reload, which reload_step() starts once no earlier one can affect the same app. */
void reload_add(struct script_host *host, struct reload *r_take);
/* Returns true if a running or deferred reload can affect the app or, if name is NULL, any app. */
bool reload_is_pending(const struct script_host *host, const char *name);
/* Takes the configuration reloads from the inbox and starts them. If the app manager is loading one
 * of its apps, a reload is deferred. If another configuration reload is in progress, it fails with
 * ERR_BUSY. */
void reload_start_queued(struct script_host *host, struct reload_items *items);
/* Returns true if the next reload_step() will start a reload. */
bool reload_is_due(const struct script_host *host);
/* Advances the reloads as far as possible. Called before each scheduling round. */
void reload_step(struct script_host *host);
/* Aborts app reloads that have not reached the stop phase. Called at shutdown. */
void reload_shutdown(struct script_host *host);
/* Aborts running and queued reloads before the host is freed. */
void reload_close(struct script_host *host);

#endif
