/* Segment file format: a header page followed by records. See README.md for the layout.
 *
 * Record checksums include a random per-segment salt, so stale records in a recycled file are never
 * valid. */
#ifndef MK_STORE_SEGMENT_H
#define MK_STORE_SEGMENT_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "store/store.h"

/* Largest log index accepted from disk. The margin keeps index arithmetic from wrapping around. */
#define SEGMENT_INDEX_MAX ((uint64_t)INT64_MAX)

enum {
    SEGMENT_HEADER_BYTES = 4096, /* Offset of the first record. */
    RECORD_HEADER_BYTES = 48,
    RECORD_ALIGNMENT = 8,
    SEGMENT_NAME_BYTES = 32,
};

/* Log state at segment creation, which lets recovery start at any segment. */
struct segment_header {
    uint8_t uuid[STORE_UUID_BYTES]; /* Data directory UUID. */
    uint64_t sequence;              /* Consecutive from 1; also the file name. */
    uint64_t salt;
    uint64_t previous_salt;      /* 0 for the first segment. */
    uint64_t previous_end_bytes; /* End of the previous segment's valid records. */
    uint64_t first_batch;        /* First batch number in this segment. */
    uint64_t term;
    uint64_t vote;
    struct store_pos last; /* Last entry, or base if there is none. */
    struct store_pos base; /* Last compacted entry, or {0, 0}. */
};

void segment_header_encode(const struct segment_header *h, uint8_t out[SEGMENT_HEADER_BYTES]);
/* Errors: ERR_CORRUPT, ERR_VERSION. */
enum err segment_header_decode(const uint8_t in[SEGMENT_HEADER_BYTES], struct segment_header *out);

enum record_kind {
    RECORD_ENTRY = 1,  /* index, term, body */
    RECORD_HARD_STATE, /* index: the vote; term */
    RECORD_TRUNCATE,   /* entries >= index are dropped */
    RECORD_BASE,       /* entries <= index (of this term) are no longer needed */
    RECORD_START,      /* recovery marker; terminates a torn batch */
    RECORD_RESTART,    /* all entries are dropped; the log restarts after a snapshot at index */
    RECORD_KIND_END,
};

struct segment_record {
    uint64_t batch; /* Number of the batch, the unit that is written and synced together. */
    uint64_t index;
    uint64_t term;
    uint64_t body_check;
    uint32_t body_bytes;
    enum record_kind kind;
    bool ends_batch;
};

/* Encodes a record header and sets r->body_check. */
void record_encode(uint64_t salt, struct segment_record *r, struct bytes body,
                   uint8_t out[RECORD_HEADER_BYTES]);
/* Decodes a record header. Returns false if it is invalid. Does not verify the body. */
bool record_decode(uint64_t salt, const uint8_t in[RECORD_HEADER_BYTES],
                   struct segment_record *out);
bool record_body_matches(uint64_t salt, const struct segment_record *r, const uint8_t *body);

/* Returns the on-disk size of a record, including its header and padding. */
static inline uint64_t record_bytes(uint64_t body_bytes)
{
    uint64_t unpadded = RECORD_HEADER_BYTES + body_bytes;
    return (unpadded + RECORD_ALIGNMENT - 1) / RECORD_ALIGNMENT * RECORD_ALIGNMENT;
}

/* These format segment and spare file paths, such as "wal/000000000000002a.log". */
void segment_name(uint64_t sequence, char out[SEGMENT_NAME_BYTES]);
void spare_name(uint64_t number, char out[SEGMENT_NAME_BYTES]);
/* Formats the path of a segment that has been set aside (salvage.h). */
void segment_corrupt_name(uint64_t sequence, char out[SEGMENT_NAME_BYTES]);
enum segment_name_kind { NAME_SEGMENT, NAME_SPARE, NAME_CORRUPT, NAME_UNKNOWN };
/* Parses a file name without its directory. */
enum segment_name_kind segment_name_parse(const char *name, uint64_t *number);

#endif
