/* Fault injector internals.
 *
 *   faults.c: selection and scheduling
 *   faults_process.c: process and host faults
 *   faults_path.c: network faults
 *   faults_disk.c: disk faults
 *   faults_requests.c: lost requests of scripts
 *   faults_cluster.c: clock faults and operator actions
 *
 * Faults always run as scheduled callbacks, never from inside the code under test. */
#ifndef MK_SWARM_FAULTS_INTERNAL_H
#define MK_SWARM_FAULTS_INTERNAL_H

#include "sim/mock_handler.h"
#include "swarm/faults.h"

/* A callback argument encodes the scheduling round and the target host. */
bool faults_round_is_current(const struct faults *f, uint64_t arg);
struct sim_process *faults_host(const struct faults *f, uint64_t arg);
void faults_schedule(struct faults *f, uint64_t delay_us, world_fn fn, uint32_t host);
/* Returns a random duration of up to about 12 units, skewed toward short values. */
uint64_t faults_random_duration(struct faults *f);

/* Boots the host if it is down. */
void faults_on_boot(void *ctx, uint64_t arg);

/* Observes the actions of scripts, and marks some requests to be lost. ctx is the struct faults. */
void faults_on_action(void *ctx, const struct mock_call *call);

/* Fault injectors. Each returns false if the fault was not injected. */
bool fault_crash(struct faults *f, uint32_t host);
bool fault_crash_guardian(struct faults *f, uint32_t host);
bool fault_crash_host(struct faults *f, uint32_t host);
bool fault_crash_all_hosts(struct faults *f, uint32_t host);
bool fault_crash_after_promise(struct faults *f, uint32_t host);
bool fault_crash_transfer(struct faults *f, uint32_t host);
bool fault_crash_recovery(struct faults *f, uint32_t host);
bool fault_restart_loop(struct faults *f, uint32_t host);
bool fault_stop(struct faults *f, uint32_t host);
bool fault_pause(struct faults *f, uint32_t host);
bool fault_partition(struct faults *f, uint32_t host);
bool fault_one_way(struct faults *f, uint32_t host);
bool fault_bridge(struct faults *f, uint32_t host);
bool fault_restart_during_promise(struct faults *f, uint32_t host);
bool fault_drop_type(struct faults *f, uint32_t host);
bool fault_delay_type(struct faults *f, uint32_t host);
bool fault_slow_host(struct faults *f, uint32_t host);
bool fault_disk_stall(struct faults *f, uint32_t host);
bool fault_disk_error(struct faults *f, uint32_t host);
bool fault_disk_full(struct faults *f, uint32_t host);
bool fault_torn_write(struct faults *f, uint32_t host);
bool fault_lost_names(struct faults *f, uint32_t host);
bool fault_damage(struct faults *f, uint32_t host);
bool fault_wall_clock(struct faults *f, uint32_t host);
bool fault_clock_rate(struct faults *f, uint32_t host);
bool fault_clock_jump(struct faults *f, uint32_t host);
bool fault_transfer(struct faults *f, uint32_t host);
bool fault_exit_proof_replay(struct faults *f, uint32_t host);
bool fault_snapshot(struct faults *f, uint32_t host);
bool fault_members(struct faults *f, uint32_t host);

#endif
