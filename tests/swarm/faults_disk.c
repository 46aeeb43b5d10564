/* Disk faults: stalls, I/O errors, lack of space and lost writes. */
#include "base/assert.h"
#include "sim/fs/disk.h"
#include "swarm/faults_internal.h"

bool fault_disk_stall(struct faults *f, uint32_t host)
{
    uint64_t stall_us = faults_random_duration(f);
    cluster_note(f->cluster, host, "fault: disk stalls for %.3f s", (double)stall_us / 1e6);
    sim_executor_stall(sim_process_executor(cluster_host(f->cluster, host)), stall_us);
    return true;
}

bool fault_disk_error(struct faults *f, uint32_t host)
{
    static const unsigned kinds[] = {SIM_FS_SYNC, SIM_FS_WRITE, SIM_FS_SYNC | SIM_FS_WRITE,
                                     SIM_FS_ANY & ~(unsigned)SIM_FS_READ, SIM_FS_ANY};
    struct sim_process *p = cluster_host(f->cluster, host);
    if (!sim_process_running(p)) {
        return false; /* assume an operator checks the disk before startup */
    }
    unsigned kind = kinds[rng_range(&f->rng, 0, sizeof kinds / sizeof kinds[0])];
    cluster_note(f->cluster, host, "fault: upcoming disk operation will fail");
    sim_fs_fail(sim_process_disk(p), kind, rng_range(&f->rng, 1, 8), ERR_IO);
    faults_schedule(f, faults_random_duration(f) + f->plan.unit_us, faults_on_boot, host);
    return true;
}

static void on_disk_space(void *ctx, uint64_t arg)
{
    struct faults *f = ctx;
    if (faults_round_is_current(f, arg)) {
        sim_fs_set_capacity(sim_process_disk(faults_host(f, arg)), UINT64_MAX);
        faults_on_boot(ctx, arg);
    }
}

bool fault_disk_full(struct faults *f, uint32_t host)
{
    struct sim_fs *fs = sim_process_disk(cluster_host(f->cluster, host));
    cluster_note(f->cluster, host, "fault: disk full");
    /* Segments are preallocated, so the fault triggers on a later allocation. */
    uint64_t free_bytes =
        rng_chance(&f->rng, 0.5) ? 0 : rng_range(&f->rng, 0, 2 * f->plan.segment_bytes);
    sim_fs_set_capacity(fs, sim_fs_used_bytes(fs) + free_bytes);
    faults_schedule(f, faults_random_duration(f) * 4, on_disk_space, host);
    return true;
}

bool fault_torn_write(struct faults *f, uint32_t host)
{
    struct sim_process *p = cluster_host(f->cluster, host);
    if (!sim_process_running(p)) {
        return false;
    }
    cluster_note(f->cluster, host, "fault: power loss during the next write");
    enum err e = sim_disk_fault(p, &(struct sim_disk_fault){.kind = SIM_DISK_TORN}, NULL);
    ASSERT(e == ERR_OK);
    faults_schedule(f, faults_random_duration(f) + f->plan.unit_us, faults_on_boot, host);
    return true;
}

bool fault_lost_names(struct faults *f, uint32_t host)
{
    sim_fs_drop_unsynced_names(sim_process_disk(cluster_host(f->cluster, host)));
    return fault_crash_host(f, host);
}
