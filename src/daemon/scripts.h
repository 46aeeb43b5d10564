/* Runs the script host on its own thread and passes its requests to the event loop. */
#ifndef MK_DAEMON_SCRIPTS_H
#define MK_DAEMON_SCRIPTS_H

#include "base/err.h"
#include "base/log.h"
#include "config/config.h"
#include "node/node.h"
#include "os/loop.h"

struct daemon_scripts;

struct daemon_scripts_options {
    const struct config *config;
    const struct clock_port *clock;
    struct loop *loop;
    struct log *log;
    struct guardian_page *page;
    uint32_t sockets_max;                /* for mk.net */
    bool suspended;                      /* Load no apps until the next reload. */
    const struct address *http_override; /* for tests: daemon_test.http; NULL: none */
    /* For tests: receives the events that scripts cause, such as "error", on the loop. May be NULL. */
    void (*on_event)(void *ctx, const char *name, raft_term term, struct bytes fields);
    void *ctx;
};

/* Compiles all configured apps. An app that cannot be loaded is marked as failed, which is not an
 * error. Sets *out to NULL on failure. Errors: same as script_timer_new() and processes_open(). */
enum err daemon_scripts_open(const struct daemon_scripts_options *options,
                             struct daemon_scripts **out, struct errmsg *errmsg);
struct script_host *daemon_scripts_host(struct daemon_scripts *s);
/* Starts the script thread. The node must have opened its data directory. Errors: IO, BUSY. */
enum err daemon_scripts_start(struct daemon_scripts *s, struct node *node, struct errmsg *errmsg);
/* Returns true once every main chunk has yielded, finished or failed. The loop is
 * woken when this happens. */
bool daemon_scripts_loaded(const struct daemon_scripts *s);
/* Replaces the local apps with those in config. If config is NULL, stops all apps,
 * including deployed ones, until the next reload. done runs on the script thread. */
void daemon_scripts_reload(struct daemon_scripts *s, const struct config *config, bool force,
                           void (*done)(void *ctx, enum err err, const char *message,
                                        struct bytes results),
                           void *ctx);
/* Passes queued script requests to the node, and queued events to on_event. Call on the loop after
 * a wakeup. */
void daemon_scripts_drain(struct daemon_scripts *s);
/* Adds the problems of blocked calls. Accepts NULL. */
void daemon_scripts_check_health(struct daemon_scripts *s, struct problems *out);
/* Stops the script thread and the services that it calls. Accepts NULL. */
void daemon_scripts_stop(struct daemon_scripts *s);
/* Call after freeing the node. Accepts NULL. */
void daemon_scripts_close(struct daemon_scripts *s);

/* Returns true if the data directory holds a last good copy of the app. */
bool daemon_scripts_has_saved_app(const char *data_dir, const char *name);

#endif
