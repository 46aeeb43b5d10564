/* A small file that preserves a diagnosis of this node across restarts. Private to src/node.
 *
 * The file contains the member ID and a nonzero number. `recover` assigns a new ID, which
 * invalidates the file. */
#ifndef MK_NODE_CORE_MARKER_H
#define MK_NODE_CORE_MARKER_H

#include "node/node.h"

struct marker {
    struct node *n;
    const char *name;
    uint64_t value;    /* 0 if the file does not exist. */
    uint64_t retry_us; /* Time to repeat a failed write, or UINT64_MAX. */
    bool is_saving;    /* While set, the disk thread owns the remaining fields. */
    struct executor_job job;
    uint64_t job_value;
    enum err job_result;
};

/* Reads the file. A damaged file still proves the diagnosis, and is rewritten with the value
 * `fallback`. name must be static. Blocks. Errors: BUSY. */
enum err marker_open(struct marker *m, struct node *n, const char *name, uint64_t fallback,
                     struct errmsg *errmsg);
/* Writes the file again if it should exist, in case it has been damaged or deleted. */
void marker_refresh(struct marker *m);
/* Changes the value at once and the file in the background. 0 removes the file. */
void marker_set(struct marker *m, uint64_t value);
/* Must be called at retry_us. */
void marker_tick(struct marker *m, uint64_t now_us);

#endif
