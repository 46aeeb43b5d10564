/* Test script that some swarm runs load on every node to exercise the script host under faults. It
 * uses fast and slow commit hooks, cooperative and uncooperative leader tasks, timers, proposals,
 * a subscription, infinite loops and a singleton with a cleanup command. */
#ifndef MK_SWARM_SCRIPT_H
#define MK_SWARM_SCRIPT_H

#include "base/rng.h"
#include "sim/cluster.h"

/* Must outlive the cluster. A zeroed struct means no script. */
struct swarm_script {
    struct script_app app;
    struct buffer config;
};

/* Randomly enables the script in options. The Raft options must already be set. */
void swarm_script_configure(struct swarm_script *s, struct rng *rng,
                            struct cluster_options *options);
/* Defines the singleton's programs. On some hosts, they exceed the grace period or fail. */
void swarm_script_define_programs(struct cluster *c, struct rng *rng, uint64_t unit_us);
void swarm_script_close(struct swarm_script *s);

#endif
