/* The guardian is the node's parent process. It is deliberately small: a single poll(2) loop with
 * no Lua state or store, and no threads unless log output blocks.
 *
 * It assigns each node process an incarnation and preserves its promises in a shared page. When the
 * node exits, the guardian kills and reaps its descendants. Only then does it send an exit proof to
 * each peer and restart the node with backoff.
 *
 * SIGTERM or SIGINT starts a graceful shutdown, and a second signal kills the node. SIGHUP is
 * forwarded, or starts the node if it is not running.
 *
 * The node is killed if the guardian exits. Log safety does not depend on the guardian. */
#ifndef MK_GUARDIAN_GUARDIAN_H
#define MK_GUARDIAN_GUARDIAN_H

#include <stdbool.h>

#include "base/err.h"
#include "base/log.h"
#include "port/guardian_page.h"

/* Resources passed to the node process. */
struct guardian_host {
    struct guardian_page *page;
    int wake_fd; /* for guardian_wake() */
};

struct dial_map;

struct guardian_options {
    bool core_dumps; /* Core dumps delay failover. Child programs inherit the original limit. */
    const struct log *log; /* may be NULL */
    const char *data_dir;  /* Location of the crash count file, or NULL. */
    /* CPU time limit for one state machine activity (crashes.h). Default: 5 s. */
    uint64_t work_cpu_max_us;
    const struct dial_map *dial; /* Address overrides for exit notices. */
    bool manual_restart;         /* For tests: a crashed node stays down until SIGHUP. */
    /* Entry point of the node process. Returns its exit status. */
    int (*node)(void *ctx, const struct guardian_host *host);
    void *ctx;
};

/* Supervises the node until it stops permanently. Returns the node's exit status, or 1 if it was
 * killed. */
int guardian_run(const struct guardian_options *options);

/* Notifies the guardian that the node's readiness or peers have changed. Callable from any node
 * thread. */
void guardian_wake(int wake_fd);

#endif
