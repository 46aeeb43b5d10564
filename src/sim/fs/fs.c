/* Simulated disk: lifecycle, fault injection and counters. */
#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "sim/fs/internal.h"

struct sim_fs *sim_fs_new(uint64_t seed, const char *path)
{
    struct sim_fs *fs = NEW(struct sim_fs);
    fs->port = (struct fs_port){.ctx = fs, .v = &sim_fs_vtable};
    fs->path = alloc_string(path);
    rng_seed(&fs->rng, seed);
    LIST_INIT(&fs->files);
    TAILQ_INIT(&fs->changes);
    sim_fs_heal(fs);
    return fs;
}

void sim_fs_free(struct sim_fs *fs)
{
    if (fs == NULL) {
        return;
    }
    while (!LIST_EMPTY(&fs->files)) {
        fs->port.v->close(LIST_FIRST(&fs->files));
    }
    while (!TAILQ_EMPTY(&fs->changes)) {
        sim_fs_change_free(fs, TAILQ_FIRST(&fs->changes));
    }
    for (size_t i = 0; i < fs->names_count; i++) {
        free(fs->names[i].text);
        sim_fs_inode_unref(fs->names[i].inode);
    }
    free(fs->names);
    free(fs->path);
    free(fs);
}

const struct fs_port *sim_fs_port(struct sim_fs *fs)
{
    return &fs->port;
}

/* ---- faults ---------------------------------------------------------------------------------- */

void sim_fs_fail(struct sim_fs *fs, unsigned kinds, uint64_t nth, enum err err)
{
    ASSERT(err != ERR_OK);
    fs->fail_kinds = kinds;
    fs->fail_nth = nth;
    fs->fail_err = err;
}

void sim_fs_fail_reads(struct sim_fs *fs)
{
    fs->unreadable = true;
}

void sim_fs_stop_after(struct sim_fs *fs, uint64_t operations)
{
    fs->stop_at = fs->operations + operations;
}

void sim_fs_set_capacity(struct sim_fs *fs, uint64_t capacity_bytes)
{
    fs->capacity = capacity_bytes;
}

void sim_fs_heal(struct sim_fs *fs)
{
    fs->fail_nth = 0;
    fs->unreadable = false;
    fs->stop_at = NEVER;
    fs->capacity = NEVER;
    fs->lose_names = false;
}

void sim_fs_suspend_faults(struct sim_fs *fs, bool is_suspended)
{
    fs->faults_suspended = is_suspended;
}

void sim_fs_drop_unsynced_names(struct sim_fs *fs)
{
    fs->lose_names = true;
}

/* Counts an operation for sim_fs_fail(). Returns true if this operation must fail. */
static bool count_down_to_failure(struct sim_fs *fs, enum sim_fs_kind kind)
{
    if ((fs->fail_kinds & kind) == 0 || fs->fail_nth == 0) {
        return false;
    }
    fs->fail_nth--;
    return fs->fail_nth == 0;
}

struct operation_fault sim_fs_begin_operation(struct sim_fs *fs, enum sim_fs_kind kind)
{
    struct operation_fault fault = {.err = ERR_OK};
    if (fs->faults_suspended) {
        return fault;
    }
    if (fs->operations >= fs->stop_at) {
        fault.err = ERR_IO;
        fault.is_partial = fs->operations == fs->stop_at; /* Later operations do not even begin. */
    } else if (kind == SIM_FS_READ && fs->unreadable) {
        fault.err = ERR_IO;
        fs->fault_stats.failed++;
    } else if (count_down_to_failure(fs, kind)) {
        fault.err = fs->fail_err;
        fault.is_partial = true;
        fs->fault_stats.failed++;
    }
    if (kind != SIM_FS_READ) {
        fs->operations++;
    }
    return fault;
}

bool sim_fs_flip(struct sim_fs *fs, const char *name, uint64_t offset, uint8_t mask)
{
    struct name *found = sim_fs_name_find(fs, name);
    if (found == NULL || found->inode == NULL || offset >= found->inode->size) {
        return false;
    }
    uint8_t byte;
    sim_fs_inode_get(found->inode, offset, &byte, 1);
    byte ^= mask;
    sim_fs_inode_put(found->inode, offset, &byte, 1);
    fs->flipped = true;
    return true;
}

bool sim_fs_was_flipped(const struct sim_fs *fs)
{
    return fs->flipped;
}

uint64_t sim_fs_written_bytes(const struct sim_fs *fs, const char *name)
{
    const struct name *found = sim_fs_name_find(fs, name);
    if (found == NULL || found->inode == NULL) {
        return 0;
    }
    for (uint64_t size = found->inode->size; size > 0; size--) {
        uint8_t byte;
        sim_fs_inode_get(found->inode, size - 1, &byte, 1);
        if (byte != 0) {
            return size;
        }
    }
    return 0;
}

/* ---- counters -------------------------------------------------------------------------------- */

uint64_t sim_fs_operations(const struct sim_fs *fs)
{
    return fs->operations;
}

uint64_t sim_fs_syncs(const struct sim_fs *fs)
{
    return fs->syncs;
}

uint64_t sim_fs_used_bytes(const struct sim_fs *fs)
{
    uint64_t used = 0;
    for (size_t i = 0; i < fs->names_count; i++) {
        used += fs->names[i].inode != NULL ? fs->names[i].inode->size : 0;
    }
    return used;
}

struct sim_fs_fault_stats sim_fs_fault_stats(const struct sim_fs *fs)
{
    return fs->fault_stats;
}
