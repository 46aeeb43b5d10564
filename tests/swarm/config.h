/* Generates a swarm run's cluster options, workload and fault plan from a seed. */
#ifndef MK_SWARM_CONFIG_H
#define MK_SWARM_CONFIG_H

#include <stdint.h>

#include "base/rng.h"
#include "config/config.h"
#include "sim/cluster.h"
#include "swarm/faults.h"

struct swarm_config {
    struct cluster_options cluster;
    struct fault_plan plan;
    uint64_t safety_us;   /* duration of the safety phase */
    uint64_t recovery_us; /* time limit for an election and commit after faults are cleared */
};

struct swarm_config swarm_config(struct rng *rng, uint64_t seed);

/* Loads the text of a valid configuration file into config, followed by the optional text of
 * further settings. The texts must define exactly apps_count apps. The elements of apps borrow from
 * config, which the caller must close. */
void swarm_config_load_apps(const char *text, const char *settings, uint32_t apps_count,
                            struct config *config, struct script_app *apps);

#endif
