/* Simulated supervisors of cleanup commands (struct process_cleanup). They belong to the host, so they
 * run while the node is paused and after it has exited. Only a host crash stops them. */
#ifndef MK_SIM_PROCESS_CLEANUPS_H
#define MK_SIM_PROCESS_CLEANUPS_H

#include "port/process.h"

struct sim_cleanup;
struct sim_process;

/* Connection to the node that registered a command. */
struct sim_cleanup_owner {
    void *ctx;
    bool (*has_processes)(void *ctx, uint64_t scope); /* Counts only ordinary processes. */
    void (*on_failure)(void *ctx, const char *line);
    void (*on_exit)(void *ctx, int status); /* May free the cleanup. */
};

/* Registers a command that names a mock program. Copies spec and owner. */
struct sim_cleanup *sim_cleanup_new(struct sim_process *p, const struct process_spec *spec,
                                    const struct sim_cleanup_owner *owner);
void sim_cleanup_free(struct sim_cleanup *c);
/* Make the command due at a time on the host's clock, or now. They do nothing once it has been
 * triggered. */
void sim_cleanup_set_deadline(struct sim_cleanup *c, uint64_t deadline_us);
void sim_cleanup_trigger(struct sim_cleanup *c);
/* Triggers the command of an exited node and passes ownership to the host. */
void sim_cleanup_orphan(struct sim_cleanup *c);

/* See process_port.has_cleanup. */
bool sim_cleanups_has_group(const struct sim_process *p, uint64_t group);
/* See process_port.each_failed_cleanup, record_failed_cleanup and forget_failed_cleanups. */
enum err sim_cleanups_each_failed(const struct sim_process *p, process_failure_fn *visit,
                                  void *ctx);
void sim_cleanups_record_failed(struct sim_process *p, uint64_t incarnation,
                                const struct process_failed_cleanup *failure);
/* A NULL label forgets the failures of all incarnations. */
void sim_cleanups_forget_failed(struct sim_process *p, const char *label);
/* Reschedules all deadlines after a clock change. */
void sim_cleanups_clock_changed(struct sim_process *p);
/* Kills and frees all commands, which must be orphaned, and forgets the failed ones. */
void sim_cleanups_kill(struct sim_process *p);

#endif
