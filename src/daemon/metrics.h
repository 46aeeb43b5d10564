/* Renders /metrics. All exported metrics and their descriptions are defined in metrics.c. */
#ifndef MK_DAEMON_METRICS_H
#define MK_DAEMON_METRICS_H

#include "base/log.h"
#include "base/metrics.h"
#include "net/rpc/server.h"
#include "node/node.h"
#include "os/posix_fs.h"
#include "script/script.h"

struct daemon_metrics_sources {
    struct node *node;
    const struct script_host *scripts; /* may be NULL */
    struct posix_fs *fs;
    const struct log *log;
    const struct rpc_server *clients;
    const struct budget *budget;
    int64_t started_ms; /* Unix time */
};

void daemon_metrics_write(const struct daemon_metrics_sources *sources, struct metrics *page);

#endif
