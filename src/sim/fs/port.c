/* struct fs_port operations. Each mutation adds an undo record. */
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "sim/fs/internal.h"

/* Returns false if the file was opened before the last crash. */
static bool is_usable(const struct fs_file *file)
{
    return file->epoch == file->fs->epoch;
}

static enum err create_file(struct sim_fs *fs, const char *name)
{
    if (!sim_fs_dir_exists(fs, name)) {
        return ERR_NOT_FOUND;
    }
    enum err err = sim_fs_begin_operation(fs, SIM_FS_NAMES).err;
    if (err != ERR_OK) {
        return err;
    }
    struct inode *inode = NEW(struct inode);
    sim_fs_name_add_take(fs, name, sim_fs_inode_ref(inode));
    sim_fs_change_add(
        fs, (struct fs_change){.kind = CHANGE_CREATE, .inode = inode, .from = alloc_string(name)});
    return ERR_OK;
}

static enum err fs_open(void *ctx, const char *name, unsigned flags, struct fs_file **out)
{
    struct sim_fs *fs = ctx;
    struct name *found = sim_fs_name_find(fs, name);
    if (found != NULL && (flags & FS_CREATE) != 0 && (flags & FS_EXCLUSIVE) != 0) {
        return ERR_EXISTS;
    }
    if (found == NULL) {
        enum err err = (flags & FS_CREATE) != 0 ? create_file(fs, name) : ERR_NOT_FOUND;
        if (err != ERR_OK) {
            return err;
        }
        found = sim_fs_name_find(fs, name);
    }
    if (found->inode == NULL) {
        return ERR_IO; /* a directory */
    }
    struct fs_file *file = NEW(struct fs_file);
    *file = (struct fs_file){.fs = fs,
                             .inode = sim_fs_inode_ref(found->inode),
                             .writable = (flags & FS_WRITE) != 0,
                             .uncached = (flags & FS_UNCACHED) != 0,
                             .epoch = fs->epoch};
    LIST_INSERT_HEAD(&fs->files, file, link);
    *out = file;
    return ERR_OK;
}

static void fs_close(struct fs_file *file)
{
    if (file->inode->locked_by == file) {
        file->inode->locked_by = NULL;
    }
    LIST_REMOVE(file, link);
    sim_fs_inode_unref(file->inode);
    free(file);
}

static enum err fs_read(struct fs_file *file, uint64_t offset, void *out, size_t size, size_t *got)
{
    *got = 0;
    enum err err = is_usable(file) ? sim_fs_begin_operation(file->fs, SIM_FS_READ).err : ERR_IO;
    if (err != ERR_OK) {
        return err;
    }
    uint64_t end = file->inode->size;
    uint64_t available = offset < end ? end - offset : 0;
    *got = available < size ? (size_t)available : size;
    sim_fs_inode_get(file->inode, offset, out, *got);
    return ERR_OK;
}

static bool has_capacity(const struct fs_file *file, uint64_t new_size)
{
    const struct sim_fs *fs = file->fs;
    if (new_size <= file->inode->size || fs->capacity == NEVER || fs->faults_suspended) {
        return true;
    }
    uint64_t used = sim_fs_used_bytes(fs);
    return used <= fs->capacity && new_size - file->inode->size <= fs->capacity - used;
}

static void write_bytes(struct fs_file *file, uint64_t offset, const uint8_t *data, uint64_t size)
{
    struct inode *inode = file->inode;
    uint64_t end = offset + size;
    uint64_t new_size = inode->size > end ? inode->size : end;
    struct fs_change change = {.kind = CHANGE_WRITE,
                               .inode = inode,
                               .in_device = file->uncached && new_size == inode->size,
                               .offset = offset,
                               .length = size,
                               .old_size = inode->size,
                               .new_size = new_size};
    /* Zeros over a hole change no bytes, so the undo record needs no copy of them. */
    bool differs = !sim_fs_all_zero(data, size) || !sim_fs_inode_is_hole(inode, offset, size);
    if (differs) {
        change.data = alloc_bytes(size);
        sim_fs_inode_get(inode, offset, change.data, size);
        sim_fs_inode_put(inode, offset, data, size);
    }
    if (differs || new_size > inode->size) {
        sim_fs_change_add(file->fs, change);
        inode->size = new_size;
    }
}

