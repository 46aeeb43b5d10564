/* The operations mode of the swarm. A cluster runs the cron, worker and tasks scripts while faults
 * are injected. Meanwhile, an operator submits tasks, drains nodes, requests, pauses, resumes and
 * cancels cron runs, and stops, starts and restarts workers. Each command is the write that the
 * corresponding subcommand makes, sent to a random node.
 *
 * job_model.h checks the scripts' guarantees throughout. After the faults are cleared, all work
 * must reach the state that the committed commands require, and no error may remain in the health
 * of a node. alerts.h then checks the notifications. The invariants of the safety checker also apply. */
#ifndef MK_SWARM_OPERATIONS_H
#define MK_SWARM_OPERATIONS_H

#include "swarm/swarm.h"

/* Runs one seed. On failure, appends a report to out. */
void swarm_run_operations(const struct swarm_options *options, struct swarm_result *result,
                          struct buffer *out);

#endif
