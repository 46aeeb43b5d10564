/* Reloads scripts on SIGHUP or the "reload" RPC. Rereads the configuration, applies app
 * changes (see script/apps/reload.h) and reports settings that require a restart. */
#ifndef MK_DAEMON_RELOAD_H
#define MK_DAEMON_RELOAD_H

#include "base/log.h"
#include "daemon/daemon.h"
#include "net/rpc/server.h"
#include "os/loop.h"

struct daemon_reload;
struct daemon_scripts;

struct daemon_reload_options {
    struct loop *loop;
    const struct config *config; /* active configuration */
    const struct daemon_source *source;
    struct daemon_scripts *scripts;
    const struct log *log;
};

struct daemon_reload *daemon_reload_new(const struct daemon_reload_options *options);
/* Fails pending calls with SHUTDOWN. Call before closing the scripts and RPC server. Accepts
 * NULL. */
void daemon_reload_free(struct daemon_reload *r);
/* Starts a reload. Replies with {apps = {{app, generation, outcome, error}, ...}, restart =
 * {setting, ...}}. call is NULL for SIGHUP. Errors are always logged. */
void daemon_reload_start(struct daemon_reload *r, struct rpc_call *call, bool force);
/* Suspends or resumes scripts. Suspending unloads all apps and rejects reloads; resuming
 * loads the configured apps again. Call this function in every round, because the change is
 * deferred while a reload is in progress. */
void daemon_reload_suspend(struct daemon_reload *r, bool suspended);

#endif
