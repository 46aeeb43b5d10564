/* Extracts what is intact from a data directory that store_open() rejects as corrupt: the newest
 * valid snapshot, and the entries that provably follow it without a gap.
 *
 * The result may lack votes and acknowledged entries, so the node must never rejoin the old cluster
 * with it. All functions block. */
#ifndef MK_STORE_SALVAGE_H
#define MK_STORE_SALVAGE_H

#include "store/store.h"

struct salvage {
    struct store_pos snapshot;   /* {0, 0} if the entries begin at index 1. */
    struct store_entry *entries; /* The entries after the snapshot. */
    size_t count, capacity;
    struct store_pos committed; /* From the watermark, or {0, 0}. */
    uint64_t reached_index;     /* The log is known to have reached this index, or a later one. */
    uint64_t term;              /* Highest term found. */
    uint64_t sequence;          /* Highest segment number that has been used. */
};

/* Reads the intact entries after a snapshot, which the caller has verified, and changes nothing. The
 * caller must close out, even on failure. Errors: ERR_IO (a file cannot be opened). */
enum err salvage_read(const struct fs_port *fs, const uint8_t uuid[STORE_UUID_BYTES],
                      struct store_pos snapshot, struct salvage *out, struct errmsg *errmsg);
/* Accepts a zeroed object. */
void salvage_close(struct salvage *s);
/* Returns the last entry that was salvaged, or the snapshot if there is none. */
struct store_pos salvage_last(const struct salvage *s);

/* Writes the entries to a new log, and gives the suffix ".corrupt" to the old segments and to the
 * snapshots after s->snapshot. After a crash, salvage_read() finds the same entries again. The caller
 * must hold the directory lock. Uses fs, entropy and segment_bytes of options. Errors: ERR_IO,
 * ERR_NO_SPACE. */
enum err salvage_write(const struct salvage *s, const struct store_options *options,
                       const uint8_t uuid[STORE_UUID_BYTES], struct errmsg *errmsg);

#endif
