/* Snapshot file format: a header, node metadata, blocks of sorted key-value pairs, and a footer.
 * See README.md for the layout. Nothing in the file depends on which node wrote it, so equal states
 * produce identical files. */
#ifndef MK_STORE_SNAPSHOT_FORMAT_H
#define MK_STORE_SNAPSHOT_FORMAT_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "store/snapshot/snapshot.h"

enum {
    SNAPSHOT_HEADER_BYTES = 88,
    SNAPSHOT_BLOCK_HEADER_BYTES = 16,
    SNAPSHOT_PAIR_HEADER_BYTES = 8,
    SNAPSHOT_FOOTER_BYTES = 24,
    SNAPSHOT_CHECK_BYTES = 8, /* Checksum at the end of the footer. */
    /* Target block size. A larger pair gets its own block. */
    SNAPSHOT_BLOCK_BYTES = 256 << 10,
    SNAPSHOT_BLOCK_BYTES_MAX =
        SNAPSHOT_PAIR_HEADER_BYTES + STATE_KEY_BYTES_MAX + STATE_VALUE_BYTES_MAX,
    SNAPSHOT_NAME_BYTES = 64,
};

struct snapshot_header {
    uint64_t cluster_id;
    struct store_pos last;
    uint64_t pairs;
    struct state_hash hash;
    uint64_t content_bytes; /* Total size of keys and values. */
    uint32_t meta_bytes;
    uint64_t meta_check;
};

/* Encodes the header and sets meta_bytes and meta_check. The metadata follows the header in the
 * file. */
void snapshot_header_encode(struct snapshot_header *h, struct bytes meta,
                            uint8_t out[SNAPSHOT_HEADER_BYTES]);
/* Errors: ERR_CORRUPT, ERR_VERSION. */
enum err snapshot_header_decode(const uint8_t in[SNAPSHOT_HEADER_BYTES],
                                struct snapshot_header *out);
bool snapshot_meta_matches(const struct snapshot_header *h, const uint8_t *meta);

struct snapshot_block_header {
    uint64_t check;
    uint32_t bytes; /* Payload size, 1..SNAPSHOT_BLOCK_BYTES_MAX. */
    uint32_t pairs;
};

/* Starts a block, reserving space for the header that snapshot_block_finish() writes. */
void snapshot_block_begin(struct buffer *block);
/* Adds a pair. Returns false if the block is full. */
bool snapshot_block_add(struct buffer *block, struct bytes key, struct bytes value);
void snapshot_block_finish(struct buffer *block, uint32_t pairs);

/* Returns false if the block header is invalid. */
bool snapshot_block_decode(const uint8_t in[SNAPSHOT_BLOCK_HEADER_BYTES],
                           struct snapshot_block_header *out);
/* Verifies the checksum. in points to the complete block, including its header. */
bool snapshot_block_matches(const struct snapshot_block_header *h, const uint8_t *in);
/* Consumes the first pair in *pairs. Errors: ERR_NOT_FOUND (end of block), ERR_CORRUPT. */
enum err snapshot_pair_next(struct bytes *pairs, struct bytes *key, struct bytes *value);

struct snapshot_footer {
    uint64_t file_bytes;
    uint64_t check; /* XXH3 of all preceding bytes. */
};

/* Encodes the footer except for the trailing checksum, which snapshot_footer_seal() adds. */
void snapshot_footer_encode(uint64_t file_bytes,
                            uint8_t out[SNAPSHOT_FOOTER_BYTES - SNAPSHOT_CHECK_BYTES]);
void snapshot_footer_seal(uint64_t check, uint8_t out[SNAPSHOT_CHECK_BYTES]);
/* Returns false if the footer magic is wrong. */
bool snapshot_footer_decode(const uint8_t in[SNAPSHOT_FOOTER_BYTES], struct snapshot_footer *out);

/* These format the final path, "snapshot/<index>-<term>.snap" in hexadecimal, and the temporary
 * path. */
void snapshot_name(struct store_pos last, char out[SNAPSHOT_NAME_BYTES]);
void snapshot_temp_name(struct store_pos last, char out[SNAPSHOT_NAME_BYTES]);
/* Formats the path that a corrupt snapshot is renamed to. */
void snapshot_corrupt_name(struct store_pos last, char out[SNAPSHOT_NAME_BYTES]);
#define SNAPSHOT_INCOMING "snapshot/incoming"

enum snapshot_name_kind { SNAPSHOT_NAME, SNAPSHOT_NAME_TEMPORARY, SNAPSHOT_NAME_OTHER };
/* Classifies a file name without its directory. Sets *last for SNAPSHOT_NAME. TEMPORARY indicates
 * an incomplete file. */
enum snapshot_name_kind snapshot_name_parse(const char *name, struct store_pos *last);

#endif
