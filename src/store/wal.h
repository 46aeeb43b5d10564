/* Synchronous write-ahead log. Not thread-safe: after store_open(), only the disk thread uses it.
 * Private to src/store.
 *
 *   wal.c      batch writes
 *   index.c    in-memory entry index
 *   spare.c    segment rotation and recycling
 *   read.c     entry reads and verification
 *   recover.c  recovery */
#ifndef MK_STORE_WAL_H
#define MK_STORE_WAL_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "store/segment.h"
#include "store/store.h"
#include "store/watermark.h"

struct wal_segment {
    struct segment_header header;
    uint64_t size_bytes; /* File size, which is durable. */
    uint64_t end_bytes;  /* Offset for the next record. */
    /* Live entries: entry first_index + i is at offsets[i]. */
    uint64_t first_index;
    uint32_t *offsets;
    size_t count;
    size_t capacity;
};

/* Run of entries with the same term, starting at index. */
struct wal_run {
    uint64_t index;
    uint64_t term;
};

/* Preallocated file for a future segment. */
struct wal_spare {
    uint64_t number;       /* Determines the file name. */
    uint64_t zeroed_bytes; /* Bytes zero-filled so far. */
};

enum { WAL_SPARES_MAX = 2 };

struct wal {
    const struct fs_port *fs;
    const struct entropy_port *entropy;
    const struct log *log;
    uint64_t segment_bytes;
    uint8_t uuid[STORE_UUID_BYTES];

    uint64_t first_sequence;      /* Number that the first segment of a new log receives. */
    struct wal_segment *segments; /* In order; the last is active. */
    size_t segments_count;
    /* Cache for wal_index_bytes(): older_bytes is the uncompacted size of the segments before the
     * sequence number older_than. Setting older_than to 0 invalidates the cache. */
    uint64_t older_than;
    uint64_t older_bytes;
    struct fs_file *file; /* Active segment. */
    uint64_t batch;       /* number of the last batch */

    uint64_t appended_bytes; /* Size of all batches of this process. */

    uint64_t term;
    uint64_t vote;
    struct store_pos base; /* Last compacted entry, or {0, 0}. */
    struct store_pos last; /* Last entry, or base if there is none. */
    struct wal_run *runs;  /* Terms of the entries, in index order. */
    size_t runs_count;
    size_t runs_capacity;

    struct store_pos committed; /* For the watermark. */
    bool is_commit_lost;        /* Likewise. */
    uint64_t marked_sequence;   /* Last segment that this process has recorded in the watermark. */

    struct wal_spare spares[WAL_SPARES_MAX];
    size_t spares_count;
    uint64_t spare_number; /* Next spare number. */

    /* Inputs of wal_maintenance(). */
    struct store_pos compaction; /* Requested base. No effect unless it is after base. */
    uint64_t reserve_bytes;      /* Free space that must remain after a spare is created. */
    /* The segments up to this one are "condemned": they may be damaged, so they are neither
     * extended nor recycled. */
    uint64_t condemned_sequence;

    struct buffer staging; /* Encoded records, excluding large bodies. */
    struct bytes *chunks;  /* I/O vector over staging and the large bodies. */
    size_t chunks_count;
    size_t chunks_capacity;
};

/* Initializes the WAL without any I/O. */
void wal_init(struct wal *w, const struct store_options *options,
              const uint8_t uuid[STORE_UUID_BYTES]);
/* Closes the files and frees all memory. Accepts a zeroed object. */
void wal_close(struct wal *w);

static inline struct wal_segment *wal_active(struct wal *w)
{
    return &w->segments[w->segments_count - 1];
}

/* ---- wal.c ---------------------------------------------------------------------------------- */

struct wal_write {
    struct store_write content;
    /* If nonzero, compact the log up to this position. Such a write has no other content and does
     * not need a new segment. */
    struct store_pos base;
    /* If nonzero, discard the log and restart after this position. A restart has no other content
     * and forms its own batch. */
    struct store_pos restart;
};

/* Writes and syncs one batch. Sets *done to the number of writes in the batch, which is at least
 * one, and *bytes to its size. After a transient error such as ERR_NO_SPACE, the log is unchanged
 * and the call may be retried. Other errors are fatal. */
enum err wal_append(struct wal *w, const struct wal_write *writes, size_t writes_count,
                    size_t *done, uint64_t *bytes, struct errmsg *errmsg);

/* Records the current end of the log. Errors: same as watermark_write(). */
enum err wal_save_watermark(struct wal *w, enum watermark_mode mode, struct errmsg *errmsg);

