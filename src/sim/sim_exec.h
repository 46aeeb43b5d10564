/* Simulated process port (port/process.h), which runs the mock programs of sim_programs.h. Child
 * processes keep running while the node is paused. They are killed when their lease expires or the
 * node exits. In the latter case, they are killed before peers are notified of the exit. */
#ifndef MK_SIM_SIM_EXEC_H
#define MK_SIM_SIM_EXEC_H

#include "base/rng.h"
#include "port/process.h"

struct script_host;
struct sim_exec;
struct sim_process;

/* Creates the port for the node's current incarnation. */
struct sim_exec *sim_exec_new(struct sim_process *p, uint64_t seed);
/* Sets the script host that receives replies. Call before using the port. */
void sim_exec_set_host(struct sim_exec *exec, struct script_host *host);
const struct process_port *sim_exec_port(const struct sim_exec *exec);
/* Starts the programs that the node could not start while it was paused. */
void sim_exec_resume(struct sim_exec *exec);
/* Makes the running instances of a program exit with status 1, except for cleanup commands. */
void sim_exec_fail_runs(struct sim_process *p, const char *name);
/* Kills all child processes when the node crashes or stops. */
void sim_exec_kill_all(struct sim_exec *exec);
void sim_exec_free(struct sim_exec *exec);
/* Reschedules deadlines after a clock change. */
void sim_exec_clock_changed(struct sim_exec *exec);

#endif
