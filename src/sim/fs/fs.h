/* In-memory struct fs_port for one simulated node. It provides exactly the durability guarantees of
 * port/fs.h.
 *
 * On a host crash, each unsynced write is independently kept, dropped or torn (truncated at any
 * byte, or missing arbitrary 512-byte sectors). In each directory, a random prefix of the unsynced
 * changes survives, as in a journaling file system. A process crash loses no data but invalidates
 * open files and locks.
 *
 * After a failed sync, the affected data stays readable and later syncs succeed, but the data is
 * not made durable unless it is rewritten, as on Linux.
 *
 * The executor runs a whole disk job at its start time. A crash between sim_fs_job_begin() and
 * sim_fs_job_end() therefore rolls back to a random operation within the job, which may be
 * partially applied.
 *
 * Files are sparse: a page is allocated on its first nonzero write. */
#ifndef MK_SIM_FS_FS_H
#define MK_SIM_FS_FS_H

#include <stdbool.h>
#include <stdint.h>

#include "base/err.h"
#include "port/fs.h"

struct sim_fs;

/* Creates a disk. path is returned by fs_vtable.path(), and seed determines crash behavior. */
struct sim_fs *sim_fs_new(uint64_t seed, const char *path);
/* Frees the disk and all open file handles. Accepts NULL. */
void sim_fs_free(struct sim_fs *fs);

/* The returned port is valid until fs is freed. */
const struct fs_port *sim_fs_port(struct sim_fs *fs);

/* Bracket a disk job. Call begin before run(), and end when done() is due. */
void sim_fs_job_begin(struct sim_fs *fs);
void sim_fs_job_end(struct sim_fs *fs);
/* Keeps a crash from rolling back what the running job, if any, has done so far. */
void sim_fs_job_keep(struct sim_fs *fs);

/* Simulate a process or host crash. Open files return ERR_IO afterward but should still be closed.
 * A running job is aborted; do not call sim_fs_job_end(). */
void sim_fs_crash_process(struct sim_fs *fs);
void sim_fs_crash_host(struct sim_fs *fs);

/* ---- faults --------------------------------------------------------------------------------- */

enum sim_fs_kind {
    SIM_FS_READ = 1 << 0,
    SIM_FS_WRITE = 1 << 1,
    SIM_FS_SYNC = 1 << 2,
    SIM_FS_ALLOCATE = 1 << 3, /* allocate and truncate */
    SIM_FS_NAMES = 1 << 4,    /* create, rename, remove and mkdir */
    SIM_FS_SYNC_DIR = 1 << 5,
    SIM_FS_ANY = (1 << 6) - 1,
};

/* Fails the nth upcoming operation of these kinds (1 = next) with err. A failed write may be
 * partially applied. Overrides any earlier call. */
void sim_fs_fail(struct sim_fs *fs, unsigned kinds, uint64_t nth, enum err err);
/* Makes all subsequent reads fail with ERR_IO. */
void sim_fs_fail_reads(struct sim_fs *fs);
/* Makes the disk fail after the given number of additional mutating operations. All later
 * operations return ERR_IO until a crash. If the first operation to fail is a write, it may be
 * partially applied. */
void sim_fs_stop_after(struct sim_fs *fs, uint64_t operations);
/* Limits the total size of all files. UINT64_MAX means unlimited. */
void sim_fs_set_capacity(struct sim_fs *fs, uint64_t capacity_bytes);
/* Makes the next host crash drop all unsynced directory changes. */
void sim_fs_drop_unsynced_names(struct sim_fs *fs);
/* Clears all of the faults above. */
void sim_fs_heal(struct sim_fs *fs);
/* While suspended, the faults above do not affect operations, and remain pending. */
void sim_fs_suspend_faults(struct sim_fs *fs, bool is_suspended);
/* Makes the upcoming crash tear the running job's last write. Returns false if the job has not
 * written anything. */
bool sim_fs_tear(struct sim_fs *fs);
/* XORs one stored byte with mask. Returns false if the file or offset does not exist. */
bool sim_fs_flip(struct sim_fs *fs, const char *name, uint64_t offset_bytes, uint8_t mask);
/* Returns true if sim_fs_flip() has ever succeeded. */
bool sim_fs_was_flipped(const struct sim_fs *fs);
/* Returns the file size excluding trailing zeros, or 0 if the file does not exist. */
uint64_t sim_fs_written_bytes(const struct sim_fs *fs, const char *name);

/* Returns the total number of mutating operations. */
uint64_t sim_fs_operations(const struct sim_fs *fs);
/* Returns the total number of successful file syncs. */
uint64_t sim_fs_syncs(const struct sim_fs *fs);
uint64_t sim_fs_used_bytes(const struct sim_fs *fs);
/* Counts of injected faults that were triggered. */
struct sim_fs_fault_stats {
    uint64_t failed;   /* operations failed by injection */
    uint64_t no_space; /* operations failed for lack of space */
};
struct sim_fs_fault_stats sim_fs_fault_stats(const struct sim_fs *fs);

#endif
