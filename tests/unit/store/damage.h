/* Helpers for tests that damage the files of a store. */
#ifndef MK_TESTS_STORE_DAMAGE_H
#define MK_TESTS_STORE_DAMAGE_H

#include "rig.h"
#include "store/segment.h"

#define FIRST  "wal/0000000000000001.log"
#define SECOND "wal/0000000000000002.log"
#define THIRD  "wal/0000000000000003.log"

enum { ENTRY_BYTES = 1000, ENTRIES_PER_SEGMENT = 11 };

/* Writes each of the entries [lo, hi) as one batch. The write_seq of entry i is i + 1. */
static inline void write_entries(struct rig *r, uint64_t lo, uint64_t hi, uint64_t term)
{
    for (uint64_t i = lo; i < hi; i++) {
        rig_write(r, i + 1, i, 1, term, ENTRY_BYTES);
        rig_run(r);
    }
}

/* Opens a new store, and fills most of three segments with the entries 1 to 30 of term 1. */
static inline void open_filled_store(struct rig *r, uint64_t seed)
{
    rig_init(r, seed, false);
    rig_with_snapshots(r);
    rig_must_open(r);
    rig_vote(r, 1, 1, 7);
    write_entries(r, 1, 31, 1);
}

/* Flips a bit in the body of an entry that open_filled_store() has written. */
static inline void flip_entry(struct rig *r, uint64_t index)
{
    char name[SEGMENT_NAME_BYTES];
    segment_name(1 + (index - 1) / ENTRIES_PER_SEGMENT, name);
    const uint64_t before = (index - 1) % ENTRIES_PER_SEGMENT * record_bytes(ENTRY_BYTES);
    assert_true(sim_fs_flip(r->sim, name, SEGMENT_HEADER_BYTES + before + ENTRY_BYTES / 2, 1));
}

static inline void truncate_file(struct rig *r, const char *name, uint64_t size_bytes)
{
    struct fs_file *file;
    assert_int_equal(r->fs->v->open(r->fs->ctx, name, FS_WRITE, &file), ERR_OK);
    assert_int_equal(r->fs->v->truncate(file, size_bytes), ERR_OK);
    assert_int_equal(r->fs->v->sync(file), ERR_OK);
    r->fs->v->close(file);
}

static inline void delete_file(struct rig *r, const char *name)
{
    assert_int_equal(r->fs->v->remove(r->fs->ctx, name), ERR_OK);
}

#endif
