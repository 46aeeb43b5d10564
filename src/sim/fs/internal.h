/* Simulated disk internals.
 *
 *   fs.c: lifecycle, fault injection and counters
 *   port.c: struct fs_port operations
 *   inode.c: file contents
 *   names.c: directory entries
 *   change.c: undo log of unsynced changes
 *   job.c: rollback within the running job
 *   crash.c: crash simulation
 *
 * Inodes and names hold the state visible to a running process. A crash undoes some of the unsynced
 * changes. */
#ifndef MK_SIM_FS_INTERNAL_H
#define MK_SIM_FS_INTERNAL_H

#include <stddef.h>
#include <sys/queue.h>

#include "base/rng.h"
#include "sim/fs/fs.h"

#define NEVER UINT64_MAX

struct inode {
    uint64_t size;
    uint8_t **pages; /* NULL pages and bytes past size read as zero */
    size_t pages_count;
    uint32_t references; /* references from directory entries, open files and changes */
    const struct fs_file *locked_by;
};

struct name {
    char *text;
    struct inode *inode; /* NULL: a directory */
};

struct fs_file {
    struct sim_fs *fs;
    struct inode *inode;
    bool writable;
    bool uncached;  /* FS_UNCACHED */
    uint64_t epoch; /* fs->epoch at open time */
    LIST_ENTRY(fs_file) link;
};

/* Undo record of an unsynced change. */
struct fs_change {
    TAILQ_ENTRY(fs_change) link;
    enum { CHANGE_WRITE, CHANGE_SIZE, CHANGE_CREATE, CHANGE_RENAME, CHANGE_REMOVE } kind;
    uint64_t operation;  /* number of the operation that made this change, counted from 1 */
    uint64_t synced_by;  /* operation in the running job that synced this change, or NEVER */
    struct inode *inode; /* affected inode; NULL for mkdir and RENAME */
    /* WRITE and SIZE: */
    bool lost;       /* dropped by a failed sync, so later syncs skip it */
    bool in_device;  /* overwrite that has bypassed the page cache, so any sync flushes it */
    bool torn;       /* partial write that must survive the crash */
    uint64_t offset; /* range of the affected bytes */
    uint64_t length;
    /* The old bytes while the change is applied, and the new bytes while it is undone. NULL if they
     * are identical. */
    uint8_t *data;
    uint64_t old_size, new_size; /* size of the file */
    /* CREATE and REMOVE use from. RENAME also uses to and the inode it replaced. */
    char *from, *to;
    struct inode *displaced;
};

struct sim_fs {
    struct fs_port port;
    char *path;
    struct rng rng;
    struct name *names; /* sorted */
    size_t names_count;
    LIST_HEAD(, fs_file) files;
    TAILQ_HEAD(change_list, fs_change) changes; /* oldest first */
    uint64_t epoch;      /* number of crashes; files opened in an earlier epoch are invalid */
    uint64_t operations; /* mutating operations, including failed ones */
    uint64_t syncs;      /* successful syncs */
    struct sim_fs_fault_stats fault_stats;
    bool in_job;
    uint64_t job_start; /* operation count at job start */

    /* Pending faults; see fs.h. */
    bool faults_suspended;
    unsigned fail_kinds; /* these three are the arguments of sim_fs_fail() */
    uint64_t fail_nth;   /* counts down; 0: none */
    enum err fail_err;
    bool unreadable;   /* every read fails */
    uint64_t stop_at;  /* operation count at which the disk fails, or NEVER */
    uint64_t capacity; /* in bytes; NEVER: unlimited */
    bool lose_names;   /* the next host crash drops all unsynced directory changes */
    bool tear;         /* the upcoming crash tears the last write */
    bool flipped;      /* see sim_fs_was_flipped() */
};

/* ---- the port ------------------------------------------------------------------------------- */

extern const struct fs_vtable sim_fs_vtable;

/* ---- faults --------------------------------------------------------------------------------- */

struct operation_fault {
    enum err err;    /* ERR_OK if the operation may proceed */
    bool is_partial; /* the failed operation takes partial effect */
};

/* Counts an operation and returns the fault that is injected into it. */
struct operation_fault sim_fs_begin_operation(struct sim_fs *fs, enum sim_fs_kind kind);

/* ---- file contents --------------------------------------------------------------------------- */

/* Both accept NULL. */
struct inode *sim_fs_inode_ref(struct inode *inode);
void sim_fs_inode_unref(struct inode *inode);

/* Read or write size bytes at offset. Holes read as zero. Writing does not update inode->size. */
void sim_fs_inode_get(const struct inode *inode, uint64_t offset, uint8_t *out, uint64_t size);
void sim_fs_inode_put(struct inode *inode, uint64_t offset, const uint8_t *data, uint64_t size);
/* Returns true if no page in the range is allocated. */
bool sim_fs_inode_is_hole(const struct inode *inode, uint64_t offset, uint64_t size);
bool sim_fs_all_zero(const uint8_t *data, size_t size);

/* ---- names ---------------------------------------------------------------------------------- */

/* Returns the directory entry, or NULL. Valid until a name is added or removed. */
struct name *sim_fs_name_find(const struct sim_fs *fs, const char *text);
/* Adds a name and takes ownership of the caller's inode reference. */
void sim_fs_name_add_take(struct sim_fs *fs, const char *text, struct inode *inode);
/* Removes a name and transfers its inode reference to the caller. */
struct inode *sim_fs_name_take(struct sim_fs *fs, const char *text);

/* Length of the directory part: 3 for "wal/x", 0 for "x". */
size_t sim_fs_dir_length(const char *name);
/* Returns true if name is in dir. The root is ".". */
bool sim_fs_in_dir(const char *name, const char *dir);
/* Returns true if the parent directory of name exists. */
bool sim_fs_dir_exists(const struct sim_fs *fs, const char *name);

/* ---- changes -------------------------------------------------------------------------------- */

/* Appends an undo record. Takes ownership of its buffers and acquires a reference to its inode. */
struct fs_change *sim_fs_change_add(struct sim_fs *fs, struct fs_change content);
void sim_fs_change_free(struct sim_fs *fs, struct fs_change *c);
/* Returns true for a content or size change, false for a directory change. */
bool sim_fs_change_is_data(const struct fs_change *c);

/* Swaps [at, at + size) of the saved bytes with the file contents. */
void sim_fs_change_exchange(struct fs_change *c, uint64_t at, uint64_t size);
/* Undoes a change. Changes must be undone in reverse order. */
void sim_fs_change_undo(struct sim_fs *fs, struct fs_change *c);
/* Reapply an undone data change, either fully or for [at, at + size). */
void sim_fs_change_redo(struct fs_change *c);
void sim_fs_change_redo_part(struct fs_change *c, uint64_t at, uint64_t size);
/* Makes the change permanent and frees its undo record. */
void sim_fs_change_make_durable(struct sim_fs *fs, struct fs_change *c);

/* ---- running job ----------------------------------------------------------------------------- */

/* Marks a change as synced. Within a job, it becomes durable only if the job reaches this
 * operation. */
void sim_fs_job_synced(struct sim_fs *fs, struct fs_change *c);
/* Rolls the running job, if any, back to a random point. */
void sim_fs_job_interrupt(struct sim_fs *fs);

#endif
