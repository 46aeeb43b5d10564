/* The file "watermark" records how far the log has reached. Without it, recovery could not tell a
 * log that has lost its end from a log whose last write was torn. Private to src/store.
 *
 * The log only grows, even when it discards entries, and a position is recorded only after it is
 * durable. An outdated watermark is therefore still true, and a missing or invalid one means
 * "unknown". See README.md for the format. All functions block. */
#ifndef MK_STORE_WATERMARK_H
#define MK_STORE_WATERMARK_H

#include "store/store.h"

struct watermark {
    uint64_t sequence;          /* Newest segment, or 0 if nothing is known. */
    uint64_t salt;              /* Salt of that segment, for salvaging it without its header. */
    uint64_t size_bytes;        /* File size of that segment. */
    uint64_t end_bytes;         /* End of its records. */
    uint64_t last_index;        /* Last entry, for reporting a loss. */
    struct store_pos committed; /* An entry that is known to be committed, or {0, 0}. */
    /* Damage may have erased a later committed entry. Reading sets this if a slot is invalid, and
     * writing preserves it, because the write also removes the evidence. */
    bool is_commit_lost;
};

enum watermark_mode {
    /* Records a new segment durably. The other modes write to another slot, so that a torn write
     * cannot erase this record. */
    WATERMARK_NEW_SEGMENT,
    WATERMARK_SYNCED,
    WATERMARK_UNSYNCED, /* Starts the write, but does not wait for the disk. */
};

/* Returns the latest valid watermark of the data directory with this UUID, or one without a
 * position. */
struct watermark watermark_read(const struct fs_port *fs, const uint8_t uuid[STORE_UUID_BYTES]);
/* Overwrites one slot, and creates the file if it is missing. Errors: those of port/fs.h. */
enum err watermark_write(const struct fs_port *fs, const uint8_t uuid[STORE_UUID_BYTES],
                         const struct watermark *mark, enum watermark_mode mode,
                         struct errmsg *errmsg);

#endif