static enum err write_with_faults(struct fs_file *file, uint64_t offset, struct bytes data)
{
    struct sim_fs *fs = file->fs;
    if (!is_usable(file)) {
        return ERR_IO;
    }
    const struct operation_fault fault = sim_fs_begin_operation(fs, SIM_FS_WRITE);
    if (fault.err != ERR_OK) {
        const uint64_t written = fault.is_partial ? rng_range(&fs->rng, 0, data.size + 1) : 0;
        if (written > 0 && has_capacity(file, offset + written)) {
            write_bytes(file, offset, data.data, written);
        }
        return fault.err;
    }
    if (!has_capacity(file, offset + data.size)) {
        fs->fault_stats.no_space++;
        return ERR_NO_SPACE;
    }
    if (data.size > 0) {
        write_bytes(file, offset, data.data, data.size);
    }
    return ERR_OK;
}

static enum err fs_write(struct fs_file *file, uint64_t offset, const struct bytes *chunks,
                         size_t chunks_count)
{
    ASSERT(file->writable);
    /* Do not copy a single chunk: each new node zero-fills megabytes of log segments that way. */
    if (chunks_count == 1) {
        return write_with_faults(file, offset, chunks[0]);
    }
    struct buffer joined = {0};
    for (size_t i = 0; i < chunks_count; i++) {
        buffer_add_bytes(&joined, chunks[i]);
    }
    enum err err = write_with_faults(file, offset, buffer_bytes(&joined));
    buffer_close(&joined);
    return err;
}

/* A failed sync marks the file's unsynced changes as lost, and no later sync makes them durable. */
static enum err fs_sync(struct fs_file *file)
{
    struct sim_fs *fs = file->fs;
    if (!is_usable(file)) {
        return ERR_IO;
    }
    const enum err err = sim_fs_begin_operation(fs, SIM_FS_SYNC).err;
    struct fs_change *c, *next;
    for (c = TAILQ_FIRST(&fs->changes); c != NULL; c = next) {
        next = TAILQ_NEXT(c, link);
        const bool is_flushed = c->inode == file->inode || c->in_device;
        if (!is_flushed || !sim_fs_change_is_data(c) || c->lost) {
            continue;
        }
        if (err == ERR_OK) {
            sim_fs_job_synced(fs, c);
        } else if (c->synced_by == NEVER) {
            c->lost = true;
        }
    }
    if (err == ERR_OK) {
        fs->syncs++;
    }
    return err;
}

static enum err resize(struct fs_file *file, uint64_t size, bool may_shrink)
{
    struct inode *inode = file->inode;
    ASSERT(file->writable);
    enum err err = is_usable(file) ? sim_fs_begin_operation(file->fs, SIM_FS_ALLOCATE).err : ERR_IO;
    if (err != ERR_OK) {
        return err;
    }
    if (size == inode->size || (size < inode->size && !may_shrink)) {
        return ERR_OK;
    }
    if (!has_capacity(file, size)) {
        file->fs->fault_stats.no_space++;
        return ERR_NO_SPACE;
    }
    struct fs_change change = {.kind = CHANGE_SIZE,
                               .inode = inode,
                               .offset = size,
                               .old_size = inode->size,
                               .new_size = size};
    if (size < inode->size && !sim_fs_inode_is_hole(inode, size, inode->size - size)) {
        change.length = inode->size - size;
        change.data = alloc_zeroed(1, change.length);
    }
    /* Bytes past the end of a file must be zero. The exchange zeroes the bytes that are cut off,
     * and saves them in the undo record. */
    sim_fs_change_exchange(sim_fs_change_add(file->fs, change), 0, change.length);
    inode->size = size;
    return ERR_OK;
}

static enum err fs_truncate(struct fs_file *file, uint64_t size)
{
    return resize(file, size, true);
}

static enum err fs_allocate(struct fs_file *file, uint64_t size)
{
    return resize(file, size, false);
}

static enum err fs_size(struct fs_file *file, uint64_t *out)
{
    *out = file->inode->size;
    return is_usable(file) ? ERR_OK : ERR_IO;
}

static enum err fs_lock(struct fs_file *file)
{
    if (!is_usable(file)) {
        return ERR_IO;
    }
    if (file->inode->locked_by != NULL && file->inode->locked_by != file) {
        return ERR_LOCKED;
    }
    file->inode->locked_by = file;
    return ERR_OK;
}

