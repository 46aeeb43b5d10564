/* Tracks the running disk job. Its syncs take effect on completion; an earlier crash rolls back to
 * a point within the job. */
#include "base/assert.h"
#include "sim/fs/internal.h"

/* Makes the changes durable that were synced by an operation numbered `upto` or lower. Later syncs
 * count as not having happened. */
static void commit_synced(struct sim_fs *fs, uint64_t upto)
{
    struct fs_change *c, *next;
    for (c = TAILQ_FIRST(&fs->changes); c != NULL; c = next) {
        next = TAILQ_NEXT(c, link);
        if (c->synced_by <= upto) {
            sim_fs_change_make_durable(fs, c);
        } else {
            c->synced_by = NEVER;
        }
    }
}

void sim_fs_job_begin(struct sim_fs *fs)
{
    ASSERT(!fs->in_job);
    fs->in_job = true;
    fs->job_start = fs->operations;
}

void sim_fs_job_end(struct sim_fs *fs)
{
    ASSERT(fs->in_job);
    fs->in_job = false;
    commit_synced(fs, fs->operations);
}

void sim_fs_job_keep(struct sim_fs *fs)
{
    if (fs->in_job) {
        sim_fs_job_end(fs);
        sim_fs_job_begin(fs);
        fs->tear = false;
    }
}

void sim_fs_job_synced(struct sim_fs *fs, struct fs_change *c)
{
    if (c->synced_by != NEVER) {
        return;
    }
    if (fs->in_job) {
        c->synced_by = fs->operations;
    } else {
        sim_fs_change_make_durable(fs, c);
    }
}

/* Returns the job's last write that can be torn, or NULL. */
static const struct fs_change *last_write(const struct sim_fs *fs)
{
    const struct fs_change *c;
    TAILQ_FOREACH_REVERSE(c, &fs->changes, change_list, link)
    {
        if (c->operation <= fs->job_start) {
            break;
        }
        if (c->kind == CHANGE_WRITE && c->data != NULL && c->length > 1) {
            return c;
        }
    }
    return NULL;
}

bool sim_fs_tear(struct sim_fs *fs)
{
    fs->tear = fs->in_job && last_write(fs) != NULL;
    return fs->tear;
}

/* Reapplies a random prefix of an undone write. If it must be torn, the prefix is neither empty nor
 * complete. */
static void redo_prefix(struct sim_fs *fs, struct fs_change *c, bool must_tear)
{
    c->torn = must_tear;
    c->length =
        must_tear ? rng_range(&fs->rng, 1, c->length) : rng_range(&fs->rng, 0, c->length + 1);
    sim_fs_change_redo(c);
    c->new_size = c->inode->size;
}

void sim_fs_job_interrupt(struct sim_fs *fs)
{
    bool tear = fs->tear;
    fs->tear = false;
    if (!fs->in_job) {
        return;
    }
    /* The operations through `upto` have completed, the next one was in progress, and the others
     * never began. */
    uint64_t upto = tear ? last_write(fs)->operation - 1
                         : rng_range(&fs->rng, fs->job_start, fs->operations + 1);
    struct fs_change *c, *previous;
    for (c = TAILQ_LAST(&fs->changes, change_list); c != NULL; c = previous) {
        previous = TAILQ_PREV(c, change_list, link);
        if (c->operation <= upto) {
            break;
        }
        sim_fs_change_undo(fs, c);
        if (c->operation == upto + 1 && c->kind == CHANGE_WRITE && c->data != NULL) {
            redo_prefix(fs, c, tear);
        } else {
            sim_fs_change_free(fs, c);
        }
    }
    commit_synced(fs, upto);
    fs->in_job = false;
}
