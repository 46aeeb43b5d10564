/* Produces the contents of a snapshot file piece by piece: the header, each block and the footer.
 * Performs no I/O. Any one thread may use an encoder. */
#ifndef MK_STORE_SNAPSHOT_ENCODER_H
#define MK_STORE_SNAPSHOT_ENCODER_H

#include <xxhash.h>

#include "store/snapshot/format.h"

struct snapshot_encoder {
    struct snapshot_header header;
    struct slice meta;
    const struct state_snapshot *root; /* Borrowed. */
    struct buffer piece;               /* Most recent piece. */
    uint64_t end_bytes;                /* File offset of the end of that piece. */
    bool is_complete;                  /* That piece is the footer. */

    /* Private. */
    struct state_cursor cursor;
    bool has_pair;       /* The cursor points to a key-value pair. */
    XXH3_state_t *check; /* Running checksum of the file, for the footer. */
};

/* Initializes an encoder with an empty piece. meta is copied. */
void snapshot_encoder_init(struct snapshot_encoder *e, uint64_t cluster_id, struct store_pos last,
                           struct bytes meta, const struct state_snapshot *root);
/* Accepts a zeroed object. */
void snapshot_encoder_close(struct snapshot_encoder *e);
/* Replaces the piece with the next one. The file must not be complete. */
void snapshot_encoder_next(struct snapshot_encoder *e);

#endif
