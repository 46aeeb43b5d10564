/* Computes the disk contents after a crash. */
#include <stdlib.h>

#include "base/alloc.h"
#include "base/min.h"
#include "sim/fs/internal.h"

enum { SECTOR = 512 };

/* The effect of a host crash on an unsynced change of a file's contents or size. */
enum fate { FATE_KEPT, FATE_TORN, FATE_DROPPED, FATES };

static void invalidate_handles(struct sim_fs *fs)
{
    struct fs_file *file;
    LIST_FOREACH (file, &fs->files, link) {
        if (file->inode->locked_by == file) {
            file->inode->locked_by = NULL;
        }
    }
    fs->epoch++;
    fs->stop_at = NEVER;
}

void sim_fs_crash_process(struct sim_fs *fs)
{
    sim_fs_job_interrupt(fs);
    invalidate_handles(fs);
}

static const struct fs_change *first_name_change(const struct sim_fs *fs)
{
    const struct fs_change *c;
    TAILQ_FOREACH (c, &fs->changes, link) {
        if (!sim_fs_change_is_data(c)) {
            return c;
        }
    }
    return NULL;
}

/* Returns the directory of a name, or "." for the root. The caller must free it. */
static char *copy_dir_of(const char *name)
{
    size_t length = sim_fs_dir_length(name);
    if (length == 0) {
        return alloc_string(".");
    }
    char *dir = alloc_string(name);
    dir[length] = 0;
    return dir;
}

/* Keeps a random prefix of a directory's unsynced changes, undoes the others, and frees the records
 * of all of them. */
static void crash_names(struct sim_fs *fs, const char *dir)
{
    uint64_t count = 0;
    struct fs_change *c, *previous;
    TAILQ_FOREACH (c, &fs->changes, link) {
        if (!sim_fs_change_is_data(c) && sim_fs_in_dir(c->from, dir)) {
            count++;
        }
    }
    uint64_t keep = fs->lose_names ? 0 : rng_range(&fs->rng, 0, count + 1);
    for (c = TAILQ_LAST(&fs->changes, change_list); c != NULL; c = previous) {
        previous = TAILQ_PREV(c, change_list, link);
        if (sim_fs_change_is_data(c) || !sim_fs_in_dir(c->from, dir)) {
            continue;
        }
        if (count > keep) {
            sim_fs_change_undo(fs, c);
        }
        count--;
        sim_fs_change_free(fs, c);
    }
}

/* Reapplies part of an undone write: either a prefix or a random set of its sectors. A change of
 * size is atomic, so it is reapplied in full. */
static void tear_write(struct sim_fs *fs, struct fs_change *c)
{
    if (c->kind == CHANGE_SIZE) {
        sim_fs_change_redo(c);
        return;
    }
    if (rng_chance(&fs->rng, 0.5)) {
        sim_fs_change_redo_part(c, 0, rng_range(&fs->rng, 0, c->length + 1));
        return;
    }
    uint64_t at = 0;
    while (at < c->length) {
        uint64_t part = min_u64(SECTOR - (c->offset + at) % SECTOR, c->length - at);
        if (rng_chance(&fs->rng, 0.5)) {
            sim_fs_change_redo_part(c, at, part);
        }
        at += part;
    }
}

/* Returns the files to their durable contents, and then decides the fate of each change, oldest
 * first. The list must contain no directory changes. */
static void crash_data(struct sim_fs *fs)
{
    struct fs_change *c;
    TAILQ_FOREACH_REVERSE(c, &fs->changes, change_list, link)
    {
        sim_fs_change_undo(fs, c);
    }
    while ((c = TAILQ_FIRST(&fs->changes)) != NULL) {
        /* sim_fs_job_interrupt() has already cut a write that sim_fs_tear() asked for. */
        const enum fate fate = c->torn ? FATE_KEPT : (enum fate)rng_range(&fs->rng, 0, FATES);
        if (fate == FATE_KEPT) {
            sim_fs_change_redo(c);
        } else if (fate == FATE_TORN) {
            tear_write(fs, c);
        }
        sim_fs_change_free(fs, c);
    }
}

/* Removes files whose directory was lost. */
static void drop_orphans(struct sim_fs *fs)
{
    size_t i = 0;
    while (i < fs->names_count) {
        if (sim_fs_dir_exists(fs, fs->names[i].text)) {
            i++;
        } else {
            sim_fs_inode_unref(sim_fs_name_take(fs, fs->names[i].text));
        }
    }
}

void sim_fs_crash_host(struct sim_fs *fs)
{
    sim_fs_job_interrupt(fs);
    const struct fs_change *c;
    while ((c = first_name_change(fs)) != NULL) {
        char *dir = copy_dir_of(c->from);
        crash_names(fs, dir);
        free(dir);
    }
    fs->lose_names = false;
    drop_orphans(fs);
    crash_data(fs);
    invalidate_handles(fs);
}
