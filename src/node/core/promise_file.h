/* The file "promise" is the promise record of raft/lease.c: the longest duration of a promise that
 * may be in effect. The Raft core decides what it contains, and this module reads and writes it.
 *
 * If the file is damaged or missing, that duration is unknown, and the node assumes the longest one.
 * An operator who has stopped all nodes can replace the contents with the word "expired". */
#ifndef MK_NODE_CORE_PROMISE_FILE_H
#define MK_NODE_CORE_PROMISE_FILE_H

#include "node/node.h"

/* The disk thread owns a job while it runs. */
struct promise_job {
    struct executor_job job; /* Must be first. */
    struct node *n;
    bool is_pending; /* From the request until the end of the last attempt. */
    uint64_t duration_us;
    enum err result;
};

struct promise_file {
    uint64_t recorded_us; /* Duration in the file, or 0 if it has none. */
    uint64_t promised_us; /* Duration that the quiet period has to cover. */
    /* Why the duration is unknown, such as "damaged", or NULL. Static. */
    const char *defect;
    enum err write_error;      /* Result of the last write. */
    uint64_t retry_us;         /* Time to repeat a failed write, or UINT64_MAX. */
    struct promise_job update; /* Writes the duration that the core has requested. */
    struct promise_job repair; /* Restores recorded_us. */
};

/* Reads the file, and blocks. Errors: NOT_FOUND, CORRUPT, and those of the file system. */
enum err promise_file_read(const struct fs_port *fs, uint64_t *duration_us);
/* Replaces the file durably, and blocks. Errors: same as small_file_replace(). */
enum err promise_file_write(const struct fs_port *fs, uint64_t duration_us, struct errmsg *errmsg);

/* What the recovery of the data directory has found. */
struct promise_history {
    bool may_have_promised;
    uint32_t cluster_version; /* Highest version in the snapshot and the log. */
};

/* Initializes n->promise_file after the members have been recovered, and creates the file if the
 * node has made no promise yet. Blocks. Errors: BUSY, and those of promise_file_write(). */
enum err promise_file_open(struct node *n, struct promise_history history, struct errmsg *errmsg);
/* Executes raft_effects.record_us in the background. */
void promise_file_record(struct node *n, uint64_t duration_us);
/* Writes the file again in the background if it has been damaged or deleted. */
void promise_file_refresh(struct node *n);
uint64_t promise_file_deadline(const struct node *n);
void promise_file_tick(struct node *n, uint64_t now_us);

#endif