static enum err fs_rename(void *ctx, const char *from, const char *to)
{
    struct sim_fs *fs = ctx;
    ASSERT(sim_fs_dir_length(from) == sim_fs_dir_length(to) &&
           memcmp(from, to, sim_fs_dir_length(from)) == 0);
    ASSERT(strcmp(from, to) != 0);
    enum err err = sim_fs_begin_operation(fs, SIM_FS_NAMES).err;
    if (err != ERR_OK) {
        return err;
    }
    if (sim_fs_name_find(fs, from) == NULL) {
        return ERR_NOT_FOUND;
    }
    struct fs_change change = {
        .kind = CHANGE_RENAME, .from = alloc_string(from), .to = alloc_string(to)};
    if (sim_fs_name_find(fs, to) != NULL) {
        change.displaced = sim_fs_name_take(fs, to);
    }
    sim_fs_name_add_take(fs, to, sim_fs_name_take(fs, from));
    sim_fs_change_add(fs, change);
    return ERR_OK;
}

static enum err fs_remove(void *ctx, const char *name)
{
    struct sim_fs *fs = ctx;
    enum err err = sim_fs_begin_operation(fs, SIM_FS_NAMES).err;
    if (err != ERR_OK) {
        return err;
    }
    struct name *found = sim_fs_name_find(fs, name);
    if (found == NULL) {
        return ERR_NOT_FOUND;
    }
    ASSERT(found->inode != NULL);
    struct fs_change change = {
        .kind = CHANGE_REMOVE, .inode = found->inode, .from = alloc_string(name)};
    sim_fs_change_add(fs, change);
    sim_fs_inode_unref(sim_fs_name_take(fs, name));
    return ERR_OK;
}

static enum err fs_make_dir(void *ctx, const char *name)
{
    struct sim_fs *fs = ctx;
    ASSERT(sim_fs_dir_length(name) == 0);
    enum err err = sim_fs_begin_operation(fs, SIM_FS_NAMES).err;
    if (err != ERR_OK) {
        return err;
    }
    struct name *found = sim_fs_name_find(fs, name);
    if (found != NULL) {
        return found->inode == NULL ? ERR_OK : ERR_EXISTS;
    }
    sim_fs_name_add_take(fs, name, NULL);
    sim_fs_change_add(fs, (struct fs_change){.kind = CHANGE_CREATE, .from = alloc_string(name)});
    return ERR_OK;
}

static enum err fs_sync_dir(void *ctx, const char *dir)
{
    struct sim_fs *fs = ctx;
    enum err err = sim_fs_begin_operation(fs, SIM_FS_SYNC_DIR).err;
    if (err != ERR_OK) {
        return err;
    }
    struct fs_change *c, *next;
    for (c = TAILQ_FIRST(&fs->changes); c != NULL; c = next) {
        next = TAILQ_NEXT(c, link);
        if (!sim_fs_change_is_data(c) && sim_fs_in_dir(c->from, dir)) {
            sim_fs_job_synced(fs, c);
        }
    }
    return ERR_OK;
}

static enum err fs_list(void *ctx, const char *dir, void (*each)(void *arg, const char *name),
                        void *arg)
{
    struct sim_fs *fs = ctx;
    size_t prefix = strcmp(dir, ".") == 0 ? 0 : strlen(dir) + 1;
    if (prefix > 0 && sim_fs_name_find(fs, dir) == NULL) {
        return ERR_NOT_FOUND;
    }
    for (size_t i = 0; i < fs->names_count; i++) {
        if (sim_fs_in_dir(fs->names[i].text, dir) && fs->names[i].inode != NULL) {
            each(arg, fs->names[i].text + prefix);
        }
    }
    return ERR_OK;
}

static uint64_t fs_capacity_bytes(void *ctx)
{
    const struct sim_fs *fs = ctx;
    return fs->capacity == NEVER ? 0 : fs->capacity;
}

static uint64_t fs_free_bytes(void *ctx)
{
    const struct sim_fs *fs = ctx;
    if (fs->capacity == NEVER) {
        return UINT64_MAX;
    }
    uint64_t used = sim_fs_used_bytes(fs);
    return used < fs->capacity ? fs->capacity - used : 0;
}

static const char *fs_path(void *ctx)
{
    const struct sim_fs *fs = ctx;
    return fs->path;
}

const struct fs_vtable sim_fs_vtable = {
    .open = fs_open,
    .close = fs_close,
    .read = fs_read,
    .write = fs_write,
    .sync = fs_sync,
    .truncate = fs_truncate,
    .allocate = fs_allocate,
    .size = fs_size,
    .lock = fs_lock,
    .rename = fs_rename,
    .remove = fs_remove,
    .make_dir = fs_make_dir,
    .sync_dir = fs_sync_dir,
    .list = fs_list,
    .free_bytes = fs_free_bytes,
    .capacity_bytes = fs_capacity_bytes,
    .path = fs_path,
};
