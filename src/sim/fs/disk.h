/* Named disk faults for scenarios, built on fs.h (contents) and sim_executor.h (timing). */
#ifndef MK_SIM_FS_DISK_H
#define MK_SIM_FS_DISK_H

#include <stdbool.h>
#include <stdint.h>

#include "base/err.h"
#include "sim/process/process.h"

/* clang-format off */
#define SIM_DISK_KIND_TABLE(X)                                                                     \
    X(OK, ok)                   /* clear all faults except flipped bits */          \
    X(SLOW, slow)               /* each job takes slower_us longer */                              \
    X(STALL, stall)             /* no job completes for slower_us */                   \
    X(FSYNC_FAIL, fsync_fail)   /* the next sync of a file fails with EIO */                       \
    X(WRITE_FAIL, write_fail)   /* the next write fails with EIO, possibly partway */       \
    X(READ_FAIL, read_fail)     /* every read fails with EIO */                                    \
    X(TORN, torn)               /* the host loses power in the middle of the next write */         \
    X(LOST_NAMES, lost_names)   /* the next power loss drops unsynced directory changes */  \
    X(FULL, full)               /* ENOSPC once free_bytes more are written */                      \
    X(FLIP, flip)               /* flip one bit in a file */
/* clang-format on */

enum sim_disk_kind {
#define X(name, text) SIM_DISK_##name,
    SIM_DISK_KIND_TABLE(X)
#undef X
        SIM_DISK_KINDS
};

/* Returns SIM_DISK_KINDS if the name is unknown. */
enum sim_disk_kind sim_disk_kind_by_name(const char *name);

struct sim_disk_fault {
    enum sim_disk_kind kind;
    bool script_disk;    /* target the script disk (sim_files.h); invalid for torn and flip */
    uint64_t slower_us;  /* slow and stall: 0 selects SIM_DISK_SLOWER_US */
    uint64_t free_bytes; /* full */
    const char *file; /* flip: a path, or "log" (default) or "snapshot" for the newest such file */
    uint64_t offset_bytes; /* flip: 0 selects the middle of the written data */
};
enum { SIM_DISK_SLOWER_US = 100000, SIM_DISK_NAME_BYTES = 128 };

/* Resolves "log" or "snapshot" to the newest such file, or "" if none exists. NULL means "log".
 * Other names are copied unchanged. */
void sim_disk_find(struct sim_fs *fs, const char *file, char out[SIM_DISK_NAME_BYTES]);

/* Injects a fault. SIM_DISK_OK applies to both disks. Errors: NOT_FOUND (no such file or offset to
 * flip), INVALID. */
enum err sim_disk_fault(struct sim_process *p, const struct sim_disk_fault *fault,
                        struct errmsg *errmsg);

#endif
