/* Undo log of unsynced changes. */
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/min.h"
#include "sim/fs/internal.h"

struct fs_change *sim_fs_change_add(struct sim_fs *fs, struct fs_change content)
{
    struct fs_change *c = NEW(struct fs_change);
    *c = content;
    c->operation = fs->operations;
    c->synced_by = NEVER;
    sim_fs_inode_ref(c->inode);
    TAILQ_INSERT_TAIL(&fs->changes, c, link);
    return c;
}

void sim_fs_change_free(struct sim_fs *fs, struct fs_change *c)
{
    TAILQ_REMOVE(&fs->changes, c, link);
    sim_fs_inode_unref(c->inode);
    sim_fs_inode_unref(c->displaced);
    free(c->data);
    free(c->from);
    free(c->to);
    free(c);
}

bool sim_fs_change_is_data(const struct fs_change *c)
{
    return c->kind == CHANGE_WRITE || c->kind == CHANGE_SIZE;
}

void sim_fs_change_exchange(struct fs_change *c, uint64_t at, uint64_t size)
{
    if (c->data == NULL || size == 0) {
        return;
    }
    uint8_t *here = alloc_bytes(size);
    sim_fs_inode_get(c->inode, c->offset + at, here, size);
    sim_fs_inode_put(c->inode, c->offset + at, c->data + at, size);
    memcpy(c->data + at, here, size);
    free(here);
}

void sim_fs_change_undo(struct sim_fs *fs, struct fs_change *c)
{
    switch (c->kind) {
    case CHANGE_WRITE:
    case CHANGE_SIZE:
        sim_fs_change_exchange(c, 0, c->length);
        c->inode->size = c->old_size;
        break;
    case CHANGE_CREATE:
        sim_fs_inode_unref(sim_fs_name_take(fs, c->from));
        break;
    case CHANGE_REMOVE:
        sim_fs_name_add_take(fs, c->from, sim_fs_inode_ref(c->inode));
        break;
    case CHANGE_RENAME:
        sim_fs_name_add_take(fs, c->from, sim_fs_name_take(fs, c->to));
        if (c->displaced != NULL) {
            sim_fs_name_add_take(fs, c->to, sim_fs_inode_ref(c->displaced));
        }
        break;
    }
}

void sim_fs_change_redo_part(struct fs_change *c, uint64_t at, uint64_t size)
{
    sim_fs_change_exchange(c, at, size);
    uint64_t end = c->offset + at + size;
    if (c->kind == CHANGE_WRITE && size > 0 && c->inode->size < end) {
        c->inode->size = end;
    }
}

void sim_fs_change_redo(struct fs_change *c)
{
    sim_fs_change_redo_part(c, 0, c->length);
    if (c->kind == CHANGE_SIZE) {
        c->inode->size = c->new_size;
    }
}

/* Changes that a failed sync has dropped stay in the list while later changes of the same file
 * become durable. Updates those older records so that undoing them cannot revert the size or the
 * bytes that are now durable. */
static void protect_durable_range(struct sim_fs *fs, const struct fs_change *durable)
{
    struct fs_change *c;
    TAILQ_FOREACH (c, &fs->changes, link) {
        if (c == durable) {
            return;
        }
        if (c->inode != durable->inode || !sim_fs_change_is_data(c)) {
            continue;
        }
        c->old_size = durable->new_size;
        /* A write that a failed sync has dropped cannot reappear beyond a durable truncation. */
        if (c->kind == CHANGE_WRITE && c->offset + c->length > durable->new_size) {
            c->length = c->offset < durable->new_size ? durable->new_size - c->offset : 0;
        }
        if (c->data == NULL) {
            continue;
        }
        uint64_t lo = max_u64(c->offset, durable->offset);
        uint64_t hi = min_u64(c->offset + c->length, durable->offset + durable->length);
        if (lo < hi) {
            sim_fs_inode_get(c->inode, lo, c->data + (lo - c->offset), hi - lo);
        }
    }
}

void sim_fs_change_make_durable(struct sim_fs *fs, struct fs_change *c)
{
    if (sim_fs_change_is_data(c)) {
        protect_durable_range(fs, c);
    }
    sim_fs_change_free(fs, c);
}
