/* Sequential snapshot reader that validates all checksums, counts, sizes and the key order. Not
 * thread-safe. */
#ifndef MK_STORE_SNAPSHOT_READER_H
#define MK_STORE_SNAPSHOT_READER_H

#include <xxhash.h>

#include "store/snapshot/format.h"
#include "store/window.h"

enum { SNAPSHOT_READER_NAME_BYTES = 256 };
#define SNAPSHOT_ANY_CLUSTER UINT64_MAX

struct snapshot_reader {
    const char *path; /* Directory path, for messages. */
    char name[SNAPSHOT_READER_NAME_BYTES];
    struct file_window window;
    struct snapshot_header header;
    uint8_t *meta;          /* Copy of the metadata. Not NULL while the reader is open. */
    uint64_t at;            /* Offset of the next block. */
    uint64_t pairs;         /* Number of pairs read so far. */
    uint64_t content_bytes; /* Size of their keys and values. */
    XXH3_state_t *check;    /* Running file checksum. */
    struct buffer last_key; /* Last key of the previous block, for checking the order. */
    bool has_last_key;
};

/* Opens a file and reads its header. cluster_id is the expected ID or SNAPSHOT_ANY_CLUSTER. Closes
 * r on failure. Errors: ERR_NOT_FOUND, ERR_CORRUPT, ERR_VERSION, ERR_WRONG_CLUSTER, ERR_IO. */
enum err snapshot_reader_open(struct snapshot_reader *r, const struct fs_port *fs, const char *name,
                              uint64_t cluster_id, struct errmsg *errmsg);
/* Like snapshot_reader_open(), but with FS_UNCACHED. */
enum err snapshot_reader_open_uncached(struct snapshot_reader *r, const struct fs_port *fs,
                                       const char *name, uint64_t cluster_id,
                                       struct errmsg *errmsg);
/* Accepts a zeroed object. */
void snapshot_reader_close(struct snapshot_reader *r);

/* Reads and verifies the next block. The data remains valid until the next call. After the last
 * block, verifies the footer and sets *end. Errors: ERR_CORRUPT, ERR_IO. */
enum err snapshot_reader_next(struct snapshot_reader *r, struct bytes *pairs, bool *end,
                              struct errmsg *errmsg);

/* Calls pair() for each remaining pair. Returns the first read or callback error. */
enum err snapshot_reader_pairs(struct snapshot_reader *r,
                               enum err (*pair)(void *ctx, struct bytes key, struct bytes value),
                               void *ctx, struct errmsg *errmsg);
/* Like snapshot_reader_pairs(), but also verifies the state hash. pair may be NULL. */
enum err snapshot_reader_check(struct snapshot_reader *r,
                               enum err (*pair)(void *ctx, struct bytes key, struct bytes value),
                               void *ctx, struct errmsg *errmsg);

/* Opens and validates the snapshot at position last. info points into r, which the caller must
 * close even on failure. Errors: same as snapshot_reader_open(). */
enum err snapshot_reader_verify(struct snapshot_reader *r, const struct fs_port *fs,
                                struct store_pos last, uint64_t cluster_id,
                                struct store_snapshot *info, struct errmsg *errmsg);

/* Gets the header information. out->meta points into r. */
void snapshot_reader_describe(const struct snapshot_reader *r, struct store_snapshot *out);

#endif
