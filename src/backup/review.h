/* Finds the parts of a restored state that an operator should review before starting the node,
 * because a restore undoes everything that happened to them after the backup. */
#ifndef MK_BACKUP_REVIEW_H
#define MK_BACKUP_REVIEW_H

#include "base/bytes.h"
#include "base/err.h"

struct state;

struct restore_review {
    /* Comma-separated names of the users whose tokens the restore makes valid again. */
    struct buffer users;
    struct buffer jobs;   /* Comma-separated names of the cron jobs. */
    uint64_t tasks_count; /* Number of unfinished tasks in all queues. */
    bool was_restored;    /* An earlier call had already restored this backup. */
};

/* Fills in a zeroed review. Errors: INVALID, or any error from machines_query(). */
enum err restore_review_build(struct state *state, struct restore_review *out,
                              struct errmsg *errmsg);
void restore_review_close(struct restore_review *review);

#endif
