/* The part of the RPC method `diagnostics` that only a real process can provide. */
#ifndef MK_DAEMON_DIAGNOSTICS_H
#define MK_DAEMON_DIAGNOSTICS_H

#include "config/config.h"
#include "daemon/metrics.h"

/* Appends the fields build_id, system, settings and metrics to an open map. */
void daemon_diagnostics_write(const struct config *config,
                              const struct daemon_metrics_sources *sources, struct buffer *out);

#endif
