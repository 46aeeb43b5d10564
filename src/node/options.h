/* Converts a configuration to options for real and simulated nodes. */
#ifndef MK_NODE_OPTIONS_H
#define MK_NODE_OPTIONS_H

#include "config/config.h"
#include "node/node.h"
#include "script/script.h"

/* Returns the timing, limit and snapshot options. The caller sets the identity and addresses. */
struct node_options config_options(const struct config *c);
struct script_limits config_script_limits(const struct config *c);

/* Returns the longest election timeout that the node uses. */
uint64_t config_election_ms(const struct config *c);

#endif