/* Records the active segment in the watermark, unless that has been done. wal_append() calls this
 * function first, so that the loss of a segment with acknowledged writes is always noticed. Errors:
 * same as wal_append(). */
enum err wal_mark_segment(struct wal *w, struct errmsg *errmsg);

/* ---- index.c -------------------------------------------------------------------------------- */

/* Indexes the next entry at an offset in the active segment. */
void wal_index_add(struct wal *w, uint64_t term, uint64_t offset_bytes);
/* Drops the entries starting at index `from`, which must be greater than base.index. */
void wal_index_truncate(struct wal *w, uint64_t from);
/* Advances the base of the log. */
void wal_index_base(struct wal *w, struct store_pos base);
/* Drops all entries and sets a new base, which may be past the old end. */
void wal_index_restart(struct wal *w, struct store_pos base);
/* Returns the size of the uncompacted log. */
uint64_t wal_index_bytes(struct wal *w);
/* Returns the term of the entry at index, or 0 if it is unknown. index must not exceed
 * last.index. */
uint64_t wal_index_term(const struct wal *w, uint64_t index);
/* Returns the segment that contains the entry, or NULL. */
const struct wal_segment *wal_index_find(const struct wal *w, uint64_t index);
/* Returns the first index present in the segments. */
uint64_t wal_index_first(const struct wal *w);
/* Returns the last index in the condemned segments that have a successor, or 0. */
uint64_t wal_index_condemned(const struct wal *w);

/* ---- spare.c -------------------------------------------------------------------------------- */

/* Starts a new segment with space for at least `bytes` of records. Errors: same as wal_append(). */
enum err wal_rotate(struct wal *w, uint64_t bytes, struct errmsg *errmsg);
/* Performs one short maintenance step: recycling an obsolete segment, recording a compaction,
 * leaving a condemned segment or preparing a spare. Sets *more if work remains.
 * Errors: same as wal_append(). */
enum err wal_maintenance(struct wal *w, bool *more, struct errmsg *errmsg);

/* Urgency of the next maintenance step. */
enum wal_maintenance {
    WAL_MAINTENANCE_NONE,
    WAL_MAINTENANCE_LATER, /* Zero-fill a spare when the disk is idle. */
    WAL_MAINTENANCE_NOW,
};
enum wal_maintenance wal_maintenance_needed(struct wal *w);
/* Reuses or removes a spare found during recovery. */
enum err wal_adopt_spare(struct wal *w, uint64_t number, struct errmsg *errmsg);

/* ---- read.c --------------------------------------------------------------------------------- */

/* Reads entries from a single segment; see store_read(). The caller must close the bodies and free
 * *entries. */
enum err wal_read(const struct wal *w, uint64_t lo, uint64_t hi, size_t bytes_max,
                  struct store_entry **entries, uint32_t *count, struct errmsg *errmsg);

/* Position of a verification. A zeroed cursor is at the beginning of the log. */
struct wal_cursor {
    uint64_t sequence; /* Must not exceed that of the active segment. */
    uint64_t offset_bytes;
};
/* Verifies the next part of one segment, bypassing the page cache, and advances the cursor by *bytes.
 * Sets *is_end at the end of the segment. If that segment has been removed, the cursor first moves to
 * the oldest one. Errors: ERR_CORRUPT, ERR_IO, ERR_BUSY. */
enum err wal_verify(const struct wal *w, struct wal_cursor *cursor, uint64_t *bytes, bool *is_end,
                    struct errmsg *errmsg);
/* Checks that the active segment still has its name and size. Errors: same as wal_verify(). */
enum err wal_check_active(struct wal *w, struct errmsg *errmsg);

/* ---- recover.c ------------------------------------------------------------------------------ */

/* Creates the first segment. The wal directory must exist and be empty. */
enum err wal_create(struct wal *w, struct errmsg *errmsg);
/* Recovers the log, discards a torn final write, and syncs the result. Errors: ERR_CORRUPT,
 * ERR_VERSION, ERR_IO, ERR_NO_SPACE. */
enum err wal_recover(struct wal *w, struct errmsg *errmsg);

/* The place at which a crash has interrupted the last write. */
struct wal_torn {
    bool found; /* The last batch is torn at this position. */
    uint64_t sequence;
    uint64_t offset;
};

/* Like wal_recover(), but changes no file. On error, w describes the valid prefix, which ends at
 * the last segment's end_bytes. */
enum err wal_examine(struct wal *w, struct wal_torn *torn, struct errmsg *errmsg);
/* Removes the files left by an interrupted initialization. If the log contains records, sets *used
 * and changes nothing. */
enum err wal_discard_unused(struct wal *w, bool *used, struct errmsg *errmsg);

#endif
