/* Deploys, rolls back and removes an app at random while faults are injected, and then checks that
 * all members converge on the current version and that a broken version never became current. */
#ifndef MK_SWARM_DEPLOYMENTS_H
#define MK_SWARM_DEPLOYMENTS_H

#include "base/rng.h"
#include "sim/cluster.h"

struct swarm_deployments {
    struct cluster *cluster;
    struct rng rng;
    uint64_t unit_us;  /* election timeout */
    uint64_t until_us; /* end of the fault phase */
    bool enabled;
    bool installed; /* the state machine is known to be installed */
    bool querying;  /* a query for the current version is pending */
    bool converged;
    char obstacle[64];         /* reason why the latest check did not find convergence */
    uint64_t accepted, failed; /* stored versions by outcome, at the end of the run */
};

/* Determines from the seed whether this run deploys apps, and adjusts the options accordingly. */
void swarm_deployments_configure(struct swarm_deployments *d, struct cluster_options *options);
/* Issues commands for the given duration. d must outlive the cluster. */
void swarm_deployments_start(struct swarm_deployments *d, struct cluster *c, uint64_t duration_us);
/* Returns true once no rollout remains and every running member runs the current version. Advance
 * the simulation between calls. */
bool swarm_deployments_poll(struct swarm_deployments *d);

#endif
